"""The five files of a report, the Ed25519 keys that sign them, and the check of one report. Pure.

    report.json, report.html, report.pdf    the contents; report.json names the previous report by its hash
    SHA256SUMS                              their hashes, as sha256sum writes them; its own hash is the report's hash
    SHA256SUMS.sig                          the Ed25519 signature of SHA256SUMS, 64 bytes

The signature of SHA256SUMS cannot pass for an endorsement (below), because SHA256SUMS is never a PEM text.

Each master key gives one signing key for each system, so there is no further secret to keep. The keyring keeps all
master keys, so all public keys stay known. After a change of the master key, the previous signing key *endorses* the
new public key by signing it, and each report lists these endorsements. An auditor can so follow a change from the key
that they hold.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key

from threefold.features.drill.reports.report_summary import ReportSummary
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged

_PURPOSE: Final = "drill report signature"
_PEM: Final = re.compile(r"-----BEGIN PUBLIC KEY-----([^-]*)-----END PUBLIC KEY-----")

FORMAT: Final = 1
JSON, HTML, PDF, SUMS, SIGNATURE = "report.json", "report.html", "report.pdf", "SHA256SUMS", "SHA256SUMS.sig"
CONTENTS: Final = (HTML, JSON, PDF)
FILE_NAMES: Final = (*CONTENTS, SUMS, SIGNATURE)
_MAX_KEYS: Final = 200
_INVALID: Final = (ValueError, LookupError, TypeError, AttributeError, RecursionError)

Files = Mapping[str, bytes]


@dataclass(frozen=True, slots=True)
class PublicKey:
    """An Ed25519 key that verifies the signatures of drill reports. ``der`` is its SubjectPublicKeyInfo."""

    der: bytes

    @property
    def fingerprint(self) -> str:
        return sha256(self.der).hexdigest()

    @property
    def pem(self) -> str:
        return f"-----BEGIN PUBLIC KEY-----\n{b64encode(self.der).decode()}\n-----END PUBLIC KEY-----\n"

    def signed(self, message: bytes, signature: bytes) -> bool:
        try:
            Ed25519PublicKey.from_public_bytes(self.der[-32:]).verify(signature, message)
        except InvalidSignature:
            return False
        return True


def public_keys_in(text: str) -> list[PublicKey]:
    """The Ed25519 keys in a text with PEM blocks. Other text, indentation and other keys are ignored."""
    found = []
    for body in _PEM.findall(text):
        try:
            key = load_der_public_key(b64decode(body))
        except (ValueError, UnsupportedAlgorithm):
            continue
        if isinstance(key, Ed25519PublicKey):
            found.append(_public(key))
    return found


class ReportSigner:
    """Signs the reports of one system.

    ``used``: the fingerprints of earlier reports' keys. A key file in which the newest of them is only prepared signs
    with it as well, so that the chain never returns to an older key.
    """

    def __init__(self, keyring: Keyring, system: str, used: Collection[str] = ()) -> None:
        keys = [Ed25519PrivateKey.from_private_bytes(keyring.subkey(f"{_PURPOSE} {system}", i)) for i in keyring.ids]
        self.known = [_public(key.public_key()) for key in keys]  # oldest first, including a prepared key
        self._system = system
        only_prepared = keyring.prepared and self.known[-1].fingerprint not in used
        self._keys = keys[:-1] if only_prepared else keys

    @property
    def public_keys(self) -> list[PublicKey]:
        """Oldest first. The last one signs."""
        return self.known[: len(self._keys)]

    @property
    def public_keys_text(self) -> str:
        """The PEM file for an auditor, the newest key first."""
        return "".join(
            f"# {'Earlier key' if index else 'Key'} for the drill reports of {self._system}\n"
            f"# SHA-256 {key.fingerprint}\n{key.pem}"
            for index, key in enumerate(reversed(self.public_keys))
        )

    def sign(self, message: bytes) -> bytes:
        return self._keys[-1].sign(message)

    def key_records(self) -> list[dict[str, str]]:
        """Describe each public signing key for report.json.

        The field ``endorsement`` is the previous key's signature of the PEM text, in Base64.
        """
        return [
            {
                "fingerprint": key.fingerprint,
                "public_key": key.pem,
                "endorsement": b64encode(self._keys[index - 1].sign(key.pem.encode())).decode() if index else "",
            }
            for index, key in enumerate(self.public_keys)
        ]


def endorsed_keys(trusted: Iterable[PublicKey], records: Iterable[Mapping[str, Any]]) -> list[PublicKey]:
    """The further keys in ``records`` to which endorsements lead from a trusted key. Raises ValueError, LookupError."""
    known = list(trusted)
    count = len(known)
    for record in records:
        key, signature = public_keys_in(record["public_key"])[0], b64decode(record["endorsement"])
        if key not in known and any(each.signed(key.pem.encode(), signature) for each in known):
            known.append(key)
    return known[count:]


def _public(key: Ed25519PublicKey) -> PublicKey:
    return PublicKey(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))


@dataclass(frozen=True, slots=True)
class Examined:
    """The check of one report. ``kind``: "changed" or "foreign" if it has a ``problem``.

    ``summary``: None unless report.json is authentic. ``keys``: the fingerprints that it lists. ``endorsed``: the key
    is not a trusted one, but endorsements lead to it.
    """

    summary: ReportSummary | None = None
    kind: str = ""
    problem: str = ""
    keys: tuple[str, ...] = ()
    endorsed: bool = False


def signed_files(contents: Files, signer: ReportSigner) -> dict[str, bytes]:
    sums = "".join(_line(name, contents[name]) for name in CONTENTS).encode()
    return {**contents, SUMS: sums, SIGNATURE: signer.sign(sums)}


def examine(files: Files, trusted: Sequence[PublicKey], *, follow_endorsements: bool = False) -> Examined:
    """Check the signature and the hashes. The key that the report contains only explains a failure."""
    absent = [name for name in FILE_NAMES if name not in files]
    if SUMS in absent or SIGNATURE in absent:
        return Examined(kind="changed", problem=f"files are missing: {', '.join(absent)}")
    claimed, endorsed = _keys_of(files.get(JSON, b""), trusted)
    candidates = [*trusted, *endorsed] if follow_endorsements else trusted
    key = next((each for each in candidates if each.signed(files[SUMS], files[SIGNATURE])), None)
    if key is None:
        if claimed and claimed.signed(files[SUMS], files[SIGNATURE]):
            return Examined(kind="foreign", problem=f"it is signed with another key, {claimed.fingerprint[:16]}")
        return Examined(kind="changed", problem=f"the signature does not match {SUMS}")
    lines = files[SUMS].decode(errors="replace").splitlines(keepends=True)
    changed = [name for name in CONTENTS if name in files and _line(name, files[name]) not in lines]
    problem = "; ".join([*(f"{name} was changed" for name in changed), *(f"{name} is missing" for name in absent)])
    if JSON in changed or JSON in absent:
        return Examined(kind="changed", problem=problem)
    try:
        record = json.loads(files[JSON])
        summary = ReportSummary.of_report(record, sha256(files[SUMS]).hexdigest())
        keys = tuple(each["fingerprint"] for each in record["keys"])
    except _INVALID:
        return Examined(kind="foreign", problem=f"this version of Threefold cannot read its {JSON}")
    if summary.key != key.fingerprint:
        return Examined(kind="foreign", problem="it names another key than the one that signed it")
    return Examined(summary, "changed" if problem else "", problem, keys, key not in trusted)


def pack(files: Files) -> bytes:
    """The files as one document for the stores."""
    return json.dumps({name: b64encode(files[name]).decode() for name in FILE_NAMES}).encode()


def unpack(body: bytes) -> dict[str, bytes]:
    """Split a stored drill report into its files, by name. Raises Damaged if it is invalid."""
    try:
        record = json.loads(body)
        return {name: b64decode(record[name]) for name in FILE_NAMES}
    except _INVALID:
        raise Damaged("the stored report is invalid") from None


def _keys_of(body: bytes, trusted: Sequence[PublicKey]) -> tuple[PublicKey | None, list[PublicKey]]:
    """From a report.json that is not yet authenticated: the key that it claims, and the endorsed keys."""
    try:
        records: list[dict[str, Any]] = json.loads(body)["keys"][:_MAX_KEYS]
        return public_keys_in(records[-1]["public_key"])[0], endorsed_keys(trusted, records)
    except _INVALID:
        return None, []


def _line(name: str, data: bytes) -> str:
    return f"{sha256(data).hexdigest()}  {name}\n"

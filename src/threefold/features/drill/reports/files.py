"""The five files of a report, and the check of one report. Pure.

    report.json, report.html, report.pdf    the contents; report.json names the previous report by its hash
    SHA256SUMS                              their hashes, as sha256sum writes them; its own hash is the report's hash
    SHA256SUMS.sig                          the Ed25519 signature of SHA256SUMS, 64 bytes

The signature of SHA256SUMS cannot pass for an endorsement (signing.py), because SHA256SUMS is never a PEM text.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

from threefold.features.drill.reports.signing import PublicKey, Signer, endorsed_keys, public_keys_in
from threefold.features.drill.reports.summary import Summary
from threefold.kernel.errors import Damaged

FORMAT: Final = 1
JSON, HTML, PDF, SUMS, SIGNATURE = "report.json", "report.html", "report.pdf", "SHA256SUMS", "SHA256SUMS.sig"
CONTENTS: Final = (HTML, JSON, PDF)
FILE_NAMES: Final = (*CONTENTS, SUMS, SIGNATURE)
_MAX_KEYS: Final = 200
_INVALID: Final = (ValueError, LookupError, TypeError, AttributeError, RecursionError)

Files = Mapping[str, bytes]


@dataclass(frozen=True, slots=True)
class Examined:
    """The check of one report. ``kind``: "changed" or "foreign" if it has a ``problem``.

    ``summary``: None unless report.json is authentic. ``keys``: the fingerprints that it lists. ``endorsed``: the key
    is not a trusted one, but endorsements lead to it.
    """

    summary: Summary | None = None
    kind: str = ""
    problem: str = ""
    keys: tuple[str, ...] = ()
    endorsed: bool = False


def signed_files(contents: Files, signer: Signer) -> dict[str, bytes]:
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
        summary = Summary.of_report(record, sha256(files[SUMS]).hexdigest())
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

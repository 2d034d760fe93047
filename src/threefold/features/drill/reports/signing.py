"""The Ed25519 keys that sign reports. Pure.

Each master key gives one signing key for each system, so there is no further secret to keep. The keyring keeps all
master keys, so all public keys stay known. After a change of the master key, the previous signing key *endorses* the
new public key by signing it, and each report lists these endorsements. An auditor can so follow a change from the key
that they hold.
"""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key

from threefold.kernel.crypto.keys import Keyring

_PURPOSE: Final = "drill report signature"
_PEM: Final = re.compile(r"-----BEGIN PUBLIC KEY-----([^-]*)-----END PUBLIC KEY-----")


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


class Signer:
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

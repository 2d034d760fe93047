"""Encrypted objects in the stores, and JSON documents in them. Pure.

    offset  size
         0    12  nonce
        12     .  ciphertext (keys.py)

The object key is authenticated with the ciphertext, so a store cannot present one object as another.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import zstandard

from threefold.kernel.crypto.keys import NONCE_BYTES, Keyring
from threefold.kernel.errors import Damaged
from threefold.kernel.parsing.json_records import to_json

T = TypeVar("T")
_MARK = b"\n"


def nonce_from(random_hex: str) -> bytes:
    """Make an encryption nonce from the random hexadecimal digits of `Clock.new_id`."""
    return bytes.fromhex(random_hex)[:NONCE_BYTES]


def seal_object(content: bytes, purpose: str, key: str, keyring: Keyring, nonce: bytes) -> bytes:
    """Encrypt the content of the object ``key``. For each purpose, use a nonce for one content only."""
    return nonce + keyring.sealer(purpose).seal(content, nonce=nonce, header=key.encode())


def open_object(body: bytes, purpose: str, key: str, keyring: Keyring) -> bytes:
    """Decrypt the object ``key``. Raises Damaged, also if the body belongs to another key."""
    return keyring.sealer(purpose).open(body[NONCE_BYTES:], nonce=body[:NONCE_BYTES], header=key.encode())


@dataclass(frozen=True, slots=True)
class DocumentFormat:
    """How the JSON documents of one purpose are encrypted and stored.

    ``compressed`` selects Zstandard. With ``marked``, the JSON ends with a line break, which says that its writer
    registers (protect/registry/registration.py). Earlier builds reject a beacon with a further field, but accept white
    space.
    """

    purpose: str
    compressed: bool = False
    sort_keys: bool = False
    marked: bool = False

    def seal(self, record: object, key: str, keyring: Keyring, nonce: bytes) -> bytes:
        """Encrypt ``record`` as JSON (json_records.py) into the body of the object ``key``."""
        plain = json.dumps(to_json(record), sort_keys=self.sort_keys).encode()
        plain += _MARK if self.marked else b""
        return seal_object(zstandard.compress(plain) if self.compressed else plain, self.purpose, key, keyring, nonce)

    def is_marked(self, body: bytes, key: str, keyring: Keyring) -> bool:
        """Decide whether an uncompressed document ends with the line break that says that its writer registers.

        Raises Damaged.
        """
        return open_object(body, self.purpose, key, keyring).endswith(_MARK)

    def open(self, body: bytes, key: str, keyring: Keyring, read: Callable[[Any], T]) -> T:
        """Decrypt the object ``key`` and convert its document with ``read``.

        Raises Damaged, also if ``read`` rejects the document with one of Python's errors for invalid values.
        """
        plain = open_object(body, self.purpose, key, keyring)
        try:
            return read(json.loads(zstandard.decompress(plain) if self.compressed else plain))
        except (ValueError, TypeError, LookupError, AttributeError, zstandard.ZstdError) as error:
            raise Damaged(f"{key} is invalid", hint="another version of threefold may have written it") from error

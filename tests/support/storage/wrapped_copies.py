"""Stores with genuine and forged copies of the wrapped master key."""

from __future__ import annotations

import json

from tests.support.sites.recovery import FaultyStore
from tests.support.storage.stored_data import NAMES
from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring, Sealer, digest
from threefold.kernel.crypto.wrapped_keys import Passphrase
from threefold.storage.quorum.object_keys import wrapped_key

A = Keyring(bytes(range(32)))
ROTATED_KEYRING = Keyring(*A.masters(), bytes(range(1, 33)))
RIGHT, WRONG = Passphrase("right horse battery"), Passphrase("wrong horse battery")
GOOD = wrapped_keys.wrap(ROTATED_KEYRING, RIGHT, salt=bytes(16))
KEY = wrapped_key(ROTATED_KEYRING.newest, "0000abcd")


def forged(body: bytes = GOOD, **other: object) -> bytes:
    """A copy with other fields and a matching digest."""
    record = json.loads(body) | other
    record["digest"] = digest(wrapped_keys._authenticated(record)).hex()
    return json.dumps(record).encode()


def first_version(*, bit: int = 0) -> bytes:
    """A copy in the format of the first version, with the bits ``bit`` of the encrypted key flipped."""
    record = {
        "version": 1,
        "key_id": A.key_id,
        "kdf": "scrypt",
        "n": 2**15,
        "r": 8,
        "p": 1,
        "salt": wrapped_keys._text(bytes(16)),
    }
    lock = Sealer(wrapped_keys._lock(record, RIGHT, bytes(16)))
    sealed = bytearray(lock.seal(A.masters()[0], nonce=bytes(12), header=A.key_id.encode()))
    sealed[3] ^= bit
    return json.dumps(record | {"sealed": wrapped_keys._text(bytes(sealed))}).encode()


def stores_with(key: str = KEY, **bodies: bytes) -> dict[str, FaultyStore]:
    """Three stores with a valid copy, or with the given ones."""
    stores = {name: FaultyStore(name) for name in NAMES}
    for name, store in stores.items():
        store.objects[key] = bodies.get(name, GOOD)
    return stores

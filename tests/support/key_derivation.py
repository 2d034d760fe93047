"""Makes the deliberately slow hashes quick, in the tests' own process and in forked ones (forked.py).

Commands that start in a new interpreter, as in tests/project/docs, use the unchanged functions.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
from pathlib import Path
from typing import ClassVar

from argon2 import PasswordHasher, profiles
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from threefold_crm.edge import passwords

try:
    from threefold.kernel.crypto import wrapped_keys
except ImportError:  # the lives also run this file with the released build 7689363a
    from threefold.kernel import wrapped_keys

RUN_FOLDER = "TF_RUN_FOLDER"  # the variable that names a folder for all processes of one test run
REAL_PASSWORD_HASHER = passwords._HASHER


class CachedScrypt:
    """Scrypt that derives each key once in a test run, because a derivation takes 128 MiB and a third of a second.

    ``quick``: new keys are derived by a fast function, so only this process can derive them again.
    """

    quick: ClassVar[bool] = False
    _keys: ClassVar[dict[str, bytes]] = {}

    def __init__(self, **parameters: bytes | int) -> None:
        self._parameters = parameters

    def derive(self, secret: bytes) -> bytes:
        digest = hashlib.sha256(repr((secret, sorted(self._parameters.items()))).encode())
        name = digest.hexdigest()
        if name not in self._keys:
            self._keys[name] = digest.digest() if self.quick else self._derive_once(name, secret)
        return self._keys[name]

    def _derive_once(self, name: str, secret: bytes) -> bytes:
        path = Path(os.environ[RUN_FOLDER]) / name
        with path.open("ab", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if not path.stat().st_size:
                file.write(Scrypt(**self._parameters).derive(secret))
        return path.read_bytes()


def install() -> None:
    """Does nothing outside pytest, for example in a benchmark."""
    if RUN_FOLDER in os.environ:
        wrapped_keys.Scrypt = CachedScrypt
        passwords._HASHER = PasswordHasher.from_parameters(profiles.CHEAPEST)

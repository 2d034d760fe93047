"""Settings for all tests: files in memory, few and reproducible random examples, and cached key derivations."""

import hashlib
import os
import shutil
import tempfile
from typing import ClassVar

import psutil
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
from hypothesis import HealthCheck, settings

from threefold.kernel import wrapped_keys

_IN_MEMORY = "/dev/shm"
_ROOM = 6 * 2**30

# `make soak` uses the second profile: new examples each time, and more of them.
_NO_DEADLINE = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("quick", _NO_DEADLINE, derandomize=True, max_examples=25, database=None)
settings.register_profile("soak", _NO_DEADLINE, max_examples=1000)
settings.load_profile("quick")


class KeyDerivation:
    """Scrypt with a cache, because each derivation takes 128 MiB and a third of a second.

    ``quick``: new keys are derived by a fast function, so only this process can derive them again.
    """

    quick: ClassVar[bool] = False
    _keys: ClassVar[dict[tuple[object, ...], bytes]] = {}

    def __init__(self, *, salt: bytes, length: int, **costs: int) -> None:
        self._salt, self._length, self._costs = salt, length, costs

    def derive(self, secret: bytes) -> bytes:
        known = (secret, self._salt, self._length, *self._costs.items())
        if known not in self._keys:
            self._keys[known] = self._derive(secret)
        return self._keys[known]

    def _derive(self, secret: bytes) -> bytes:
        if self.quick:
            return hashlib.pbkdf2_hmac("sha256", secret, self._salt, 1, self._length)
        return Scrypt(salt=self._salt, length=self._length, **self._costs).derive(secret)


wrapped_keys.Scrypt = KeyDerivation


def _has_room() -> bool:
    if not os.access(_IN_MEMORY, os.W_OK):
        return False
    return min(shutil.disk_usage(_IN_MEMORY).free, psutil.virtual_memory().available) >= _ROOM


# The tests create and remove thousands of data folders, which is slow on a disk. Child processes inherit the setting.
if "TMPDIR" not in os.environ and _has_room():
    os.environ["TMPDIR"] = tempfile.tempdir = _IN_MEMORY

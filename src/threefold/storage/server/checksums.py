"""The checksums that S3 clients add to an upload (Amazon S3 User Guide, "Checking object integrity").

All of them are computed incrementally. CRC-64/NVME is the default of current AWS clients. Its library is imported when
the first upload uses it.
"""

from __future__ import annotations

import hashlib
import zlib
from base64 import b64encode
from collections.abc import Callable, Iterable
from typing import Final, Protocol

import google_crc32c

from threefold.storage.server.s3 import S3Error

PREFIX: Final = "x-amz-checksum-"
KINDS: Final = ("crc32", "crc32c", "crc64nvme", "sha1", "sha256")


class Checksum(Protocol):
    """The interface of hashlib's objects."""

    def update(self, piece: bytes, /) -> None:
        """Add the next piece of the data to the checksum."""

    def digest(self) -> bytes:
        """Return the checksum of all pieces so far."""


class _Crc:
    """A CRC of ``size`` bytes with hashlib's interface.

    ``step`` computes its new value from a piece and the old one.
    """

    def __init__(self, step: Callable[[bytes, int], int], size: int) -> None:
        self._step, self._size, self._value = step, size, 0

    def update(self, piece: bytes, /) -> None:
        """Add the next piece of the data to the CRC."""
        self._value = self._step(piece, self._value)

    def digest(self) -> bytes:
        """Return the CRC of all pieces so far, as big-endian bytes."""
        return self._value.to_bytes(self._size, "big")


def start(kind: str) -> Checksum:
    """Return a new running checksum of one of the `KINDS`. Raises S3Error for any other kind."""
    if kind == "crc32":
        return _Crc(zlib.crc32, 4)
    if kind == "crc32c":
        return _Crc(lambda piece, value: google_crc32c.extend(value, piece), 4)
    if kind == "crc64nvme":
        import anycrc  # noqa: PLC0415 - most servers do not use it

        return _Crc(anycrc.Model("CRC64-NVME").calc, 8)
    if kind in {"sha1", "sha256"}:
        return hashlib.new(kind, usedforsecurity=False)
    raise S3Error(501, "NotImplemented", f"unknown checksum {kind}: use one of {', '.join(KINDS)}")


def encoded(digest: bytes) -> str:
    """Encode a digest in Base64, as S3's checksum headers have it."""
    return b64encode(digest).decode()


def composite(kind: str, parts: Iterable[bytes]) -> str:
    """Compute S3's checksum of a multipart upload: the checksum of its parts' checksums, and the number of parts."""
    whole, count = start(kind), 0
    for digest in parts:
        whole.update(digest)
        count += 1
    return f"{encoded(whole.digest())}-{count}"

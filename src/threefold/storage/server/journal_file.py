"""An open journal file. It is durable before its first use, and bodies in the page cache are read without blocking.

Its link count is read without its timestamps. After fstat has returned a file's timestamps, Linux 6.13 and newer give
its next write an exact one (Documentation/filesystems/multigrain-ts.rst). The inode then changes with each batch of the
journal, and a write with its fdatasync took 130 instead of 95 µs. statx(2) can ask for the link count alone; Python has
no binding before 3.15.
"""

from __future__ import annotations

import ctypes
import os
import sys
from pathlib import Path
from struct import Struct
from typing import Final

import google_crc32c

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.storage.server.durable_io import Vanished, fill_with_zeros, write_all
from threefold.storage.server.journal_format import PAGE, FileHeader, encode_file_header
from threefold.storage.server.object_metadata import JournalPosition

_AT_EMPTY_PATH: Final = 0x1000
_STATX_NLINK: Final = 0x4
_Buffer: Final = ctypes.c_char * 256  # struct statx
_MASK_AND_LINKS: Final = Struct("=I12xI")
_statx: Final = getattr(ctypes.CDLL(None), "statx", None) if sys.platform == "linux" else None


_NOWAIT: Final[int] = getattr(os, "RWF_NOWAIT", 0)  # Linux: EAGAIN instead of waiting for the disk


def link_count(fd: int) -> int:
    """Return the number of names that an open file has, which is 0 once it was deleted. Raises OSError."""
    buffer = _Buffer()
    if _statx is not None and _statx(fd, b"", _AT_EMPTY_PATH, _STATX_NLINK, buffer) == 0:
        mask, links = _MASK_AND_LINKS.unpack_from(buffer)
        if mask & _STATX_NLINK:
            return int(links)
    return os.fstat(fd).st_nlink


def path_of(folder: Path, number: int) -> Path:
    """Return the path of the journal file with this number."""
    return folder / f"{number:016x}.journal"


class JournalFile:
    """A journal file. Its descriptor is closed when the last reference is dropped."""

    def __init__(self, path: Path, header: FileHeader) -> None:
        """Open the existing journal file at ``path`` for reading and writing. ``header`` is its parsed header."""
        self.path = path
        self.header = header
        self.fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self.size = os.fstat(self.fd).st_size

    def __del__(self) -> None:
        """Close the descriptor, unless the constructor failed to open the file."""
        if hasattr(self, "fd"):  # missing if opening the file failed
            os.close(self.fd)

    @classmethod
    def make(cls, folder: Path, header: FileHeader, size: int) -> JournalFile:
        """Create a zero-filled, durable file. It gets its name only after its content is durable."""
        path = path_of(folder, header.number)
        draft = path.with_suffix(".new")
        fd = os.open(draft, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            write_all(fd, encode_file_header(header), 0)
            fill_with_zeros(fd, PAGE, size)
            os.fsync(fd)
        except OSError:
            draft.unlink(missing_ok=True)
            raise
        finally:
            os.close(fd)
        draft.rename(path)
        sync_folder(folder)
        return cls(path, header)

    def check_linked(self) -> None:
        """Check that the file still has a name, and raise Vanished if not, because data written to it would be lost."""
        if link_count(self.fd) == 0:
            raise Vanished(
                f"{self.path} was removed while the server ran",
                hint="restart the server, and let repair copy the objects from the other stores",
            )

    def read_cached(self, place: JournalPosition) -> bytes | None:
        """Read and verify a record's body from the page cache, without blocking.

        Returns None if the read would have to wait for the disk, or if the body is damaged.
        """
        if not _NOWAIT:
            return None
        body = bytearray(place.body_bytes)
        try:
            got = os.preadv(self.fd, [body], place.body_at, _NOWAIT)
        except OSError:
            return None
        if got != place.body_bytes:
            return None
        data = bytes(body)
        return data if google_crc32c.value(data) == place.body_crc else None

    def read(self, place: JournalPosition) -> bytes | None:
        """Read and verify a record's body, which may block on the disk. Returns None if the body is damaged."""
        data = os.pread(self.fd, place.body_bytes, place.body_at)
        return data if google_crc32c.value(data) == place.body_crc else None

"""Writes and reads large files with direct I/O (O_DIRECT, open(2)), if the file system supports it.

This is for data that is written once and not read soon: packs and segments on a store, a database that is being
restored. Compared with writes through the page cache, direct I/O

- saves a page and a copy for each 4 KiB, which was half of the CPU time of a recovery
- does not evict other data from the page cache
- starts writing to the disk immediately, instead of in one burst at the fsync
- makes a later verification read what is on the disk

Data is durable only after fsync, as with normal writes. The page cache is used for small or unaligned writes, and where
the file system does not support direct I/O.

Buffers are in transparent huge pages where Linux offers them. The disk then transfers one contiguous range of memory
instead of 256 scattered pages, which is several times faster on some virtual disks.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

PIECE_BYTES: Final = 1 << 20
_ALIGNMENT: Final = 4096  # required in memory and in the file; sufficient for all common disks
# The minimum size for direct I/O. For smaller writes, the page cache is faster than waiting for the disk.
_MIN_DIRECT_BYTES: Final = 256 * 1024
_NOT_SUPPORTED: Final = {errno.EINVAL, errno.EOPNOTSUPP}
# Without support in the file system, glibc emulates posix_fallocate by reading and writing a byte in each block. That
# fails with EBADF if the file is open for writing only.
_NOT_ALLOCATED: Final = _NOT_SUPPORTED | {errno.EBADF}
_O_DIRECT: Final[int] = getattr(os, "O_DIRECT", 0)  # Linux
_HUGE_PAGE_BYTES: Final = 2 << 20
_SYNC_FILE_RANGE: Final = getattr(ctypes.CDLL(None), "sync_file_range", None)  # Linux
_SYNC_FILE_RANGE_WRITE: Final = 2
_free_buffers: list[memoryview] = []  # grows to the most buffers that were in use at the same time


class BulkFile:
    """A large open file that is written and read with direct I/O where possible. All methods raise OSError."""

    def __init__(self, path: Path, flags: int, mode: int = 0o600) -> None:
        """Open the file, with ``flags`` and ``mode`` as for open(2)."""
        self.fd = os.open(path, flags | os.O_CLOEXEC, mode)
        self._flags = fcntl.fcntl(self.fd, fcntl.F_GETFL)
        self._direct_supported = _O_DIRECT != 0
        self._direct = False

    def write(self, pieces: Sequence[bytes], position: int) -> None:
        """Write the pieces into the file as one contiguous range that begins at ``position``."""
        filled = 0
        with aligned_buffer() as buffer:
            for piece in pieces:
                rest = memoryview(piece)
                while rest:
                    part = rest[: PIECE_BYTES - filled]
                    buffer[filled : filled + len(part)] = part
                    filled += len(part)
                    rest = rest[len(part) :]
                    if filled == PIECE_BYTES:
                        self.write_buffer(buffer, position)
                        position, filled = position + filled, 0
            self.write_buffer(buffer[:filled], position)

    def read_piece(self, position: int, *, direct: bool) -> bytes:
        """Read `PIECE_BYTES` at ``position``, which is a multiple of that size, or fewer at the end of the file.

        With ``direct``, the read bypasses the page cache if the file system allows that.
        """
        if direct and self._direct_supported:
            with self._direct_io(), aligned_buffer() as buffer:
                self._switch(direct=True)
                return bytes(buffer[: os.preadv(self.fd, [buffer], position)])
        self._switch(direct=False)
        return os.pread(self.fd, PIECE_BYTES, position)

    def close(self) -> None:
        os.close(self.fd)

    def write_buffer(self, data: memoryview, position: int) -> None:
        """Write ``data``, which is the beginning of an `aligned_buffer`, at ``position`` without copying it."""
        whole = len(data) - len(data) % _ALIGNMENT
        if whole >= _MIN_DIRECT_BYTES and position % _ALIGNMENT == 0 and self._direct_supported:
            done = self._put_direct(data[:whole], position)
            data, position = data[done:], position + done
        if data:
            self._switch(direct=False)
        while data:
            done = os.pwrite(self.fd, data, position)
            data, position = data[done:], position + done

    def _put_direct(self, data: memoryview, position: int) -> int:
        """Write with direct I/O. Returns the number of bytes written; the caller writes the rest through the cache."""
        with self._direct_io():
            self._switch(direct=True)
            return os.pwrite(self.fd, data, position)
        return 0

    @contextmanager
    def _direct_io(self) -> Iterator[None]:
        """Suppress the error of a file system without direct I/O, and use the page cache from then on."""
        try:
            yield
        except OSError as error:
            if error.errno not in _NOT_SUPPORTED:
                raise
            self._direct_supported = False

    def _switch(self, *, direct: bool) -> None:
        """Turn O_DIRECT on or off for the open file, unless it is in that mode already."""
        if direct != self._direct:
            fcntl.fcntl(self.fd, fcntl.F_SETFL, self._flags | (_O_DIRECT if direct else 0))
            self._direct = direct


def allocate(fd: int, size: int) -> None:
    """Allocate contiguous disk space for a file, if possible. ``fd`` must be open for writing only. Raises OSError.

    Direct I/O bypasses the page cache, which would merge pieces that are written out of order. Without allocation, each
    such piece would become a separate extent.
    """
    if not hasattr(os, "posix_fallocate"):  # macOS
        return
    try:
        os.posix_fallocate(fd, 0, size)
    except OSError as error:
        if error.errno not in _NOT_ALLOCATED:
            raise


def start_write_back(path: Path) -> None:
    """Let Linux begin to write a file's changed pages to the disk, so that a later fsync has less to wait for.

    This makes nothing durable, and ignores all errors. It does not wait, so a failed write remains for that fsync to
    report (sync_file_range(2)).
    """
    if _SYNC_FILE_RANGE is None:
        return
    with suppress(OSError), path.open("rb") as file:
        whole_file = ctypes.c_int64(0), ctypes.c_int64(0)
        _SYNC_FILE_RANGE(file.fileno(), *whole_file, _SYNC_FILE_RANGE_WRITE)


@contextmanager
def aligned_buffer() -> Iterator[memoryview]:
    """Borrow `PIECE_BYTES` of memory that suit direct I/O. Thread-safe."""
    try:
        buffer = _free_buffers.pop()
    except IndexError:
        buffer, *others = _new_buffers()
        _free_buffers.extend(others)
    try:
        yield buffer
    finally:
        _free_buffers.append(buffer)


def _new_buffers() -> list[memoryview]:
    """Allocate one huge page of memory, and return it as buffers for direct I/O.

    The mapping is twice as large as the page, so that it contains an aligned one.
    """
    # A private mapping, because a forked child would otherwise write into the same buffer.
    memory = mmap.mmap(-1, 2 * _HUGE_PAGE_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with suppress(AttributeError, OSError):  # no transparent huge pages
        memory.madvise(mmap.MADV_HUGEPAGE)
    start = -ctypes.addressof(ctypes.c_char.from_buffer(memory)) % _HUGE_PAGE_BYTES
    return [memoryview(memory)[at : at + PIECE_BYTES] for at in range(start, start + _HUGE_PAGE_BYTES, PIECE_BYTES)]

"""Reads and writes files without the cost of their holes (lseek(2)). All functions raise OSError.

The stores record no holes: a hole is stored as zeros, and every block of zeros is written as a hole.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from functools import cached_property
from typing import Final

from threefold.storage.files.file_version import Version
from threefold.storage.vault.chunker import CHUNK_BYTES, ChunkNamer

BLOCK_BYTES: Final = 4096
ZEROS: Final = bytes(CHUNK_BYTES)
_ZERO_BLOCK: Final = bytes(BLOCK_BYTES)


class FileNamer(ChunkNamer):
    """Names chunks, and hashes the chunk of zeros only once."""

    @cached_property
    def zero_names(self) -> list[bytes]:
        """Return the names that a whole chunk of zeros can have, by which a restore recognises a hole."""
        return super().names(ZEROS)

    def names(self, plain: bytes | memoryview) -> list[bytes]:
        """Return the names that a chunk can have, without hashing again if it is the shared `ZEROS`."""
        return self.zero_names if plain is ZEROS else super().names(plain)


def space_of(version: Version, namer: FileNamer) -> int:
    """Return the most disk space that a restored version takes: its size without the chunks of zeros."""
    if version.size < CHUNK_BYTES:
        return version.size
    return version.size - CHUNK_BYTES * sum(map(version.chunks.count, namer.zero_names))


def chunks_of(descriptor: int, size: int) -> Iterator[bytes]:
    """Read the first ``size`` bytes of a file in chunks, or fewer bytes if the file is shorter.

    A whole chunk in a hole is not read, and is given as `ZEROS`.
    """
    at = data_at = 0
    is_sparse = size > CHUNK_BYTES and os.fstat(descriptor).st_blocks * 512 < size
    while at < size:
        if is_sparse and data_at <= at:
            data_at = min(_next_data(descriptor, at), size)
        data = ZEROS if data_at >= at + CHUNK_BYTES else os.pread(descriptor, min(size - at, CHUNK_BYTES), at)
        if not data:
            return
        at += len(data)
        yield data


def _next_data(descriptor: int, at: int) -> int:
    """Return the offset of the first data at or after ``at``, or the file's size if only a hole follows.

    Returns ``at`` itself if the file system cannot tell.
    """
    try:
        return os.lseek(descriptor, at, os.SEEK_DATA)
    except OSError as error:  # ENXIO: only a hole follows
        return os.fstat(descriptor).st_size if error.errno == errno.ENXIO else at


def is_blank(data: bytes) -> bool:
    """Return whether a chunk has only zeros."""
    return data is ZEROS or ZEROS.startswith(data)


def data_ranges(data: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each part of a chunk that has to be written: all but its blocks of zeros."""
    first_bytes, start = data[::BLOCK_BYTES], 0
    block = first_bytes.find(0)
    while block >= 0:
        at = block * BLOCK_BYTES
        if data.startswith(_ZERO_BLOCK, at):
            if start < at:
                yield start, at
            start = at + BLOCK_BYTES
        block = first_bytes.find(0, block + 1)
    if start < len(data):
        yield start, len(data)


def write_sparse(descriptor: int, data: bytes, offset: int) -> int:
    """Write a chunk at ``offset``, where the file has only zeros, and skip its blocks of zeros so that they are holes.

    Returns the end of the last write, relative to ``offset``.
    """
    end = 0
    for start, end in data_ranges(data):
        write_at(descriptor, memoryview(data)[start:end], offset + start)
    return end


def erase(descriptor: int, offset: int) -> None:
    """Overwrite the data of the chunk at ``offset`` with zeros. Its holes stay."""
    for start, end in data_ranges(os.pread(descriptor, CHUNK_BYTES, offset)):
        write_at(descriptor, ZEROS[start:end], offset + start)


def write_at(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of ``data`` at an offset, and continue after a partial write."""
    done = os.pwrite(descriptor, data, offset)
    while done < len(data):
        done += os.pwrite(descriptor, data[done:], offset + done)


def copy_content(source: int, target: int) -> None:
    """Copy a file into an empty one, with its holes."""
    at = 0
    for data in chunks_of(source, os.fstat(source).st_size):
        if data is not ZEROS:
            write_sparse(target, data, at)
        at += len(data)
    os.ftruncate(target, at)

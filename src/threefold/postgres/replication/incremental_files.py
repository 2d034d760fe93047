"""The files of an incremental base backup (src/backend/backup/basebackup.c). Pure.

In place of ``base/5/16384.1`` the server may send ``base/5/INCREMENTAL.16384.1``: a magic number, the number of blocks
that it contains, the minimum length of the file in blocks, and the number of each block, all as integers of 4 bytes.
If there are blocks, they follow after padding to the block size.
"""

from __future__ import annotations

import re
import struct
from itertools import pairwise
from typing import Final, NamedTuple

from threefold.kernel.errors import Damaged

FULL_HINT: Final = "take the snapshot again, or read the whole database: threefold snapshot --full"
_MAGIC: Final = 0xD3AE1F0D
_FIXED: Final = struct.Struct("<III")
_DEFAULT_TABLESPACE: Final = 1663
_GLOBAL_TABLESPACE: Final = 1664
_MAIN_FORK: Final = re.compile(r"(?:global|(?:base|pg_tblspc/(\d+)/PG_[^/]+)/(\d+))/(\d+)(?:\.(\d+))?", re.ASCII)


class Relation(NamedTuple):
    """The identity of a relation's files: tablespace, database and file number (PostgreSQL's RelFileLocator)."""

    tablespace: int
    database: int
    number: int


class IncrementalHeader(NamedTuple):
    """The header of an incremental file: the real file's minimum length in blocks, and the blocks that follow."""

    size: int  # of the header with its padding, in bytes
    min_length: int
    blocks: tuple[int, ...]


def main_fork(path: str) -> tuple[Relation, int] | None:
    """Return the relation and the segment number of the file at ``path``, if it is a part of a main fork.

    For example, ``base/5/16384.1`` is segment 1 of file 16384 in database 5. Returns None for any other file, such as
    ``base/5/16384_vm``.
    """
    match = _MAIN_FORK.fullmatch(path)
    if match is None:
        return None
    tablespace, database, number, segment = (int(group or 0) for group in match.groups())
    return Relation(tablespace or (_DEFAULT_TABLESPACE if database else _GLOBAL_TABLESPACE), database, number), segment


def changed_path(path: str) -> str | None:
    """Return the path of the file whose changes the incremental file ``path`` contains.

    For example, ``base/5/INCREMENTAL.16384`` gives ``base/5/16384``. Returns None if ``path`` is not the name of an
    incremental file.
    """
    folder, found, name = path.rpartition("/INCREMENTAL.")
    return f"{folder}/{name}" if found else None


def parse_header(path: str, data: bytes | bytearray, file_bytes: int, block_bytes: int) -> IncrementalHeader | None:
    """Parse the header of an incremental file from ``data``, its first bytes.

    Returns None if more bytes are needed. Raises Damaged if the header is invalid, or does not fit the file's size,
    ``file_bytes``.
    """
    if len(data) < _FIXED.size:
        return None
    magic, count, min_length = _FIXED.unpack_from(data)
    size = _FIXED.size + 4 * count
    size += -size % block_bytes if count else 0
    if magic != _MAGIC or size + count * block_bytes != file_bytes:
        raise invalid(path)
    if len(data) < size:
        return None
    blocks = struct.unpack_from(f"<{count}I", data, _FIXED.size)
    if any(first >= second for first, second in pairwise(blocks)):
        raise invalid(path)
    return IncrementalHeader(size, min_length, blocks)


def invalid(path: str) -> Damaged:
    """Build the error for an invalid incremental file, with the advice to take a full snapshot."""
    return Damaged(f"the base backup has an invalid incremental file for {path!r}", hint=FULL_HINT)


def full_label(label: bytes) -> bytes:
    """Convert the backup_label of an incremental backup to that of a full backup.

    PostgreSQL refuses to start with the label of an incremental backup.
    """
    return b"".join(line for line in label.splitlines(keepends=True) if not line.startswith(b"INCREMENTAL FROM "))

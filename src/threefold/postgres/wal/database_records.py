"""The WAL records with which PostgreSQL drops or copies a database before the commit. Pure.

DROP DATABASE marks the row in pg_database as invalid in place, waits for a checkpoint, deletes the files and commits.
ALTER DATABASE SET TABLESPACE copies the files, commits, and deletes the old files (commands/dbcommands.c). The layouts
are the same in PostgreSQL 15 to 19 (commands/dbcommands_xlog.h, catalog/pg_database.h):

    copy            database u32, tablespace u32, source database u32, source tablespace u32
    drop            database u32, count u32, tablespaces
    in place        the page as block 0, with its image or the row's data; the main data begins with the offset u16
    pg_database     oid u32, name 64 bytes, ..., at 80 the connection limit i32, which is -2 for an invalid database
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Final

from threefold.postgres.wal.page_images import row_of_page, whole_page
from threefold.postgres.wal.record_search import HEADER_BYTES, WholeRecord
from threefold.postgres.wal.splitter import invalid_wal

COPY_DATABASE: Final = (4, 0x00)
CREATE_DATABASE: Final = (4, 0x10)  # with the strategy wal_log, the default
DROP_DATABASE: Final = (4, 0x20)
UPDATE_IN_PLACE: Final = (10, 0x70)

_HAS_IMAGE: Final = 0x10
_HAS_HOLE, _COMPRESSED = 0x01, 0x1C
_SHARED_CATALOG: Final = struct.pack("<II", 1664, 0)  # pg_global, no database
_ROW: Final = struct.Struct("<I64s12xi")
CONNECTION_LIMIT_AT: Final = _ROW.size - 4
_INVALID: Final = -2


@dataclass(frozen=True, slots=True)
class InvalidMark:
    """The first step of a DROP DATABASE: the database's row in pg_database was marked as invalid.

    ``page`` is the address of the row's page, as WAL records name it.
    """

    oid: int
    name: str
    page: bytes


def database_oid(found: WholeRecord) -> int:
    """Return the OID of the database whose files a WAL record creates or deletes."""
    return int.from_bytes(found.data[:4], "little")


def moves(copy: WholeRecord) -> bool:
    """Return whether a record that copies a database belongs to ALTER DATABASE SET TABLESPACE, not CREATE DATABASE."""
    return copy.data[:4] == copy.data[8:12]


def invalid_mark(raw: bytes, start: int) -> InvalidMark | None:
    """Return the database that the record of an update in place marks as invalid, or None for any other update.

    ``start`` is the record's LSN. Of the shared catalogs, only pg_database is updated in place. Raises Damaged if the
    record is malformed.
    """
    try:
        return _invalid_mark(raw)
    except (struct.error, IndexError, ValueError):
        raise invalid_wal(start) from None


def _invalid_mark(raw: bytes) -> InvalidMark | None:
    """Parse the bytes of an update in place, and return its database if the new row is an invalid one of pg_database.

    The row is taken from the record's data, or else from its page image. Malformed bytes raise Python's own errors,
    which `invalid_mark` converts.
    """
    _, flags, row_bytes, image_bytes, hole_at, image_flags = struct.unpack_from("<BBHHHB", raw, HEADER_BYTES)
    at = HEADER_BYTES + 4
    if flags & _HAS_IMAGE:
        at += 7 if image_flags & _HAS_HOLE and image_flags & _COMPRESSED else 5
    page = raw[at : at + 16]
    if not page.startswith(_SHARED_CATALOG):
        return None
    main_at = len(raw) - _main_data_bytes(raw, at + 16)
    row = raw[main_at - row_bytes : main_at]
    if not row:
        whole = whole_page(image_flags & _COMPRESSED, raw[main_at - image_bytes : main_at], hole_at)
        _, row = row_of_page(whole, int.from_bytes(raw[main_at : main_at + 2], "little"))
    oid, name, limit = _ROW.unpack_from(row.ljust(_ROW.size, b"\0"))
    return InvalidMark(oid, name.rstrip(b"\0").decode(errors="backslashreplace"), page) if limit == _INVALID else None


def _main_data_bytes(raw: bytes, at: int) -> int:
    """Return the length of a record's main data, from the headers that follow its block reference at ``at``."""
    while raw[at] in {252, 253}:  # the top-level transaction, the origin
        at += 5 if raw[at] == 252 else 3
    return raw[at + 1] if raw[at] == 255 else int.from_bytes(raw[at + 1 : at + 5], "little")

"""Rewrites the WAL records of CREATE TABLESPACE, so that a replay stays inside its own folders. Pure.

The record has the original's path. On the same machine, a replay would write into the original's files, and on another
one the folder may be missing. With an empty path, PostgreSQL uses ``pg_tblspc/OID`` (commands/tablespace.c): it follows
a link that is already there, and creates a folder otherwise. Only the path's first byte, a slash, and the CRC change.
"""

from __future__ import annotations

import os
from typing import Final

from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.record_search import WholeRecord, find_records, patches

CREATE_TABLESPACE: Final = (5, 0x00)
DROP_TABLESPACE: Final = (5, 0x10)
_OID_BYTES: Final = 4


def tablespace_oid(found: WholeRecord) -> int:
    """Return the OID of the tablespace that a WAL record creates or drops."""
    return int.from_bytes(found.data[:_OID_BYTES], "little")


def location(create: WholeRecord) -> str:
    """Return the folder that a CREATE TABLESPACE record names on the original's machine, even after a rewrite.

    Returns "" for a tablespace in place, which has no folder outside the data folder.
    """
    path = create.data[_OID_BYTES:-1]
    return f"/{os.fsdecode(path[1:])}" if path else ""


def keep_inside(wal: bytearray, create: WholeRecord, *, start: int, segment_size: int) -> None:
    """Empty the path of one CREATE TABLESPACE record in ``wal``, so that a replay uses ``pg_tblspc/OID`` instead.

    ``wal`` begins at the LSN ``start``, and is changed in place.
    """
    if location(create):
        raw = create.with_data(b"\0" + create.data[_OID_BYTES + 1 :])
        for at, data in patches(create.record, raw, segment_size):
            wal[at - start : at - start + len(data)] = data


def keep_tablespaces_inside(wal: bytearray, *, start: int, segment_size: int) -> bool:
    """Empty the paths of all complete CREATE TABLESPACE records in ``wal``, and return whether there are any.

    ``wal`` begins with the page at ``start``, and is changed in place.
    """
    found = list(find_records(wal, [CREATE_TABLESPACE], start=start, segment_size=segment_size))
    for create in found:
        keep_inside(wal, create, start=start, segment_size=segment_size)
    return bool(found)


def same_but_for_tablespaces(one: bytes, other: bytes, *, start: int, segment_size: int) -> bool:
    """Return whether two copies of the WAL from ``start`` on are equal, apart from rewritten paths of tablespaces.

    A record that begins before the first page header cannot be found, and its rewritten bytes may reach into that page.
    So if the copies have more than two pages from that header on, they are compared only from the second header on.
    That is enough, because diverged histories differ in their last bytes.
    """
    skipped = -start % PAGE_BYTES
    if one == other or len(one) <= skipped:
        return one == other
    first, second = bytearray(one[skipped:]), bytearray(other[skipped:])
    for wal in (first, second):
        keep_tablespaces_inside(wal, start=start + skipped, segment_size=segment_size)
    if len(first) > 2 * PAGE_BYTES:
        return first[PAGE_BYTES:] == second[PAGE_BYTES:]
    return one[:skipped] == other[:skipped] and first == second

"""Finds the WAL pages on which a record of some type begins, without parsing the records. Pure.

Each page's header says where its first record begins, and each record's length leads to the next (layout.py). The
search follows this chain, and reads only the length and the type of a record. So it takes no bytes of a table's data
for a record. It checks no CRC: the caller parses the pages that it finds.

This module is written for mypyc, like splitter.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from threefold.postgres.wal.splitter import LONG_HEADER, RECORD_HEADER, SHORT_HEADER, WAL_PAGE_BYTES, uint32

if TYPE_CHECKING:
    from mypy_extensions import i64


def type_table(types: list[tuple[int, int]]) -> bytes:
    """Build the lookup table of record types that `next_page_with` searches for.

    Each type is a pair of a resource manager and the upper half of the info byte.
    """
    table = bytearray(256 * 16)
    for manager, info in types:
        table[manager << 4 | info >> 4] = 1
    return bytes(table)


def next_page_with(wal: bytes, table: bytes, start: i64, page: i64, until: i64, segment_size: i64) -> i64:
    """Find the first page in [page, until) on which a record of a type in ``table`` begins. Returns -1 for none.

    ``wal`` begins with the page at ``start``. A record whose type is beyond the end of ``wal`` is not found.
    """
    size: i64 = len(wal)
    while page < until and page - start + SHORT_HEADER <= size:
        header: i64 = SHORT_HEADER if page % segment_size else LONG_HEADER
        next_header: i64 = SHORT_HEADER if (page + WAL_PAGE_BYTES) % segment_size else LONG_HEADER
        if _page_has(wal, table, page - start, header, next_header):
            return page
        page += WAL_PAGE_BYTES
    return -1


def _page_has(wal: bytes, table: bytes, offset: i64, header: i64, next_header: i64) -> bool:
    """Return whether a record of a type in ``table`` begins on the page at ``offset`` of ``wal``.

    ``header`` and ``next_header`` are the header lengths of this page and the next, onto which a record's own header
    can continue.
    """
    size: i64 = len(wal)
    page_end = offset + WAL_PAGE_BYTES
    at = offset + header
    if wal[offset + 2] & 0x1:  # the page begins with the rest of a record
        at += uint32(wal, offset + 16) + 7 & ~7
    while at < page_end:
        info_at = at + 16  # followed by the resource manager
        if info_at >= page_end:
            info_at += next_header
        if info_at + 1 >= size:
            return False
        length = uint32(wal, at)
        if length < RECORD_HEADER:  # the zeros after the last record
            return False
        info: i64 = wal[info_at]
        manager: i64 = wal[info_at + 1]
        if table[manager << 4 | info >> 4]:
            return True
        at += length + 7 & ~7
    return False

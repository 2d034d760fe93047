"""Rewrites the WAL records of CREATE TABLESPACE, so that a copy creates the tablespace inside its data folder. Pure.

The record has the original's path. On the same machine, a copy that replays it would write into the original's files.
With an empty path, PostgreSQL creates the tablespace in ``pg_tblspc`` (commands/tablespace.c).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import google_crc32c

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal import PAGE_BYTES, Record, first_boundary, records

_RM_TABLESPACE: Final = 5
_MARK: Final = bytes([0, _RM_TABLESPACE, 0, 0])  # in the header: XLOG_TBLSPC_CREATE, the resource manager, padding
_MARK_AT, _CRC_AT, _HEADER_BYTES = 16, 20, 24
_PREFIX_BYTES: Final = {252: 5, 253: 3, 254: 5, 255: 2}  # by XLR_BLOCK_ID_*; the last two precede the main data
_OID_BYTES: Final = 4


def keep_tablespaces_inside(wal: bytearray, *, start: int, segment_size: int) -> bool:
    """Rewrite the complete records in ``wal``, which begins with the page at ``start``. True: there are some."""
    found = False
    for page in sorted(set(_candidate_pages(wal))):
        data, at = bytes(wal[page : page + 2 * PAGE_BYTES]), Lsn(start + page)
        if (first := first_boundary(data, start=at)) is not None:
            for record in records(data, start=at, at=first, segment_size=segment_size):
                if record.resource_manager == _RM_TABLESPACE and record.info == 0:
                    _empty_path(wal, [position - start for position in _positions(record, segment_size)])
                    found = True
    return found


def _candidate_pages(wal: bytearray) -> Iterator[int]:
    """Offsets of the pages in which such a record may begin. Records are aligned, so the mark begins a word of 8."""
    second_bytes, word = wal[1::8], -1
    while (word := second_bytes.find(_RM_TABLESPACE, word + 1)) >= 0:
        at = word * 8
        if (
            wal.startswith(_MARK, at)
            and at + 8 < len(wal)
            and (wal[at + 8] in _PREFIX_BYTES or (at + 8) % PAGE_BYTES == 0)
        ):
            yield max(at - _MARK_AT - 40, 0) // PAGE_BYTES * PAGE_BYTES  # a page header of 40 bytes may lie between
            yield at // PAGE_BYTES * PAGE_BYTES


def _positions(record: Record, segment_size: int) -> Iterator[int]:
    """The LSN of each byte of the record."""
    position = int(record.start)
    for _ in range(record.length):
        if position % PAGE_BYTES == 0:
            position += 24 if position % segment_size else 40
        yield position
        position += 1


def _empty_path(wal: bytearray, offsets: list[int]) -> None:
    at, kind = _HEADER_BYTES, 0
    while kind < 254:
        kind = wal[offsets[at]]
        at += _PREFIX_BYTES[kind]
    wal[offsets[at + _OID_BYTES]] = 0
    raw = bytes(wal[offset] for offset in offsets)
    crc = google_crc32c.extend(google_crc32c.value(raw[_HEADER_BYTES:]), raw[:_CRC_AT])
    wal[offsets[_CRC_AT] : offsets[_CRC_AT] + 4] = crc.to_bytes(4, "little")

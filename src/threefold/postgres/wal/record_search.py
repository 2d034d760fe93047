"""Finds rare WAL records by their type, and replaces their bytes. Pure.

Parsing every record is too slow for gigabytes, so only the pages that page_search.py finds are parsed.

A record's header is followed by block references, the length of the main data, the blocks' images and data, and the
main data (access/xlogrecord.h).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final

import google_crc32c

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES, Record, first_boundary, records
from threefold.postgres.wal.page_search import type_table
from threefold.postgres.wal.readers import next_page_with

RecordType = tuple[int, int]  # resource manager, and the upper half of the info byte

HEADER_BYTES: Final = 24
_INFO_AT, _CRC_AT = 16, 20
_SHORT_PAGE_HEADER, _LONG_PAGE_HEADER = 24, 40
_ORIGIN, _TOPLEVEL, _SHORT, _LONG = 253, 252, 255, 254  # XLR_BLOCK_ID_*
_NOOP: Final = bytes([0x20, 0])  # XLOG_NOOP, RM_XLOG_ID


@dataclass(frozen=True, slots=True)
class WholeRecord:
    """A record with its bytes, without the page headers in between."""

    record: Record
    raw: bytes

    @property
    def type(self) -> RecordType:
        """Return the record's type: its resource manager, and the upper half of its info byte."""
        return self.record.resource_manager, self.record.info & 0xF0

    @property
    def xid(self) -> int:
        """Return the id of the transaction that wrote the record, or 0 if there is none."""
        return int.from_bytes(self.raw[4:8], "little")

    @property
    def data(self) -> bytes:
        """Return the record's main data. It is empty for a record with block references."""
        return main_data(self.raw)

    def with_data(self, data: bytes) -> bytes:
        """Return the record's bytes with ``data``, of the same length, as its main data, and with a new CRC."""
        return _with_checksum(self.raw[: len(self.raw) - len(data)] + data)

    def without_effect(self) -> bytes:
        """Return the bytes of a no-op record of the same length, which a replay skips, to replace this record."""
        filler = len(self.raw) - HEADER_BYTES - 5
        header = self.raw[:_INFO_AT] + _NOOP + self.raw[_INFO_AT + 2 : HEADER_BYTES]
        return _with_checksum(header + bytes([_LONG]) + filler.to_bytes(4, "little") + bytes(filler))


def find_records(
    wal: bytes | bytearray, types: Collection[RecordType], *, start: int, segment_size: int
) -> Iterator[WholeRecord]:
    """Yield the complete records of the given types, in order. ``wal`` begins with the page at the LSN ``start``."""
    wal = bytes(wal)
    for page in pages_with(wal, types, start=start, until=start + len(wal), segment_size=segment_size):
        for record in records_on_page(wal, page, start=start, segment_size=segment_size):
            if (record.resource_manager, record.info & 0xF0) in types:
                yield WholeRecord(record, record_bytes(wal, record, start=start, segment_size=segment_size))


def pages_with(
    wal: bytes, types: Collection[RecordType], *, start: int, until: int, segment_size: int, first: int | None = None
) -> Iterator[int]:
    """Yield the LSN of each page in [first, until) on which a record of one of the given types begins.

    The record may be incomplete. ``wal`` begins with the page at ``start``, which is also the default of ``first``.
    """
    table, page = type_table(list(types)), start if first is None else first
    while (page := next_page_with(wal, table, start, page, until, segment_size)) >= 0:
        yield page
        page += PAGE_BYTES


def records_on_page(
    wal: bytes | bytearray | memoryview, page: int, *, start: int, segment_size: int
) -> Iterator[Record]:
    """Yield the complete records that begin on the page at the LSN ``page``. ``wal`` begins at the LSN ``start``."""
    view = memoryview(wal)
    first = first_boundary(view[page - start :], start=Lsn(page))
    for record in records(view, start=Lsn(start), at=first, segment_size=segment_size) if first is not None else ():
        if record.start >= page + PAGE_BYTES:
            return
        yield record


def record_bytes(wal: bytes | bytearray | memoryview, record: Record, *, start: int, segment_size: int) -> bytes:
    """Return the bytes of a record in ``wal``, without the page headers in between."""
    return b"".join(wal[at - start : at - start + count] for at, count in pieces(record, segment_size))


def pieces(record: Record, segment_size: int) -> Iterator[tuple[int, int]]:
    """Yield the LSN and the length of the record's part on each page that it spans."""
    at, left = int(record.start), record.length
    while left:
        if at % PAGE_BYTES == 0:
            at += page_header_bytes(at, segment_size)
        count = min(left, PAGE_BYTES - at % PAGE_BYTES)
        yield at, count
        at, left = at + count, left - count


def patches(record: Record, raw: bytes, segment_size: int) -> Iterator[tuple[int, bytes]]:
    """Yield the LSN and the bytes of each write that replaces the record by ``raw``, which has the same length."""
    for at, count in pieces(record, segment_size):
        yield at, raw[:count]
        raw = raw[count:]


def main_data(raw: bytes) -> bytes:
    """Return the main data of the record ``raw``, or no bytes if the record has block references."""
    at = HEADER_BYTES
    while at < len(raw) and raw[at] in {_ORIGIN, _TOPLEVEL}:
        at += 3 if raw[at] == _ORIGIN else 5
    if at >= len(raw) or raw[at] not in {_SHORT, _LONG}:
        return b""
    return raw[at + (2 if raw[at] == _SHORT else 5) :]


def page_header_bytes(page: int, segment_size: int) -> int:
    """Return the length of the header of the page at the LSN ``page``. A segment's first page has a longer one."""
    return _SHORT_PAGE_HEADER if page % segment_size else _LONG_PAGE_HEADER


def _with_checksum(raw: bytes) -> bytes:
    """Return the bytes of a changed record with the CRC in its header computed again."""
    crc: int = google_crc32c.extend(google_crc32c.value(raw[HEADER_BYTES:]), raw[:_CRC_AT])
    return raw[:_CRC_AT] + crc.to_bytes(4, "little") + raw[HEADER_BYTES:]

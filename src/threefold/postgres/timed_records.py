"""Finds the WAL records that have a timestamp: ends of transactions, restore points and checkpoints.

Layouts, the same in PostgreSQL 15 to 18 (access/xact.h, access/xlog_internal.h, catalog/pg_control.h). A record's main
data follows its header after an optional origin (3 bytes), an optional top-level transaction id (5 bytes) and the
data's own length (2 or 5 bytes):

    end of a transaction    time i64, in microseconds since 2000, ...
    restore point           the same, then the name, 64 bytes
    checkpoint              at 24 the next transaction id u64; at 64 its start time i64, in seconds since 1970

Parsing every record takes a minute and a half for a gigabyte, and a bulk load or a new index writes many gigabytes
without a commit. So the bytes are searched for a pattern that such a record's header matches, and only pages with a
match are parsed record by record.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal import PAGE_BYTES, Record, first_boundary, records

_RM_XLOG, _RM_XACT = 0, 1
_CHECKPOINTS: Final = {0x00, 0x10}  # XLOG_CHECKPOINT_SHUTDOWN, XLOG_CHECKPOINT_ONLINE
_RESTORE_POINT: Final = 0x70
_HEADER_BYTES: Final = 24
_ORIGIN, _TOPLEVEL, _SHORT, _LONG = 253, 252, 255, 254  # XLR_BLOCK_ID_*
_CHECKPOINT_TIME_OFFSET: Final = 64
_CHECKPOINT_NEXT_XID: Final = slice(24, 32)
_NAME_BYTES: Final = 64
_DATA_BYTES: Final = 13 + _CHECKPOINT_TIME_OFFSET + _NAME_BYTES  # an upper bound for all of them
_SHORT_PAGE_HEADER, _LONG_PAGE_HEADER = 24, 40
_PREVIOUS_HIGH_OFFSET: Final = 12  # in a record's header: the upper half of the LSN of the record before it
_PREVIOUS_MAX_BYTES: Final = 2 * 2**30  # the largest distance to it: a record and a segment after a switch, 1 GB each
_SEARCHED_BYTES: Final = 4 * 2**20
_EPOCH: Final = datetime(2000, 1, 1, tzinfo=UTC)


class TimedKind(Enum):
    """The kind of a record with a timestamp."""

    COMMIT = "commit"
    ABORT = "abort"
    RESTORE_POINT = "restore point"
    CHECKPOINT = "checkpoint"


_TRANSACTION_ENDS: Final = {
    0x00: TimedKind.COMMIT,
    0x20: TimedKind.ABORT,
    0x30: TimedKind.COMMIT,
    0x40: TimedKind.ABORT,
}


@dataclass(frozen=True, slots=True)
class TimedRecord:
    """A WAL record with its timestamp. ``name``: the name of a restore point. ``next_xid``: of a checkpoint."""

    kind: TimedKind
    at: datetime
    start: Lsn
    end: Lsn
    name: bytes = b""
    next_xid: int = 0


def timed_records(
    data: bytes | memoryview, *, start: Lsn, segment_size: int, until: Lsn | None = None
) -> Iterator[TimedRecord]:
    """The records with a timestamp that begin in ``data`` and below ``until``.

    ``data`` is WAL from ``start`` on, which has to be the start of a page.
    """
    view = memoryview(data)
    end = start + len(view) if until is None else min(until, start + len(view))
    for page in _pages(view, start, end, segment_size):
        first = first_boundary(view[page - start :], start=page)
        if first is None:
            continue
        for record in records(view, start=start, at=first, segment_size=segment_size):
            if record.start >= min(page + PAGE_BYTES, end):
                break
            kind = _kind(record)
            if kind is not None:
                found = _timed(kind, record, _main_data(view, int(start), record, segment_size))
                if found is not None:
                    yield found


def commit_times(data: bytes | memoryview, *, start: Lsn, segment_size: int) -> list[datetime]:
    """The times of all commits in ``data``, in WAL order. The times of concurrent commits may be out of order."""
    found = timed_records(data, start=start, segment_size=segment_size)
    return [record.at for record in found if record.kind is TimedKind.COMMIT]


def may_have_timed(data: bytes, *, start: Lsn, segment_size: int) -> bool:
    """Whether a record with a timestamp may begin in ``data``. A record whose header ends after ``data`` is missed."""
    return next(_pages(memoryview(data), start, start + len(data), segment_size), None) is not None


def _pages(view: memoryview, start: int, end: int, segment_size: int) -> Iterator[Lsn]:
    """The pages below ``end`` in which a record with a timestamp may begin."""
    header = _header(start, end)
    for begin in range(start, end, _SEARCHED_BYTES):
        # A record's header may continue on the next page, so the page headers are removed before the search.
        until = min(begin + _SEARCHED_BYTES, end)
        parts, ends, length = [], [], 0
        for page in range(begin, until + PAGE_BYTES, PAGE_BYTES):
            skipped = _SHORT_PAGE_HEADER if page % segment_size else _LONG_PAGE_HEADER
            parts.append(view[page - start + skipped : page - start + PAGE_BYTES])
            length += len(parts[-1])
            ends.append(length)
        body, at = b"".join(parts), _PREVIOUS_HIGH_OFFSET
        while found := header.search(body, at):
            at = found.start() + (_PREVIOUS_HIGH_OFFSET - found.start()) % 8  # records begin at multiples of 8
            if at > found.start():
                continue
            number = bisect_right(ends, at - _PREVIOUS_HIGH_OFFSET)
            if begin + number * PAGE_BYTES >= until:
                break
            yield Lsn(begin + number * PAGE_BYTES)
            at = ends[number] + _PREVIOUS_HIGH_OFFSET


def _header(start: int, end: int) -> re.Pattern[bytes]:
    """The pattern for the end of a record's header, before the CRC.

    It is the upper half of the previous LSN, the info byte, the resource manager and two zeros.
    """
    highs = range(max(start - _PREVIOUS_MAX_BYTES, 0) >> 32, (end >> 32) + 1)
    previous = b"|".join(re.escape(high.to_bytes(4, "little")) for high in highs)
    previous = previous if len(highs) == 1 else b"(?:%b)" % previous  # re is faster with a fixed prefix
    ends, others = rb"[\x00-\x0f\x20-\x4f\x80-\x8f\xa0-\xcf]\x01", rb"[\x00-\x1f\x70-\x7f]\x00"
    return re.compile(rb"%b(?:%b|%b)\x00\x00" % (previous, ends, others))


def _kind(record: Record) -> TimedKind | None:
    if record.resource_manager == _RM_XACT:
        return _TRANSACTION_ENDS.get(record.info & 0x70)
    if record.resource_manager == _RM_XLOG:
        info = record.info & 0xF0
        return (
            TimedKind.CHECKPOINT
            if info in _CHECKPOINTS
            else TimedKind.RESTORE_POINT
            if info == _RESTORE_POINT
            else None
        )
    return None


def _timed(kind: TimedKind, record: Record, data: bytes) -> TimedRecord | None:
    at = _CHECKPOINT_TIME_OFFSET if kind is TimedKind.CHECKPOINT else 0
    if len(data) < at + 8:
        return None
    number = int.from_bytes(data[at : at + 8], "little", signed=True)
    try:
        time = datetime.fromtimestamp(number, UTC) if at else _EPOCH + timedelta(microseconds=number)
    except (OverflowError, ValueError, OSError):
        return None
    name = data[8 : 8 + _NAME_BYTES].partition(b"\0")[0] if kind is TimedKind.RESTORE_POINT else b""
    next_xid = int.from_bytes(data[_CHECKPOINT_NEXT_XID], "little") if kind is TimedKind.CHECKPOINT else 0
    return TimedRecord(kind, time, record.start, record.end, name, next_xid)


def _main_data(view: memoryview, start: int, record: Record, segment_size: int) -> bytes:
    """The beginning of the record's main data, without the page headers in between."""
    wanted = min(record.length, _HEADER_BYTES + _DATA_BYTES)
    at, body = int(record.start), b""
    while len(body) < wanted:
        if at % PAGE_BYTES == 0:
            at += _SHORT_PAGE_HEADER if at % segment_size else _LONG_PAGE_HEADER
        taken = min(wanted - len(body), PAGE_BYTES - at % PAGE_BYTES)
        body += view[at - start : at - start + taken]
        at += taken
    at = _HEADER_BYTES
    while at < len(body) and body[at] in {_ORIGIN, _TOPLEVEL}:
        at += 3 if body[at] == _ORIGIN else 5
    if at >= len(body) or body[at] not in {_SHORT, _LONG}:
        return b""
    return body[at + (2 if body[at] == _SHORT else 5) :]

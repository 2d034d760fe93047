"""Finds the WAL records that have a timestamp: ends of transactions, PREPARE, restore points and checkpoints. Pure.

The layouts in PostgreSQL 15 to 19 follow (access/xact.h, access/xlog_internal.h, catalog/pg_control.h). A record's main
data follows its header after an optional origin (3 bytes), an optional top-level transaction id (5 bytes) and the
data's own length (2 or 5 bytes):

    end of a transaction    time i64, in microseconds since 2000, flags u32, then by flag: database (8 bytes), the
                            number of subtransactions i32 and their ids, ...
    restore point           the same, then the name, 64 bytes
    PREPARE TRANSACTION     at 16 the time, as above
    checkpoint              the next transaction id u64 and OID u32, and its start time i64 in seconds since 1970, at
                            offsets that depend on the version

Parsing every record takes a minute and a half for a gigabyte, and a bulk load or a new index writes many gigabytes
without a commit. So only the pages that have such a record are parsed (page_search.py).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.kernel.postgres_versions import formats_of_wal
from threefold.postgres.wal.layout import PAGE_BYTES, Record
from threefold.postgres.wal.record_search import WholeRecord, pages_with, record_bytes, records_on_page
from threefold.postgres.wal.splitter import uint16

_RM_XLOG, _RM_XACT = 0, 1
_CHECKPOINTS: Final = {0x00, 0x10}  # XLOG_CHECKPOINT_SHUTDOWN, XLOG_CHECKPOINT_ONLINE
_RESTORE_POINT: Final = 0x70
_NAME_BYTES: Final = 64
_BACKWARD_BYTES: Final = 16 * PAGE_BYTES
_EPOCH: Final = datetime(2000, 1, 1, tzinfo=UTC)


class TimedKind(Enum):
    """The kind of a record with a timestamp."""

    COMMIT = "commit"
    ABORT = "abort"
    PREPARE = "prepare"
    RESTORE_POINT = "restore point"
    CHECKPOINT = "checkpoint"


_PREPARE_TIME_AT: Final = 16
_OF_TRANSACTIONS: Final = {
    0x00: TimedKind.COMMIT,
    0x10: TimedKind.PREPARE,
    0x20: TimedKind.ABORT,
    0x30: TimedKind.COMMIT,
    0x40: TimedKind.ABORT,
}
_HAS_INFO: Final = 0x80  # XLOG_XACT_HAS_INFO
_HAS_DATABASE, _HAS_SUBTRANSACTIONS = 0x01, 0x02  # among the flags that follow then
_TYPES: Final = (
    *((_RM_XACT, info | flag) for info in _OF_TRANSACTIONS for flag in (0, _HAS_INFO)),
    *((_RM_XLOG, info) for info in (*_CHECKPOINTS, _RESTORE_POINT)),
)


@dataclass(frozen=True, slots=True)
class TimedRecord:
    """A WAL record with its timestamp.

    ``name`` is set for a restore point, and ``next_xid`` and ``next_oid`` for a checkpoint. ``shutdown`` marks the
    checkpoint of a shutdown, or of a start after a crash.
    """

    kind: TimedKind
    at: datetime
    start: Lsn
    end: Lsn
    name: bytes = b""
    next_xid: int = 0
    xid: int = 0
    shutdown: bool = False
    subtransactions: tuple[int, ...] = ()  # those of a commit
    next_oid: int = 0


def timed_records(
    data: bytes | memoryview, *, start: Lsn, segment_size: int, until: Lsn | None = None
) -> Iterator[TimedRecord]:
    """Yield the complete records with a timestamp that begin in ``data`` and below ``until``, in WAL order.

    ``data`` is WAL from ``start`` on, which has to be the start of a page.
    """
    wal = bytes(data)
    end = start + len(wal) if until is None else min(until, start + len(wal))
    for page in pages_with(wal, _TYPES, start=start, until=end, segment_size=segment_size):
        yield from (each for each in _timed_on_page(wal, page, start, segment_size) if each.start < end)


def timed_backwards(data: bytes, *, start: Lsn, segment_size: int, until: int | None = None) -> Iterator[TimedRecord]:
    """Yield the records with a timestamp as `timed_records` does, but the last one first.

    Earlier pages are parsed only when their records are asked for.
    """
    end = start + len(data) if until is None else min(until, start + len(data))
    for begin in reversed(range(start, end, _BACKWARD_BYTES)):
        behind = min(begin + _BACKWARD_BYTES, end)
        pages = pages_with(data, _TYPES, start=start, until=behind, segment_size=segment_size, first=begin)
        for page in reversed(list(pages)):
            yield from reversed([each for each in _timed_on_page(data, page, start, segment_size) if each.start < end])


def _timed_on_page(wal: bytes, page: int, start: int, segment_size: int) -> Iterator[TimedRecord]:
    """Yield the complete records with a timestamp that begin on the page at the LSN ``page``."""
    for record in records_on_page(wal, page, start=start, segment_size=segment_size):
        if (kind := _kind(record)) is not None:
            whole = WholeRecord(record, record_bytes(wal, record, start=start, segment_size=segment_size))
            found = _checkpoint(whole, uint16(wal, page - start)) if kind is TimedKind.CHECKPOINT else timed(whole)
            if found is not None:
                yield found


def commit_times(data: bytes | memoryview, *, start: Lsn, segment_size: int) -> list[datetime]:
    """Return the times of all commits in ``data``, in WAL order. Those of concurrent commits may be out of order."""
    found = timed_records(data, start=start, segment_size=segment_size)
    return [record.at for record in found if record.kind is TimedKind.COMMIT]


def may_have_timed(data: bytes, *, start: Lsn, segment_size: int) -> bool:
    """Return whether a record with a timestamp may begin in ``data``, without parsing any record.

    A record whose header ends after ``data`` is missed.
    """
    pages = pages_with(data, _TYPES, start=start, until=start + len(data), segment_size=segment_size)
    return next(pages, None) is not None


def _kind(record: Record) -> TimedKind | None:
    """Return which kind of record with a timestamp this is, such as a commit, or None if it has no timestamp."""
    if record.resource_manager == _RM_XACT:
        return _OF_TRANSACTIONS.get(record.info & 0x70)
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


def timed(whole: WholeRecord) -> TimedRecord | None:
    """Decode the end of a transaction, a PREPARE or a restore point. Returns None without a valid timestamp."""
    record, data = whole.record, whole.data
    kind = _kind(record)
    at = _PREPARE_TIME_AT if kind is TimedKind.PREPARE else 0
    if kind is None or kind is TimedKind.CHECKPOINT or len(data) < at + 8:
        return None
    try:
        time = _EPOCH + timedelta(microseconds=int.from_bytes(data[at : at + 8], "little", signed=True))
    except OverflowError:
        return None
    name = data[8 : 8 + _NAME_BYTES].partition(b"\0")[0] if kind is TimedKind.RESTORE_POINT else b""
    children = _subtransactions(data) if kind is TimedKind.COMMIT and record.info & _HAS_INFO else ()
    return TimedRecord(kind, time, record.start, record.end, name, xid=whole.xid, subtransactions=children)


def _checkpoint(whole: WholeRecord, magic: int) -> TimedRecord | None:
    """Decode a checkpoint that begins on a page with this ``magic``. Returns None without a valid timestamp."""
    record, formats = whole.record, formats_of_wal(magic)
    try:
        next_xid, next_oid = struct.unpack_from("<QI", whole.data, formats.checkpoint_next_xid_at)
        time = datetime.fromtimestamp(struct.unpack_from("<q", whole.data, formats.checkpoint_time_at)[0], UTC)
    except (struct.error, OverflowError, ValueError, OSError):
        return None
    return TimedRecord(
        TimedKind.CHECKPOINT, time, record.start, record.end, b"", next_xid, whole.xid, not record.info, (), next_oid
    )


def _subtransactions(data: bytes) -> tuple[int, ...]:
    """Read the ids of the subtransactions from the main data of a commit record that has flags."""
    flags = int.from_bytes(data[8:12], "little")
    at = 20 if flags & _HAS_DATABASE else 12
    count = int.from_bytes(data[at : at + 4], "little") if flags & _HAS_SUBTRANSACTIONS else 0
    return struct.unpack_from(f"<{count}I", data, at + 4) if 0 < 4 * count <= len(data) - at - 4 else ()

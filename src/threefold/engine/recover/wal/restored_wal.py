"""Searches the segment files that a recovery has placed in ``pg_wal``, and changes single records in them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.engine.recover.plan.replay_plan import Plan
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES, first_boundary, records, segment_name
from threefold.postgres.wal.record_search import HEADER_BYTES, WholeRecord, patches, record_bytes, records_on_page
from threefold.postgres.wal.timed_records import TimedKind, TimedRecord, may_have_timed, timed_backwards, timed_records

_TRANSACTION_ENDS: Final = (TimedKind.COMMIT, TimedKind.ABORT, TimedKind.PREPARE)
_WINDOW_BYTES: Final = 64 * 1024
_TAIL_BYTES: Final = 1024 * 1024  # read after a window, for records that begin in it and end later
_ORDERED_WINDOWS: Final = 16
ORDERED_BYTES: Final = _ORDERED_WINDOWS * _WINDOW_BYTES  # commits that are further apart have ascending times
_PAGE_HEADER: Final = 24
_BLOCK_HAS_IMAGE: Final = 0x10


@dataclass(frozen=True, slots=True)
class Horizon:
    """The WAL before ``until`` may be replayed and deleted already (horizon.py).

    ``last_commit`` and ``quiet_from`` say of that WAL what `StopPoint` says of the whole replay.
    """

    until: Lsn
    quiet_from: Lsn
    last_commit: datetime | None = None


class RestoredWal:
    """The segment files in ``pg_wal`` that the replay reads. They are searched in windows of a few pages."""

    def __init__(self, pg_wal: Path, plan: Plan, end: Lsn, horizon: Horizon | None = None) -> None:
        # If a segment has files of several timelines, PostgreSQL reads that of the newest one.
        self._segments = {path.name[8:]: path for path in sorted(pg_wal.glob("?" * 24))}
        self._size = plan.snapshot.segment_size
        self._horizon = horizon or Horizon(plan.start, plan.snapshot.start)
        self._start, self._end = max(plan.snapshot.start, self._horizon.until), end

    def first_after(self, moment: datetime) -> Lsn | None:
        """The start of the first commit, abort or PREPARE that is later than ``moment``.

        If there is none, but a later checkpoint shows that the log reaches ``moment``, the log's end.
        """
        low, high = self._start // _WINDOW_BYTES, -(-self._end // _WINDOW_BYTES)
        while low < high:  # the first window from which on the next end of a transaction is later
            middle = (low + high) // 2
            first = next((each for each in self._timed(middle, high) if each.kind in _TRANSACTION_ENDS), None)
            if first is None or first.at > moment:
                high = middle
            else:
                low = max(middle, first.start // _WINDOW_BYTES) + 1
        for record in self._timed(max(low - _ORDERED_WINDOWS, 0), -(-self._end // _WINDOW_BYTES)):
            if record.kind in _TRANSACTION_ENDS and record.at > moment:
                return record.start
        for record in self._backwards(self._end):
            if record.at > moment:
                return self._end
            if record.kind in _TRANSACTION_ENDS:
                break
        return None

    def last_transaction_end(self, end: Lsn) -> Lsn:
        """The end of the last commit, abort or PREPARE before ``end``; without one, the start of the replay."""
        ends = (each.end for each in self._backwards(end) if each.kind in _TRANSACTION_ENDS)
        return next(ends, self._horizon.quiet_from)

    def horizon_at(self, until: Lsn) -> Horizon:
        """A later horizon, which remembers the last transactions before it."""
        ends = (each for each in self._beginning_before(until, self._start) if each.kind in _TRANSACTION_ENDS)
        last = next(ends, None)
        commit = last if last is None or last.kind is TimedKind.COMMIT else self.last_commit_from(self._start, until)
        earlier = self._horizon
        return Horizon(until, last.end if last else earlier.quiet_from, commit.at if commit else earlier.last_commit)

    def commits_after(self, found: WholeRecord) -> bool:
        for each in self._timed(found.record.start // _WINDOW_BYTES, -(-self._end // _WINDOW_BYTES)):
            if each.start > found.record.start and (each.xid == found.xid or each.shutdown):
                return each.kind is TimedKind.COMMIT
        return False

    def has_image_after(self, found: WholeRecord, page: bytes) -> bool:
        for begin in range(found.record.start // PAGE_BYTES * PAGE_BYTES, self._end, PAGE_BYTES):
            data = self._read(begin, begin + 4 * PAGE_BYTES)
            header = _PAGE_HEADER if (begin + PAGE_BYTES) % self._size else _PAGE_HEADER + 16
            if page not in data[:PAGE_BYTES] + data[PAGE_BYTES + header : 2 * PAGE_BYTES]:
                continue
            for record in records_on_page(data, begin, start=begin, segment_size=self._size):
                blocks = record_bytes(data, record, start=begin, segment_size=self._size)[HEADER_BYTES:][:32]
                if record.start > found.record.start and page in blocks and blocks[1] & _BLOCK_HAS_IMAGE:
                    return True
        return False

    def replace(self, found: WholeRecord, raw: bytes) -> None:
        for at, data in patches(found.record, raw, self._size):
            with self._segments[segment_name(0, at // self._size, self._size)[8:]].open("r+b") as file:
                os.pwrite(file.fileno(), data, at % self._size)
                os.fsync(file.fileno())

    def last_commit(self, end: Lsn) -> datetime | None:
        """The time of the last commit whose record ends at or before ``end``."""
        commits = (each.at for each in self._backwards(end) if each.kind is TimedKind.COMMIT)
        return next(commits, self._horizon.last_commit)

    def last_commit_from(self, start: int, end: int) -> TimedRecord | None:
        """The last commit that begins in [start, end)."""
        for record in self._beginning_before(end, start):
            if record.kind is TimedKind.COMMIT:
                return record
        return None

    def first_record(self, page: Lsn) -> Lsn | None:
        """The start of the first complete record from this page on. None: none ends near it in the same segment."""
        data = self._read(page, min(page + _TAIL_BYTES, page - page % self._size + self._size))
        first = first_boundary(data, start=page)
        found = records(data, start=page, at=first, segment_size=self._size) if first else ()
        return next((each.start for each in found), None)

    def commits(self, start: int, end: int) -> list[TimedRecord]:
        begin = Lsn(start - start % PAGE_BYTES)
        found = timed_records(
            self._read(begin, end + _TAIL_BYTES), start=begin, segment_size=self._size, until=Lsn(end)
        )
        return [each for each in found if each.kind is TimedKind.COMMIT and each.start >= start]

    def _backwards(self, end: Lsn) -> Iterator[TimedRecord]:
        return (each for each in self._beginning_before(end, self._start) if each.end <= end)

    def _beginning_before(self, end: int, start: int) -> Iterator[TimedRecord]:
        """The replayed records with a timestamp that begin in [start, end), the last one first."""
        start = max(start, self._start)
        for window in range(-(-end // _WINDOW_BYTES) - 1, start // _WINDOW_BYTES - 1, -1):
            begin = Lsn(window * _WINDOW_BYTES)
            until = min(end, begin + _WINDOW_BYTES)
            found = timed_backwards(self._window(begin), start=begin, segment_size=self._size, until=until)
            yield from (each for each in found if each.start >= start)

    def _timed(self, first: int, behind: int) -> Iterator[TimedRecord]:
        """The replayed records with a timestamp that begin in the windows [first, behind)."""
        for window in range(first, behind):
            begin, until = Lsn(window * _WINDOW_BYTES), min(self._end, Lsn((window + 1) * _WINDOW_BYTES))
            for record in timed_records(self._window(begin), start=begin, segment_size=self._size, until=until):
                if record.start >= self._start:
                    yield record

    def _window(self, begin: Lsn) -> bytes:
        """Read a window with the ends of its records. Returns nothing if none of them has a timestamp."""
        until = begin + _WINDOW_BYTES
        if may_have_timed(self._read(begin, until + PAGE_BYTES), start=begin, segment_size=self._size):
            return self._read(begin, until + _TAIL_BYTES)
        return b""

    def _read(self, begin: int, until: int) -> bytes:
        """Read WAL, at most up to the end."""
        data, until = b"", min(until, self._end)
        while begin < until:
            path = self._segments.get(segment_name(0, begin // self._size, self._size)[8:])
            if path is None:
                break
            with path.open("rb") as file:
                file.seek(begin % self._size)
                taken = file.read(min(until - begin, self._size - begin % self._size))
            data += taken
            begin += len(taken)
        return data

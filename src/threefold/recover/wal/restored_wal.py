"""Searches the segment files that a recovery has placed in ``pg_wal``, and changes single records in them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES, first_boundary, records, segment_name
from threefold.postgres.wal.record_search import (
    HEADER_BYTES,
    WholeRecord,
    page_header_bytes,
    patches,
    record_bytes,
    records_on_page,
)
from threefold.postgres.wal.timed_records import TimedKind, TimedRecord, may_have_timed, timed_backwards, timed_records
from threefold.recover.plan.replay_plan import ReplayPlan

_TRANSACTION_ENDS: Final = (TimedKind.COMMIT, TimedKind.ABORT, TimedKind.PREPARE)
_WINDOW_BYTES: Final = 64 * 1024
_STRETCH_BYTES: Final = 32 * _WINDOW_BYTES
_TAIL_BYTES: Final = 1024 * 1024  # read after a window, for records that begin in it and end later
_ORDERED_WINDOWS: Final = 16
ORDERED_BYTES: Final = _ORDERED_WINDOWS * _WINDOW_BYTES  # commits that are further apart have ascending times
_BLOCK_HAS_IMAGE: Final = 0x10


@dataclass(frozen=True, slots=True)
class ReplayHorizon:
    """The point before which the WAL may already be replayed and deleted, while the fetch goes on (wal_feed.py).

    That point is ``until``. The WAL before it cannot be searched again, so two facts about it are kept: ``quiet_from``
    is the end of its last transaction, and ``last_commit`` the time of its last commit.
    """

    until: Lsn
    quiet_from: Lsn
    last_commit: datetime | None = None


class RestoredWal:
    """Searches the segment files in ``pg_wal`` that the replay reads, in windows of a few pages.

    The search covers the WAL from the snapshot's start, or from a later ``horizon``, up to ``end``.
    """

    def __init__(self, pg_wal: Path, plan: ReplayPlan, end: Lsn, horizon: ReplayHorizon | None = None) -> None:
        """List the segment files that ``pg_wal`` has now. Files that arrive later are not searched."""
        # If a segment has files of several timelines, PostgreSQL reads that of the newest one.
        self._segments = {path.name[8:]: path for path in sorted(pg_wal.glob("?" * 24))}
        self._size = plan.snapshot.segment_size
        self._horizon = horizon or ReplayHorizon(plan.start, plan.snapshot.start)
        self._start = max(plan.snapshot.start, self._horizon.until)
        self._end = end
        self._windows = -(-end // _WINDOW_BYTES)  # the number after that of the last window

    def first_after(self, moment: datetime) -> Lsn | None:
        """Find where a replay to the time ``moment`` has to stop: before the first later commit, abort or PREPARE.

        Returns the start of that record. If there is none, but a later checkpoint shows that the log reaches
        ``moment``, it returns the log's end, and otherwise None.
        """
        low = self._start // _WINDOW_BYTES
        high = self._windows
        # Bisect for the first window from which on the next end of a transaction is later than the moment.
        while low < high:
            middle = (low + high) // 2
            first = next((each for each in self._timed(middle, high) if each.kind in _TRANSACTION_ENDS), None)
            if first is None or first.at > moment:
                high = middle
            else:
                low = max(middle, first.start // _WINDOW_BYTES) + 1
        for record in self._timed(max(low - _ORDERED_WINDOWS, 0), self._windows):
            if record.kind in _TRANSACTION_ENDS and record.at > moment:
                return record.start
        for record in self._backwards(self._end):
            if record.at > moment:
                return self._end
            if record.kind in _TRANSACTION_ENDS:
                break
        return None

    def last_transaction_end(self, end: Lsn) -> Lsn:
        """Return the LSN at the end of the last commit, abort or PREPARE before ``end``.

        If the replay has no such record, this is the start of the replay.
        """
        ends = (each.end for each in self._backwards(end) if each.kind in _TRANSACTION_ENDS)
        return next(ends, self._horizon.quiet_from)

    def horizon_at(self, until: Lsn) -> ReplayHorizon:
        """Return a horizon at the later position ``until``, which remembers the last transactions before it."""
        ends = (each for each in self._beginning_before(until, self._start) if each.kind in _TRANSACTION_ENDS)
        last = next(ends, None)
        earlier = self._horizon
        if last is None:
            return ReplayHorizon(until, earlier.quiet_from, earlier.last_commit)
        commit = last if last.kind is TimedKind.COMMIT else self.last_commit_from(self._start, until)
        return ReplayHorizon(until, last.end, commit.at if commit else earlier.last_commit)

    def commits_after(self, found: WholeRecord) -> bool:
        """Decide whether the transaction of the record ``found`` commits within this WAL.

        The answer is no if it aborts, or if the server shuts down or the WAL ends before its commit.
        """
        for each in self._timed(found.record.start // _WINDOW_BYTES, self._windows):
            if each.start > found.record.start and (each.xid == found.xid or each.shutdown):
                return each.kind is TimedKind.COMMIT
        return False

    def has_image_after(self, found: WholeRecord, page: bytes) -> bool:
        """Decide whether a record after ``found`` has a full image of a certain page as its first block.

        ``page`` is the bytes by which a record's block header refers to that page.
        """
        for begin in range(found.record.start // PAGE_BYTES * PAGE_BYTES, self._end, PAGE_BYTES):
            data = self._read(begin, begin + 4 * PAGE_BYTES)
            header = page_header_bytes(begin + PAGE_BYTES, self._size)
            if page not in data[:PAGE_BYTES] + data[PAGE_BYTES + header : 2 * PAGE_BYTES]:
                continue
            for record in records_on_page(data, begin, start=begin, segment_size=self._size):
                blocks = record_bytes(data, record, start=begin, segment_size=self._size)[HEADER_BYTES:][:32]
                if record.start > found.record.start and page in blocks and blocks[1] & _BLOCK_HAS_IMAGE:
                    return True
        return False

    def contains(self, pattern: re.Pattern[bytes]) -> bool:
        """Decide whether the bytes of the records match a pattern that is shorter than a page, also across pages."""
        for begin in range(self._start // PAGE_BYTES * PAGE_BYTES, self._end, _TAIL_BYTES):
            data = self._read(begin, begin + _TAIL_BYTES + PAGE_BYTES)
            offsets = range(0, len(data), PAGE_BYTES)
            pages = (data[at + page_header_bytes(begin + at, self._size) : at + PAGE_BYTES] for at in offsets)
            if pattern.search(b"".join(pages)):
                return True
        return False

    def replace(self, found: WholeRecord, raw: bytes) -> None:
        """Overwrite the record ``found`` in its segment files with ``raw``, a record of the same length, durably."""
        for at, data in patches(found.record, raw, self._size):
            with self._segments[segment_name(0, at // self._size, self._size)[8:]].open("r+b") as file:
                os.pwrite(file.fileno(), data, at % self._size)
                os.fsync(file.fileno())

    def last_commit(self, end: Lsn) -> datetime | None:
        """Return the time of the last commit whose record ends at or before ``end``, or None if there is none."""
        commits = (each.at for each in self._backwards(end) if each.kind is TimedKind.COMMIT)
        return next(commits, self._horizon.last_commit)

    def last_commit_from(self, start: int, end: int) -> TimedRecord | None:
        """Return the last commit record that begins in [start, end), or None if there is none."""
        for record in self._beginning_before(end, start):
            if record.kind is TimedKind.COMMIT:
                return record
        return None

    def first_record(self, page: Lsn) -> Lsn | None:
        """Return the start of the first complete record from the WAL page at ``page`` on.

        Returns None if no record ends near that page, within the same segment.
        """
        data = self._read(page, min(page + _TAIL_BYTES, page - page % self._size + self._size))
        first = first_boundary(data, start=page)
        found = records(data, start=page, at=first, segment_size=self._size) if first else ()
        return next((each.start for each in found), None)

    def commits(self, start: int, end: int) -> list[TimedRecord]:
        """Return the commit records that begin in [start, end), in WAL order."""
        begin = Lsn(start - start % PAGE_BYTES)
        found = timed_records(
            self._read(begin, end + _TAIL_BYTES), start=begin, segment_size=self._size, until=Lsn(end)
        )
        return [each for each in found if each.kind is TimedKind.COMMIT and each.start >= start]

    def _backwards(self, end: Lsn) -> Iterator[TimedRecord]:
        """Yield the records with a timestamp that end at or before ``end``, the last one first."""
        return (each for each in self._beginning_before(end, self._start) if each.end <= end)

    def _beginning_before(self, end: int, start: int) -> Iterator[TimedRecord]:
        """Yield the replayed records with a timestamp that begin in [start, end), the last one first."""
        start = max(start, self._start)
        for begin in self._windows_backwards(start, end):
            until = min(end, begin + _WINDOW_BYTES)
            found = timed_backwards(self._window(begin), start=begin, segment_size=self._size, until=until)
            yield from (each for each in found if each.start >= start)

    def _windows_backwards(self, start: int, end: int) -> Iterator[Lsn]:
        """Yield the start of each window in [start, end) that may have a record with a timestamp, the last one first.

        A bulk change writes hundreds of windows without one, so a whole stretch of them is tested with one read.
        """
        first = start - start % _WINDOW_BYTES
        for stretch in reversed(range(first, end, _STRETCH_BYTES)):
            until = min(stretch + _STRETCH_BYTES, end)
            if self._may_have_timed(Lsn(stretch), until):
                yield from map(Lsn, reversed(range(stretch, until, _WINDOW_BYTES)))

    def _timed(self, first: int, behind: int) -> Iterator[TimedRecord]:
        """Yield the replayed records with a timestamp that begin in a range of windows, in WAL order.

        ``first`` is the number of the first window, and ``behind`` the number after the last one.
        """
        for window in range(first, behind):
            begin = Lsn(window * _WINDOW_BYTES)
            until = min(self._end, Lsn((window + 1) * _WINDOW_BYTES))
            for record in timed_records(self._window(begin), start=begin, segment_size=self._size, until=until):
                if record.start >= self._start:
                    yield record

    def _window(self, begin: Lsn) -> bytes:
        """Read the window of WAL at ``begin``, with enough of the following WAL to complete its records.

        Returns no bytes if a quick test shows that none of these records has a timestamp.
        """
        until = begin + _WINDOW_BYTES
        if self._may_have_timed(begin, until):
            return self._read(begin, until + _TAIL_BYTES)
        return b""

    def _may_have_timed(self, begin: Lsn, until: int) -> bool:
        """Test quickly whether a record with a timestamp may begin between the page at ``begin`` and ``until``."""
        wal = self._read(begin, until + PAGE_BYTES)  # a record's header can continue on the next page
        return may_have_timed(wal, start=begin, segment_size=self._size)

    def _read(self, begin: int, until: int) -> bytes:
        """Read the WAL from ``begin`` to ``until`` from the files, but not past its end or a missing segment."""
        data = b""
        until = min(until, self._end)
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

"""Finds the position in the restored WAL at which the replay has to end, and truncates the WAL there.

PostgreSQL's recovery_target_time and recovery_target_name would stay in force until a restart after the promotion. So
the WAL is truncated at the target, and PostgreSQL replays all of it. The rules are PostgreSQL's (xlogrecovery.c,
recoveryStopsBefore and recoveryStopsAfter). For a time, the replay ends before the first later commit or abort, or
PREPARE TRANSACTION. It then moves back to the end of the last transaction before that, so that later statements leave
no files. Statements that cannot be rolled back need more care (uncommitted.py).

Commit times ascend along the WAL, except that concurrent commits may be slightly out of order. So the position is found
by bisection, and the WAL shortly before it is searched, too. If the primary's clock was set back, the times do not
ascend; then use an LSN as the target (plan/replay_plan.py).
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.engine.recover.plan.replay_plan import Plan
from threefold.engine.recover.plan.targets import Position, Time
from threefold.engine.recover.wal.uncommitted import earlier_end, move_warnings, review, statement
from threefold.engine.recover.wal.wal_scan import between
from threefold.kernel.errors import BadInput
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.database_records import DROP_DATABASE
from threefold.postgres.wal.layout import PAGE_BYTES, segment_name
from threefold.postgres.wal.record_search import HEADER_BYTES, WholeRecord, patches, record_bytes, records_on_page
from threefold.postgres.wal.timed_records import TimedKind, TimedRecord, may_have_timed, timed_records
from threefold.postgres.wal.timeline import History, history_name, timeline_at

_TRANSACTION_ENDS: Final = (TimedKind.COMMIT, TimedKind.ABORT, TimedKind.PREPARE)
_WINDOW_BYTES: Final = 64 * 1024
_TAIL_BYTES: Final = 1024 * 1024  # read after a window, for records that begin in it and end later
_ORDERED_WINDOWS: Final = 16  # commits that are further apart have ascending times
_PAGE_HEADER: Final = 24
_BLOCK_HAS_IMAGE: Final = 0x10
_LATEST_HINT: Final = "recover --to latest gives everything that is there"


@dataclass(frozen=True, slots=True)
class StopPoint:
    """The replay ends with the last complete record before ``end``, on ``timeline``.

    ``last_commit``: the time of the last replayed commit; None: there is none. ``quiet_from``: no transaction ends from
    here on. ``skipped``: records that the replay must not apply.
    """

    end: Lsn
    timeline: int
    last_commit: datetime | None
    quiet_from: Lsn
    skipped: Sequence[WholeRecord] = ()
    notes: Sequence[str] = ()


def find_stop_point(
    pg_wal: Path, plan: Plan, history: History, found: Sequence[WholeRecord], *, log_end: Lsn, may_skip: bool = True
) -> StopPoint:
    """Find the stop point. ``history``: of the plan's timeline; the target may be on one of its ancestors.

    ``found``: see wal_scan.py. Raises BadInput where the target is not in the log, or before the end of the snapshot.
    """
    wal, snapshot, notes = _RestoredWal(pg_wal, plan, plan.end), plan.snapshot, []
    end = _end_of_target(wal, plan)
    quiet_from = wal.last_transaction_end(end)
    earlier = isinstance(plan.target, Time | Position)
    if earlier and (first := earlier_end(between(found, snapshot.stop, end), quiet_from)):
        end = first.record.start
        notes.append(f"the replay ends before {statement(first)}, which was not committed at the target")
    if isinstance(plan.target, Time) and end < log_end:  # a server that has all WAL can continue the log
        cleanups = (each.record.end for each in between(found, quiet_from, end) if each.type == DROP_DATABASE)
        end = max(quiet_from, snapshot.stop, *cleanups)  # a move deletes the old files after its commit
    skip_from = snapshot.stop if may_skip and earlier and end < log_end else None
    reviewed = review(between(found, snapshot.start, end), _RestoredWal(pg_wal, plan, end), skip_from=skip_from)
    notes += move_warnings(between(found, snapshot.start, end), snapshot.stop)
    timeline = plan.timeline if end == log_end else timeline_at(history, end - 1)
    return StopPoint(end, timeline, wal.last_commit(end), quiet_from, reviewed.skipped, notes + reviewed.notes)


def _end_of_target(wal: _RestoredWal, plan: Plan) -> Lsn:
    end = wal.first_after(plan.target.at) if isinstance(plan.target, Time) else plan.end
    if end is None and not plan.idle:
        last = wal.last_commit(plan.end)
        until = f"its last transaction is from {shown(last)}" if last else "it contains no transaction"
        raise BadInput(f"the target is not in the log after this snapshot: {until}", hint=_LATEST_HINT)
    if end is not None and end < plan.snapshot.stop:
        raise BadInput(
            "the target is before the end of the snapshot, when its files are not consistent yet",
            hint="name an earlier snapshot with --snapshot, or a slightly later target",
        )
    return end or plan.end


def cut(pg_wal: Path, plan: Plan, stop: StopPoint) -> None:
    """Replace the skipped records, and remove the WAL after the stop point. PostgreSQL takes zeros for its end.

    Later timelines are deleted, too: otherwise PostgreSQL would record the newest of them as the new timeline's parent.
    """
    size, end = plan.snapshot.segment_size, stop.end
    for each in stop.skipped:
        _RestoredWal(pg_wal, plan, end).replace(each, each.without_effect())
    for timeline in range(stop.timeline + 1, plan.timeline + 1):
        (pg_wal / history_name(timeline)).unlink(missing_ok=True)
    for number in range(end // size, -(-plan.end // size)):
        for path in pg_wal.glob(f"????????{segment_name(0, number, size)[8:]}"):
            if number * size >= end:
                path.unlink()
                continue
            with path.open("r+b") as file:
                file.truncate(end % size)
                file.truncate(size)
                os.fsync(file.fileno())
            if stop.timeline != plan.timeline:  # the segment has the name of the timeline that wrote its end
                path.rename(pg_wal / segment_name(stop.timeline, number, size))


def restored_commits(pg_wal: Path, plan: Plan, start: int, end: int) -> list[TimedRecord]:
    """The commits in the restored WAL that begin in [start, end)."""
    return _RestoredWal(pg_wal, plan, plan.end).commits(start, end)


def shown(moment: datetime | None) -> str:
    """The time in PostgreSQL's format; "" for None."""
    return f"{moment:%Y-%m-%d %H:%M:%S.%f}+00" if moment else ""


class _RestoredWal:
    """The segment files in ``pg_wal`` that the replay reads. They are searched in windows of a few pages."""

    def __init__(self, pg_wal: Path, plan: Plan, end: Lsn) -> None:
        # If a segment has files of several timelines, PostgreSQL reads that of the newest one.
        self._segments = {path.name[8:]: path for path in sorted(pg_wal.glob("?" * 24))}
        self._size = plan.snapshot.segment_size
        self._start, self._end = plan.snapshot.start, end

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
        return next((each.end for each in self._backwards(end) if each.kind in _TRANSACTION_ENDS), self._start)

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
        return next((each.at for each in self._backwards(end) if each.kind is TimedKind.COMMIT), None)

    def commits(self, start: int, end: int) -> list[TimedRecord]:
        begin = Lsn(start - start % PAGE_BYTES)
        found = timed_records(
            self._read(begin, end + _TAIL_BYTES), start=begin, segment_size=self._size, until=Lsn(end)
        )
        return [each for each in found if each.kind is TimedKind.COMMIT and each.start >= start]

    def _backwards(self, end: Lsn) -> Iterator[TimedRecord]:
        for window in range(-(-end // _WINDOW_BYTES) - 1, self._start // _WINDOW_BYTES - 1, -1):
            yield from (each for each in reversed(list(self._timed(window, window + 1))) if each.end <= end)

    def _timed(self, first: int, behind: int) -> Iterator[TimedRecord]:
        """The replayed records with a timestamp that begin in the windows [first, behind)."""
        for window in range(first, behind):
            begin, until = Lsn(window * _WINDOW_BYTES), min(self._end, Lsn((window + 1) * _WINDOW_BYTES))
            if not may_have_timed(self._read(begin, until + PAGE_BYTES), start=begin, segment_size=self._size):
                continue
            data = self._read(begin, until + _TAIL_BYTES)
            for record in timed_records(data, start=begin, segment_size=self._size, until=until):
                if record.start >= self._start:
                    yield record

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

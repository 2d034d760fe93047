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
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.database_records import DROP_DATABASE
from threefold.postgres.wal.layout import segment_name
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.timed_records import TimedRecord
from threefold.postgres.wal.timeline import History, TimelineSwitch, history_name, timeline_at
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Position, Time
from threefold.recover.wal.restored_wal import ReplayHorizon, RestoredWal
from threefold.recover.wal.uncommitted import earlier_end, move_warnings, review, statement
from threefold.recover.wal.wal_scan import between

_LATEST_HINT: Final = "recover --to latest gives everything that is there"


@dataclass(frozen=True, slots=True)
class StopPoint:
    """Where a replay ends: with the last complete record before ``end``, on ``timeline``.

    ``last_commit`` is the time of the last replayed commit, or None if there is none. No transaction ends between
    ``quiet_from`` and ``end``. ``skipped`` has the records that the replay must not apply, and ``notes`` what the user
    should know. For a target time, ``quiet_until`` is where the first later transaction or the log ends.
    """

    end: Lsn
    timeline: int
    last_commit: datetime | None
    quiet_from: Lsn
    skipped: Sequence[WholeRecord] = ()
    notes: Sequence[str] = ()
    quiet_until: int = 0

    def passed(self, history: History) -> list[TimelineSwitch]:
        """Return the changes of timeline between the last transaction before a target time and the first after it."""
        return [each for each in history.switches if self.quiet_from <= each.at <= self.quiet_until]


def find_stop_point(
    pg_wal: Path,
    plan: ReplayPlan,
    history: History,
    found: Sequence[WholeRecord],
    *,
    log_end: Lsn,
    may_skip: bool = True,
    horizon: ReplayHorizon | None = None,
) -> StopPoint:
    """Search the WAL in ``pg_wal`` for the exact position at which the replay to the plan's target has to end.

    ``history`` is that of the plan's timeline; the target may be on one of its ancestors. ``found`` has the records
    that `WalScan` has kept. ``may_skip`` allows the records of an uncommitted DROP to be skipped. The search leaves out
    the WAL before a ``horizon``. No file is changed; `cut` does that.

    Raises BadInput if the target is not in the log, or is before the end of the snapshot.
    """
    wal = RestoredWal(pg_wal, plan, plan.end, horizon)
    snapshot = plan.snapshot
    notes = []
    end = _end_of_target(wal, plan)
    quiet_until = end if isinstance(plan.target, Time) else 0
    quiet_from = wal.last_transaction_end(end)
    is_chosen_end = isinstance(plan.target, Time | Position)

    # End before a statement that has changed files, but has not committed at the target.
    uncommitted = earlier_end(between(found, snapshot.stop, end), quiet_from) if is_chosen_end else None
    if uncommitted:
        end = uncommitted.record.start
        notes.append(f"the replay ends before {statement(uncommitted)}, which was not committed at the target")

    # The end moves back only if it is before the log's end anyway: a server that has all WAL can continue the log.
    if isinstance(plan.target, Time) and end < log_end:
        cleanups = (each.record.end for each in between(found, quiet_from, end) if each.type == DROP_DATABASE)
        # The move of a database deletes its old files after the commit, and these records stay in the replay.
        end = max(quiet_from, snapshot.stop, *cleanups)

    # Decide on the drops that remain in the replay without their commit.
    replayed = between(found, snapshot.start, end)
    skips = may_skip and is_chosen_end and end < log_end
    reviewed = review(replayed, RestoredWal(pg_wal, plan, end), skip_from=snapshot.stop if skips else None)
    notes += move_warnings(replayed, snapshot.stop)
    notes += reviewed.notes

    timeline = plan.timeline if end == log_end else timeline_at(history, end - 1)
    return StopPoint(end, timeline, wal.last_commit(end), quiet_from, reviewed.skipped, notes, quiet_until)


def _end_of_target(wal: RestoredWal, plan: ReplayPlan) -> Lsn:
    """Return the LSN at which the target is reached: the plan's end, or for a time the first later transaction end.

    Raises BadInput if the log does not reach the time, or if the target is before the end of the snapshot.
    """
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


def cut(pg_wal: Path, plan: ReplayPlan, stop: StopPoint) -> None:
    """Make the WAL in ``pg_wal`` end at the stop point, and replace the skipped records by ones without effect.

    The rest of the last segment becomes zeros, which PostgreSQL takes for the end of the WAL. Later timelines are
    deleted, too: otherwise PostgreSQL would record the newest of them as the new timeline's parent.
    """
    size = plan.snapshot.segment_size
    end = stop.end
    for each in stop.skipped:
        RestoredWal(pg_wal, plan, end).replace(each, each.without_effect())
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


def restored_commits(pg_wal: Path, plan: ReplayPlan, start: int, end: int) -> list[TimedRecord]:
    """Return the commit records that begin in [start, end) of the WAL that a recovery has placed in ``pg_wal``."""
    return RestoredWal(pg_wal, plan, plan.end).commits(start, end)


def shown(moment: datetime | None) -> str:
    """Format a UTC time as PostgreSQL prints it, or return "" for None."""
    return f"{moment:%Y-%m-%d %H:%M:%S.%f}+00" if moment else ""

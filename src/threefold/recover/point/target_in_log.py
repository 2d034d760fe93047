"""Looks for a recovery's target in the log before anything is restored: a time, or the name of a restore point.

A recovery to a time ends before the first later commit, and fails if the log has none. An idle database writes no
commits: its last state is also its state at any later time, as long as the leader was receiving its WAL. The leader's
last beacon says until when, also after a disaster.

A restore point is found by its name. PostgreSQL allows a name many times and would stop at the first one, which may be
months before the one that is meant.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from threefold.kernel.errors import BadInput, Damaged, NotFound, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.timed_records import commit_times, timed
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.plan.replay_plan import ReplayPlan, checked_end, choose, usable_snapshots
from threefold.recover.plan.targets import Position, RestorePoint, Time
from threefold.recover.point.after_upgrade import last_state_command
from threefold.recover.point.protected_server import FRESH, LeaderReport
from threefold.recover.wal.wal_files import scan_log
from threefold.recover.wal.wal_scan import RESTORE_POINT
from threefold.storage.vault.manifest import Summary

_FIRST_READ_BYTES: Final = 1024 * 1024
_GROWTH: Final = 8
_MAX_WINDOW_BYTES: Final = 64 * 1024 * 1024
_MAX_READ_BYTES: Final = 1024 * 1024 * 1024


async def check_end(
    plan: ReplayPlan, log: OpenLog, snapshots: Sequence[Summary], report: LeaderReport | None, now: datetime
) -> ReplayPlan:
    """Check that the log reaches the plan's target time, and return the plan, marked as idle if that is needed.

    A plan for another kind of target is returned unchanged. Raises BadInput if the log ends before the time.

    ``report`` is the leader's last beacon. It is None if ``log`` is an earlier part, because the leader writes only the
    newest one. The caller has to read ``report`` and ``now`` before it opens the log.
    """
    if not isinstance(plan.target, Time):
        return plan
    usable = usable_snapshots(snapshots, log.extent)
    if plan.target.at <= (proven := complete_until(None, log.extent.end, usable, report, now)):
        return checked_end(plan, None, proven)
    try:
        newest = await _newest_commit(plan, log)
    except (Damaged, NotFound, Unavailable):
        return plan  # the recovery reads the same bytes and reports the error with more details
    return checked_end(plan, newest, complete_until(newest, log.extent.end, usable, report, now))


async def last_moment(
    plan: ReplayPlan, log: OpenLog, snapshots: Sequence[Summary], report: LeaderReport | None, now: datetime
) -> datetime | None:
    """Return the latest target time that a recovery from this log accepts, also if the leader fails right now.

    This is the limit of `check_end`. Returns None if the log's last commit cannot be read.
    """
    try:
        newest = await _newest_commit(plan, log)
    except (Damaged, NotFound, Unavailable):
        return None
    return complete_until(
        newest, log.extent.end, usable_snapshots(snapshots, log.extent), report, report.at if report else now
    )


def complete_until(
    newest: datetime | None, end: Lsn, snapshots: Sequence[Summary], report: LeaderReport | None, now: datetime
) -> datetime:
    """Return the time up to which the log, which ends at ``end``, is known to have every commit of the primary.

    It is the latest of these: the log's ``newest`` commit, the stop of a snapshot that the log covers, and a time at
    which the leader's ``report`` shows that the log was complete. The result is rounded up, because commands print
    times in whole seconds.

    A recent report counts until ``now`` only if commits wait for the stores. Otherwise the leader may have been lost
    since then, and the primary may have confirmed commits that the stores lack.
    """
    known = [each.stopped for each in snapshots if each.stop <= end]
    if newest is not None:
        known.append(newest)
    if report is not None and report.wal_end is not None and report.wal_end[1] <= end:
        known.append(report.wal_end[0])
    if report is not None and report.streaming and (report.confirmed or end) <= end:
        holds_until_now = abs(now - report.at) <= FRESH and not report.confirms_early
        known.append(now if holds_until_now else report.at)
    return max(known).replace(microsecond=0) + timedelta(seconds=1)


def needs_later_report(report: LeaderReport, target: datetime) -> bool:
    """Decide whether the leader's next report may show that the log reaches ``target``, which this one does not."""
    return report.streaming and report.confirms_early and report.at < target <= report.at + FRESH


async def _newest_commit(plan: ReplayPlan, log: OpenLog) -> datetime | None:
    """Find the time of the last commit in the plan's WAL, as `newest_commit_in` does."""
    return await newest_commit_in(log, plan.start, plan.end, plan.snapshot.segment_size)


async def newest_commit_in(log: OpenLog, first: Lsn, last: Lsn, segment_size: int) -> datetime | None:
    """Find the time of the last commit in the WAL from ``first`` to ``last``, by reading backwards in growing windows.

    Returns None if that WAL has no commit. Raises Unavailable if the search would take too long.

    No window spans two WAL segments: after a switch record, the rest of a segment is zeros, and the search for records
    cannot continue there.
    """
    end = last
    size = _FIRST_READ_BYTES
    while end > first:
        if last - end > _MAX_READ_BYTES:
            raise Unavailable("the last save is too far from the log's end")
        start = Lsn(max(first, (end - 1) // size * size))
        until = Lsn(min(last, end + _FIRST_READ_BYTES))  # a record may begin in one window and end in the next
        data = b"".join([part async for _, _, part in log.read(start, until)])
        times = commit_times(data, start=start, segment_size=segment_size)
        if times:
            return max(times)
        end = start
        size = min(size * _GROWTH, _MAX_WINDOW_BYTES, segment_size)
    return None


@dataclass(frozen=True, slots=True)
class FoundPoint:
    """A restore point, and the snapshot to start from."""

    at: datetime
    end: Lsn
    snapshot: Summary

    def __str__(self) -> str:
        """Return a line for the user with the restore point's time, and the command that recovers to it."""
        return f"{iso(self.at.replace(microsecond=0))}: {last_state_command(self.snapshot, self.end)}"


async def find_restore_point(
    target: RestorePoint,
    snapshots: Sequence[Summary],
    open_part: Callable[[int], Awaitable[OpenLog]],
    progress: Progress,
    *,
    first: bool,
) -> FoundPoint:
    """Find the restore point with the target's name in the log after the ``snapshots``.

    Raises BadInput if there is none, or if there are several. ``first`` is true if the user has named the snapshot: the
    first point after it is then meant, and the search ends there.
    """
    found: list[FoundPoint] = []
    for part in sorted({each.part for each in snapshots}):
        found += await _points(target, snapshots, await open_part(part), progress, first=first)
    if not found:
        where = f"after {'this' if first else 'the oldest'} snapshot"
        if any(each.is_single for each in snapshots):
            where = "that [retention] has kept"
        raise BadInput(
            f"restore point {target.name!r} not found in the log {where}",
            hint="names are case-sensitive, and a pin is pin:NAME; recover --to latest gives everything that is there",
        )
    if first:
        at = iso(found[0].at.replace(microsecond=0))
        progress.note(
            f"this is the first restore point {target.name!r} after the snapshot, from {at}; others may follow"
        )
    elif len(found) > 1:
        ways = "".join(f"\n{each}" for each in reversed(found))
        raise BadInput(
            f"the log has {len(found)} restore points with the same name, {target.name!r}",
            hint=f"choose one; the newest is first:{ways}",
        )
    return found[0]


async def _points(
    target: RestorePoint, snapshots: Sequence[Summary], log: OpenLog, progress: Progress, *, first: bool
) -> list[FoundPoint]:
    """Search one part of the log, from its oldest usable snapshot on, for restore points with the target's name.

    With ``first``, the search ends soon after the first one.
    """
    usable = usable_snapshots(snapshots, log.extent)
    if not usable:
        return []

    def named(records: Sequence[WholeRecord]) -> list[FoundPoint]:
        """Pick the reachable restore points with the wanted name from WAL records, each with its snapshot."""
        points = (timed(each) for each in records if each.type == RESTORE_POINT)
        return [
            FoundPoint(point.at, end, choose(usable, log.extent, Position(end)).snapshot)
            for point in points
            if point
            and point.name == target.name.encode()
            and (end := min(point.end, log.extent.end)) >= usable[0].stop
        ]

    title = "searching the log for the restore point"
    return named(await scan_log(log, usable[0], log.extent.end, progress, title, until=named if first else None))

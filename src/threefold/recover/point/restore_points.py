"""Finds a restore point by its name, by reading the log before anything is restored.

PostgreSQL allows a name many times and would stop at the first one, which may be months before the one that is meant.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import datetime

from threefold.kernel.errors import BadInput
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.timed_records import timed
from threefold.recover.plan.log import OpenLog
from threefold.recover.plan.replay_plan import choose, usable_snapshots
from threefold.recover.plan.targets import Position, RestorePoint
from threefold.recover.point.after_upgrade import last_state_command
from threefold.recover.wal.wal_files import scan_log
from threefold.recover.wal.wal_scan import RESTORE_POINT
from threefold.storage.vault.manifest import Summary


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

"""The moment of a recovery, in the terms by which versions of files are chosen (storage/files/choice.py)."""

from __future__ import annotations

from datetime import datetime

from threefold.postgres.wal.timeline import parse_history
from threefold.protect.production.recovery_marks import recoveries_in
from threefold.recover.plan.log_histories import diverged_parts
from threefold.recover.plan.recovery_log import LogExtent
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Latest, Time
from threefold.recover.wal.stop_point import StopPoint
from threefold.storage.files.choice import Moment


def moment_of(plan: ReplayPlan, stop: StopPoint, extent: LogExtent, point_at: datetime | None = None) -> Moment:
    """Describe the point at which the database was recovered, so that the matching versions of files can be chosen.

    ``extent`` is that of the plan's part of the log. ``point_at`` is the time of the restore point, if that is the
    target.
    """
    committed_at = max(filter(None, (stop.last_commit, plan.snapshot.stopped)))
    match plan.target:
        case Latest():
            at = None
        case Time():
            at = plan.target.at
        case _:
            at = point_at or committed_at
    history_file = extent.history_files.get(plan.timeline)
    newest = _end_of(plan.snapshot.part, plan.timeline, history_file)
    timeline = stop.timeline
    end = int(stop.end)
    # The replay ends with the last commit. A server that was recovered between that and the target had other files.
    passed = {each.timeline for each in stop.passed(parse_history(plan.timeline, history_file))}
    for each in newest.recoveries:
        parent, fork = max(left for left in newest.forks if left[0] < each.timeline)
        precedes_target = at is not None and each.made_at <= at
        if precedes_target and parent in passed and each.timeline > timeline:
            timeline = each.timeline
            end = max(end, fork)
    forks = tuple(each for each in newest.forks if each[0] < timeline)
    recoveries = tuple(each for each in newest.recoveries if each.timeline <= timeline)
    diverged = bool(diverged_parts(extent.earlier[-1:], timeline))
    return Moment(newest.part, timeline, forks, end, int(stop.quiet_from), committed_at, at, recoveries, diverged)


def newest_moment(extent: LogExtent) -> Moment:
    """Return the moment that selects the newest version of each file in the history of this log.

    Unlike the moment of a recovery, it adds no extra files.
    """
    return _end_of(extent.part, extent.timeline, extent.history_files.get(extent.timeline))


def _end_of(part: int, timeline: int, history_file: bytes | None) -> Moment:
    """Return the moment at the end of a timeline, with the forks and the recoveries that its history file has."""
    forks = tuple((each.timeline, int(each.at)) for each in parse_history(timeline, history_file).switches)
    return Moment(part, timeline, forks, recoveries=recoveries_in(timeline, history_file))

"""The moment of a recovery, in the terms by which versions of files are chosen (storage/files/choice.py)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from datetime import datetime
from typing import Any

from threefold.engine.recover.plan.log import LogExtent
from threefold.engine.recover.plan.replay_plan import Plan
from threefold.engine.recover.plan.targets import Latest, Time
from threefold.engine.recover.wal.stop_point import StopPoint
from threefold.kernel.json_value import json_value
from threefold.postgres.wal.timeline import parse_history
from threefold.storage.files.choice import Moment


def moment_of(plan: Plan, stop: StopPoint, extent: LogExtent, point_at: datetime | None = None) -> Moment:
    """Describe the point at which the database was recovered, so that the matching versions of files can be chosen.

    ``extent`` is that of the plan's part of the log. ``point_at`` is the time of the restore point, if that is the
    target.
    """
    history = parse_history(plan.timeline, extent.history_files.get(plan.timeline))
    forks = tuple((each.timeline, int(each.at)) for each in history.switches if each.timeline < stop.timeline)
    committed_at = max(filter(None, (stop.last_commit, plan.snapshot.stopped)))
    match plan.target:
        case Latest():
            at = None
        case Time():
            at = plan.target.at
        case _:
            at = point_at or committed_at
    return Moment(plan.snapshot.part, stop.timeline, forks, int(stop.end), int(stop.quiet_from), committed_at, at)


def moment_json(moment: Moment) -> Any:
    """Convert a moment to a JSON value, which the marker of the data folder keeps."""
    return json_value(asdict(moment))


def parse_moment(saved: Mapping[str, Any]) -> Moment:
    """Read a moment from the JSON value that `moment_json` has made of it."""
    times = {name: saved[name] and datetime.fromisoformat(saved[name]) for name in ("committed_at", "at")}
    return Moment(**{**saved, **times, "forks": tuple(map(tuple, saved["forks"]))})

"""Finds the last transactions of the log that the files agents were not seen to confirm.

A commit can be in the log while it still waits for its file. The leader's beacon has the position that each agent had
confirmed. An earlier commit had all its files on two stores, so only a later one can belong to an unfinished upload.
The beacon leaves an agent out unless all later commits had to wait for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.kernel.output.notes import Doubt
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Latest
from threefold.recover.point.point_search import PointSearch
from threefold.recover.wal.stop_point import StopPoint, restored_commits

_MAX_WAL_BYTES: Final = 32 * 2**20  # that are searched for commits, while people wait


@dataclass(frozen=True, slots=True)
class LastSaves:
    """What the stores show about the commits after the last position that one files agent has confirmed.

    ``transactions`` has their ids, with those of their subtransactions. They were ``awaited`` if none could return
    without the agent, and ``unprotected`` if they are known to have returned without it. With neither, that is unknown.
    """

    transactions: tuple[int, ...] = ()
    awaited: bool = False
    unprotected: bool = False
    has_limit: bool = False  # max_wait may have let them return, and the stores cannot show whether it did


def last_saves(
    search: PointSearch, plan: ReplayPlan, stop: StopPoint, pg_wal: Path, notes: Sequence[str]
) -> dict[str, LastSaves]:
    """Describe the last commits for each agent's standby name. An agent is left out if the stores do not show them.

    ``notes`` are those of the recovery. Call this before PostgreSQL deletes the replayed WAL.
    """
    report = search.report
    if report is None or report.follows_source or not isinstance(plan.target, Latest) or plan.is_earlier_history:
        return {}
    doubts = [each for each in notes if isinstance(each, Doubt)]
    has_open_period = any(each.start for each in doubts)
    found = {}
    for agent, confirmed in report.files_confirmed.items():
        if confirmed < max(plan.snapshot.start, stop.quiet_from - _MAX_WAL_BYTES):
            continue
        has_later = confirmed < stop.quiet_from
        # The confirmed position can be within a commit's record.
        start = max(confirmed - PAGE_BYTES, confirmed - confirmed % plan.snapshot.segment_size)
        near = restored_commits(pg_wal, plan, start, stop.end) if has_later else []
        commits = [each for each in near if each.end > confirmed]
        if has_later and not commits:  # a long replay has deleted that WAL already
            continue
        found[agent] = LastSaves(
            transactions=tuple(xid for each in commits for xid in (each.xid, *each.subtransactions)),
            awaited=report.commits_wait and not (doubts or report.stopped),
            unprotected=has_open_period,
            has_limit=search.has_limit,
        )
    return found

"""Tells the user which moment a recovery has brought back, and whether commits are lost. Pure.

The stores prove what they have, but never that the old server stopped there: one that is cut off looks like a lost
one. So each sentence that reports no loss names the condition under which that holds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from threefold.engine.recover.plan.replay_plan import Plan
from threefold.engine.recover.plan.targets import Latest, Time
from threefold.engine.recover.point.protected_server import LeaderReport
from threefold.engine.recover.wal.stop_point import StopPoint
from threefold.kernel.notes import Doubt


@dataclass(frozen=True, slots=True)
class Verdict:
    """The database is as it was at ``as_of``. ``loss`` is "" if later commits were not asked for.

    With ``is_warning``, something points to a loss. Otherwise a loss only cannot be ruled out.
    """

    as_of: str = ""
    loss: str = ""
    is_warning: bool = False


def verdict_of(
    plan: Plan, stop: StopPoint, report: LeaderReport | None, notes: Sequence[str], *, has_limit: bool, is_copy: bool
) -> Verdict:
    """Judge a recovery by the doubts among its ``notes``, and by the leader's last ``report``.

    ``has_limit``: [system] max_wait may have let the old server work on without the stores.
    """
    wants_newest = isinstance(plan.target, Latest) and not plan.is_earlier_history
    last = stop.last_commit or plan.snapshot.stopped
    reasons = list(dict.fromkeys(each.reason for each in notes if isinstance(each, Doubt)))
    if wants_newest and report and report.confirms_early and not reasons and not is_copy:
        reasons = ["they did not wait for the stores"]
    if reasons:
        return Verdict(_shown(last), f"commits after {_shown(last)} may be missing: {'; '.join(reasons)}.", True)
    if isinstance(plan.target, Time) and not stop.notes:  # a note can say that the replay ends earlier
        return Verdict(_shown(plan.target.at))
    if not isinstance(plan.target, Latest):
        return Verdict(_shown(last))
    if report is None or not wants_newest:
        return Verdict(_shown(last), f"The stores cannot show whether commits after {_shown(last)} are missing.")
    if report.wal_end and report.wal_end[1] <= plan.end:  # the server was idle after its last commit
        last = max(last, report.wal_end[0])
    return Verdict(_shown(last), _without_known_loss(report, _shown(last), has_limit=has_limit, is_copy=is_copy))


def _without_known_loss(report: LeaderReport, moment: str, *, has_limit: bool, is_copy: bool) -> str:
    """Say under which condition commits after ``moment`` are lost, although the stores show no sign of it."""
    if report.stopped:
        condition = "the old server worked on after Threefold had stopped, for example after pg_upgrade"
    elif has_limit:
        condition = "the old server worked on without the stores, which max_wait allows"
    elif is_copy:
        return ""
    elif report.commits_wait:
        return (
            "Commits waited for the stores, so none is lost, unless the old server ran during this recovery, or "
            "that wait was switched off."
        )
    else:
        condition = "they did not wait for the stores"
    return f"The stores show no loss. Commits after {moment} are missing only if {condition}."


def _shown(moment: datetime) -> str:
    """Format a time for the user, rounded down to a second."""
    return f"{moment.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"

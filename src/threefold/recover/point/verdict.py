"""Tells the user which moment a recovery has brought back, and whether commits are lost. Pure.

The stores prove what they have, but never that the old server stopped there: one that is cut off looks like a lost
one. So each sentence that reports no loss names the condition under which that holds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from threefold.kernel.output.notes import Doubt, FilesDoubt
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Latest, Time
from threefold.recover.point.protected_server import LeaderReport
from threefold.recover.wal.stop_point import StopPoint


@dataclass(frozen=True, slots=True)
class Verdict:
    """The database is as it was at ``as_of``. ``loss`` is "" if later commits were not asked for.

    With ``is_warning``, something points to a loss. Otherwise a loss only cannot be ruled out.
    """

    as_of: str = ""
    loss: str = ""
    is_warning: bool = False


def verdict_of(
    plan: ReplayPlan,
    stop: StopPoint,
    report: LeaderReport | None,
    notes: Sequence[str],
    *,
    has_limit: bool,
    is_copy: bool,
) -> Verdict:
    """Judge a recovery by the doubts among its ``notes``, and by the leader's last ``report``.

    ``has_limit``: [system] max_wait may have let the old server work on without the stores.
    """
    wants_newest = isinstance(plan.target, Latest) and not plan.is_earlier_history
    last = stop.last_commit or plan.snapshot.stopped

    # Collect the signs of a loss.
    doubts = (each for each in notes if isinstance(each, Doubt) and not _begins_after_target(each, plan, stop))
    reasons = list(dict.fromkeys(each.reason for each in doubts))
    if wants_newest and report and not is_copy:
        reasons += _reported_reasons(report, plan)
    if isinstance(plan.target, Time) and not (reasons or stop.notes):  # a note can say that the replay ends earlier
        last = plan.target.at
    warnings = []
    if reasons:
        warnings.append(f"saves after {_shown(last)} may be missing: {'; '.join(reasons)}")
    warnings += dict.fromkeys(each for each in notes if isinstance(each, FilesDoubt))
    if warnings:
        return Verdict(_shown(last), f"{'. Also, '.join(warnings)}.", is_warning=True)

    # Without such a sign, say under which condition commits are lost all the same.
    if not isinstance(plan.target, Latest):
        return Verdict(_shown(last))
    if report is None or not wants_newest:
        return Verdict(_shown(last), f"The stores cannot show whether saves after {_shown(last)} are missing.")
    if report.wal_end and report.wal_end[1] <= plan.end and not report.follows_source:
        last = max(last, report.wal_end[0])  # the server was idle after its last commit
    moment = _shown(last)
    if plan.history:
        return Verdict(moment, f"The saves that only another history has are left out. {_if_worked_on(moment)}")
    return Verdict(moment, _without_known_loss(report, moment, has_limit=has_limit, is_copy=is_copy))


def _begins_after_target(doubt: Doubt, plan: ReplayPlan, stop: StopPoint) -> bool:
    """Decide whether a doubt concerns only work after the chosen moment.

    Both the position and the time must show it: positions repeat on other timelines, and the commits of an unprotected
    period can have waited since before its time.
    """
    if doubt.start is None or isinstance(plan.target, Latest):
        return False
    position, began = doubt.start
    moment = plan.target.at if isinstance(plan.target, Time) else stop.last_commit or plan.snapshot.stopped
    return max(stop.end, stop.quiet_until) <= position and moment < began


def _reported_reasons(report: LeaderReport, plan: ReplayPlan) -> list[str]:
    """List the signs of a loss in the leader's last report."""
    if report.follows_source:
        return ["they did not wait for the stores, and the managed database's copy can have lacked earlier ones too"]
    if report.confirms_early:
        return ["they did not wait for the stores"]
    if report.confirmed is not None and report.confirmed > plan.end:
        return ["the old server has written more than this recovery has read"]
    return []


def _without_known_loss(report: LeaderReport, moment: str, *, has_limit: bool, is_copy: bool) -> str:
    """Say under which condition commits after ``moment`` are lost, although the stores show no sign of it."""
    has_exception = has_limit or report.may_spool or report.follows_source
    always_waited = report.commits_wait and not has_exception
    if is_copy:  # its original may work, or be lost
        return "" if always_waited and not report.stopped else _if_worked_on(moment)
    if report.stopped:
        condition = "the old server worked on after Threefold had stopped, for example after pg_upgrade"
    elif always_waited:
        return (
            "Saves waited for the stores, so none is lost, unless the old server ran during this recovery, or "
            "that wait was switched off."
        )
    elif has_limit or report.may_spool:
        setting = "max_wait" if has_limit else "without_quorum"
        condition = f"the old server worked on without the stores, which {setting} allows, or during this recovery"
    else:
        condition = "they did not wait for the stores, or the old server ran during this recovery"
    return f"The stores show no loss. Saves after {moment} are missing only if {condition}."


def _if_worked_on(moment: str) -> str:
    """Return the statement that holds whatever has become of the old server."""
    return f"If the original has saves after {moment}, they are missing here."


def _shown(moment: datetime) -> str:
    """Format a time for the user, rounded down to a second."""
    return f"{moment.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"

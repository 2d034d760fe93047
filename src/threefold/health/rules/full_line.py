"""Names a full line as the cause of a delay, in place of the stores and the files agents, which work. Pure.

A store that does not answer, or takes no writes, keeps its own reason.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from threefold.health.rules.files_condition import SetCondition
from threefold.health.rules.protection import Commits, LeaderSeen, StoreSeen
from threefold.kernel.output.finding import Finding, Origin, Severity, Trait
from threefold.protect.primary.commit_wait import Effect, effect_of, waiting_for
from threefold.protect.reports.line_report import FULL, Backlog, LineReport, remedy_for


def current_line(leader: LeaderSeen | None) -> LineReport:
    """Return the leader's report about the line, or an empty one if that is outdated."""
    if leader is None or leader.line is None or leader.age_s is None or not leader.lives:
        return LineReport()
    return leader.line


def line_finding(line: LineReport, files: Sequence[SetCondition], commits: Commits) -> Finding | None:
    """Say what waits for the line. That is only a note while no commit depends on it."""
    backlog = whole_backlog(line, files)
    has_files = backlog != line.backlog
    if backlog is None or (line.within_max_lag and not has_files):
        return Finding(FULL, Severity.NOTE, line.text) if line.text else None
    text = backlog.text if has_files else line.text
    commits_return = any(effect_of(each) is Effect.UNCONFIRMED for each in commits.problems or ())
    full = Finding(FULL, Severity.CRITICAL, text, remedy_for(backlog), origin=Origin.LINE)
    return full if commits_return else waiting_for(full)


def whole_backlog(line: LineReport, files: Sequence[SetCondition]) -> Backlog | None:
    """Add up the backlogs of the log and of the files agents, each of which has measured its share of the line."""
    of_agents = {each.wanted.standby: each.backlog for each in files if each.backlog}
    backlogs = [each for each in (line.backlog, *of_agents.values()) if each]
    if not backlogs:
        return None
    return Backlog(
        sum(each.bytes for each in backlogs), sum(each.rate for each in backlogs), sum(each.growth for each in backlogs)
    )


def without_busy_agents(commits: Commits, files: Sequence[SetCondition]) -> Commits:
    """Remove the problem that an agent has stopped confirming, if it is sending the files that commits wait for."""
    if not commits.problems:
        return commits
    busy = {each.wanted.standby for each in files if each.backlog}
    problems = tuple(
        each for each in commits.problems if Trait.STALLED not in each.traits or busy.isdisjoint(each.names)
    )
    return replace(commits, problems=problems)


def without_planned_lag(stores: Sequence[StoreSeen], line: LineReport) -> tuple[StoreSeen, ...]:
    """Count a store that is only behind as well while the line is busy: third copies wait on purpose then."""
    return tuple(replace(each, state="voting") if line.text and each.state == "behind" else each for each in stores)

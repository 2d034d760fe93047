"""Prepares the leader's status for the judgement of health (health/rules/judgement.py). No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from threefold.health.rules.judgement import Core, Health, Surroundings, judge
from threefold.health.rules.protection import (
    SERVER_SILENT,
    SERVER_STARTING,
    SERVER_STOPPED,
    Assessment,
    Commits,
    LeaderSeen,
    StoreSeen,
    about_server,
    plain_state,
)
from threefold.kernel.output.finding import WHAT_STOPS_THE_SERVICE, Finding, Origin, Severity
from threefold.kernel.output.remedy import Command
from threefold.protect.reports.leader_beacon import LEADER_SILENT_S, LeaderStatus
from threefold.protect.reports.leader_feed import LeaderFeed

_NOT_MEMBERS: Final = frozenset({"learner", "joining"})
_NO_STATUS: Final = Finding(
    "leader",
    Severity.UNKNOWN,
    "cannot read the protection service's status from the stores",
    Command("status"),
    origin=Origin.STORES,
    plain_cause="cannot read Threefold's status from the stores",
)
_NOT_MEASURED: Final = about_server(
    Severity.UNKNOWN, "has not reported a measurement yet", Command("status"), explained_by=WHAT_STOPS_THE_SERVICE
)


@dataclass(frozen=True, slots=True)
class SystemCondition:
    """The health of a system as the monitoring sees it at one moment.

    ``store_problems`` says for each store why it does not count for commits, or "". It is None if that is unknown.
    ``set_back`` names the stores that work, and are filled because they returned to an older state.
    """

    health: Health
    store_problems: Mapping[str, str] | None = None
    set_back: tuple[str, ...] = ()
    stores: tuple[StoreSeen, ...] = ()

    @property
    def assessment(self) -> Assessment:
        return self.health.whole

    @property
    def problem(self) -> Finding | None:
        """Why commits are unprotected, or why that is unknown. Faults with an alert of their own are left out."""
        return None if self.health.commits.holds else self.health.commits.reasons[0]


@dataclass(frozen=True, slots=True)
class WorkFailure:
    """The error that ended this process's work for the system. ``protects``: that work is the DRaaS server."""

    process: str
    error: str
    hint: str
    protects: bool
    origin: Origin | None = None  # the part that has failed

    @property
    def text(self) -> str:
        return f"the {'protection service' if self.protects else self.process} failed: {self.error}"


def condition_of(
    feed: LeaderFeed,
    now: float,
    snapshots: int | None,
    upgrade: str = "",
    failure: WorkFailure | None = None,
    around: Surroundings | None = None,
) -> SystemCondition:
    """Judge the system's health from the leader's latest status and the surrounding facts.

    ``snapshots`` is their number, or None if it is unknown. For ``upgrade``, see `assess`. ``failure`` replaces a
    reason and never changes the state, because another DRaaS server may lead.
    """
    around = around or Surroundings()
    status = feed.current(now)
    if feed.not_production is not None:  # the leader's status is that of another server
        return SystemCondition(judge(Core(Commits(None), only=feed.not_production), Surroundings(around.setup)))
    if (only := _without_leader(feed, now, failure)) is not None or status is None:
        last = commits_of(feed.status) if feed.status else Commits(None)
        return SystemCondition(judge(Core(replace(last, guard=None), only=only), replace(around, files=())))

    wrote_s = {name: age - status.paused_s for name, age in status.accepted_s.items()}
    stores = tuple(
        StoreSeen(
            line.name,
            line.state,
            line.state != "silent",
            wrote_s.get(line.name),
            line.reason,
            remedy=status.remedies.get(line.name, ""),
        )
        for line in status.stores
        if line.state not in _NOT_MEMBERS
    )
    leader = LeaderSeen(status.state, status.reason, feed.age_s(now), line=status.line, barred=status.barred)
    core = Core(
        commits=commits_of(status),
        leader=leader,
        stores=stores,
        snapshots=snapshots,
        snapshot_pending=status.snapshot_pending,
        upgrade=upgrade,
    )
    set_back = tuple(store.name for store in stores if store.name in status.set_back and store.takes_writes)
    return SystemCondition(
        judge(core, around), {store.name: _store_problem(store) for store in stores}, set_back, stores
    )


def _without_leader(feed: LeaderFeed, now: float, failure: WorkFailure | None) -> Finding | None:
    """Why the leader's status cannot be judged; None if it can."""
    if not feed.observes(now):
        return _explained(_NO_STATUS, failure)

    cause = failure if failure and failure.protects else None
    status = feed.current(now)
    if feed.status is not None and feed.status.state == "stopped":
        return _explained(SERVER_STARTING if feed.follows_own_stop and not feed.has_led else SERVER_STOPPED, cause)
    if feed.is_silent(now):
        return _explained(SERVER_SILENT, cause)
    if status is None or _precedes_first_write(status):
        return _explained(_NOT_MEASURED, cause)
    return None


def _explained(reason: Finding, cause: WorkFailure | None) -> Finding:
    """Put this process's own error in place of a reason that says only what the stores show."""
    if cause is None:
        return reason
    plain_cause = f"Threefold failed: {cause.error}"
    return Finding(reason.id, reason.severity, cause.text, cause.hint, origin=cause.origin, plain_cause=plain_cause)


def _precedes_first_write(status: LeaderStatus) -> bool:
    return not status.accepted_s and all(line.state != "silent" for line in status.stores)


def commits_of(status: LeaderStatus) -> Commits:
    report = status.commits
    if report is None or report.error or report.answered_s is None or report.answered_s > LEADER_SILENT_S:
        return Commits(None, (report.error if report else "") or "no answer")
    return Commits(report.problems, agents=report.agents, guard=report.guard)


def _store_problem(store: StoreSeen) -> str:
    if store.counts:
        return ""
    return store.reason or (f"it {plain_state(store)}" if store.takes_writes else "it accepts no writes")

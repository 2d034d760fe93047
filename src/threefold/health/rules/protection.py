"""Decides whether the database is protected now, from what was observed. Pure.

Protected means that each commit that the primary confirms is on two of three stores. This needs a primary that waits
for the DRaaS server, a DRaaS server that runs and streams, and two stores that accept writes. What was not observed is
unknown, and is shown with the time of the last observation; it never counts as good.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, replace
from enum import StrEnum
from typing import Any, Final

from threefold.kernel.output.finding import STORES_OR_DATABASE, WHAT_STOPS_THE_SERVICE, Finding, Origin, Severity, Trait
from threefold.kernel.output.remedy import Command, FreeText, Remedy, commands_of
from threefold.protect.primary.active_site import UNABLE_GUARD_SESSION
from threefold.protect.primary.agent_links import AgentLink
from threefold.protect.primary.cluster_manager import Manager
from threefold.protect.primary.commit_wait import Effect, effect_of, guard_stands_in, waiting_for
from threefold.protect.reports.leader_beacon import LEADER_SILENT_S
from threefold.protect.reports.line_report import LineReport
from threefold.protect.reports.store_writes import STALE_S
from threefold.storage.quorum.constants import QUORUM, STORES

_DAY_S: Final = 86400.0
_EPOCH_BEGINS_S: Final = 5.0
START_HINT: Final = Remedy("if this lasts, see its log and ", Command("store status").quoted)
_PROTECT: Final = Command("protect")
_STORE_STATUS: Final = Command("store status")
_REACH_PRIMARY: Final = Remedy(
    "is PostgreSQL running, and reachable from here? ", Command("check").quoted, " also tests the login"
)
_REPAIR_LOGIN: Final = Remedy(Command("check").quoted, " shows how to repair the login")
_PLAIN_STATES: Final = {"not voting": "does not count for saves", "filling": "is receiving its copy"}  # of a store
_VOTING: Final = frozenset({"voting", "behind"})


class Protection(StrEnum):
    """The states of a system's protection, as `threefold status` shows them."""

    PROTECTED = "protected"
    DEGRADED = "degraded"  # one more failure would end the protection, or the settings limit it (async)
    UNPROTECTED = "unprotected"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Commits:
    """What the primary reports about whether its commits wait for the stores.

    - ``problems`` is None if the primary did not answer, or refused the login or the query; ``error`` then says why.
    - ``since_s`` says how long the problems have been the same, or how long the primary has not answered.
    - ``agents`` are the connected files agents, and None if they are unknown.
    - ``manager`` is the tool that owns the primary's settings, if the primary has answered this process.
    - ``standby_names``, ``wanted_names``, ``guard`` and ``waiting_s`` are as in `PrimaryState`. They are "", None or 0
      if unknown.
    """

    problems: tuple[Finding, ...] | None
    error: str = ""
    _: KW_ONLY
    since_s: float | None = None
    agents: tuple[AgentLink, ...] | None = None
    standby_names: str = ""
    wanted_names: str = ""
    manager: Manager | None = None
    guard: str | None = None
    waiting_s: float = 0.0
    is_login_refused: bool = False  # that of this process
    hint: str = ""  # that of ``error``, if it is better than the usual one
    are_senders_used_up: bool = False

    @property
    def is_guard_unable(self) -> bool:
        """Return whether `threefold guard --now` would fail here, for lack of a login or of a WAL sender."""
        lacks_sender = self.guard == UNABLE_GUARD_SESSION or (not self.guard and self.are_senders_used_up)
        return self.is_login_refused or lacks_sender


@dataclass(frozen=True, slots=True)
class LeaderSeen:
    """What an observer knows of the DRaaS server from its last report.

    It reported ``state`` and ``reason`` ``age_s`` seconds ago; that is None if the clocks differ too much. ``ended``
    says how its process on this machine ended or stopped, and is empty unless that is known. ``unasked`` means that it
    was idle, its next report is not due, and this process could not wake it. ``barred`` says why a catch-up keeps it
    from leading.
    """

    state: str
    reason: str
    age_s: float | None
    _: KW_ONLY
    ended: str = ""
    unasked: bool = False
    line: LineReport | None = None
    barred: Finding | None = None

    @property
    def lives(self) -> bool:
        """Return whether the DRaaS server appears to run: it has not ended, and its last report is not too old."""
        return not self.ended and self.state != "stopped" and (self.age_s or 0.0) <= LEADER_SILENT_S

    @property
    def begins_epoch(self) -> bool:
        """Return whether the DRaaS server is about to begin a new epoch. Commits wait during that short time."""
        return self.lives and self.state == "between-epochs" and (self.age_s or 0.0) <= _EPOCH_BEGINS_S


@dataclass(frozen=True, slots=True)
class StoreSeen:
    """What an observer knows of one store.

    ``state`` is what the leader reported. ``answers`` means that the store has just answered this process. ``wrote_s``
    is the seconds since it accepted a write, and None if that is unknown. For ``skipped_s`` of them, the leader has
    spared it and tried no write. ``remedy`` is the hint that came with ``reason``, if the store's adapter gave one.
    ``refuses`` means that this process got an error response in place of an answer.
    """

    name: str
    state: str
    answers: bool
    wrote_s: float | None
    reason: str = ""
    skipped_s: float = 0.0
    remedy: str = ""
    refuses: bool = False

    @property
    def takes_writes(self) -> bool:
        """Return whether the store is known to have accepted a write within the last `STALE_S` seconds."""
        return self.wrote_s is not None and self.wrote_s - self.skipped_s <= STALE_S

    @property
    def counts(self) -> bool:
        """Return whether the store can be one of the two that a commit needs: it answers, takes writes, and votes."""
        return self.answers and self.takes_writes and self.state in _VOTING

    @property
    def well(self) -> bool:
        """Return whether the store has no fault at all: it counts for commits, and is not behind."""
        return self.counts and self.state == "voting"


@dataclass(frozen=True, slots=True)
class Assessment:
    """A state of the protection, with its reasons, the most severe first.

    ``protected`` is true only if it was measured that each confirmed commit is on two stores. judgement.py sets the
    last four fields. ``nobody_can_save`` means that no commit returns, and ``goes_on`` that the guard confirms
    commits. ``way_out`` says how work can go on without protection, if commits wait for Threefold.
    """

    protection: Protection
    protected: bool
    reasons: tuple[Finding, ...]
    _: KW_ONLY
    nobody_can_save: bool = False
    goes_on: bool = False
    way_out: str = ""
    goes_on_after_s: float | None = None  # the wait after which the guard acts; ``way_out`` then begins with that

    @property
    def holds(self) -> bool:
        """Return whether the system is as protected as its settings allow, although it may have a fault."""
        return self.protection in {Protection.PROTECTED, Protection.DEGRADED}


def assess(
    commits: Commits,
    leader: LeaderSeen | None,
    stores: tuple[StoreSeen, ...],
    *,
    snapshots: int | None = None,
    snapshot_pending: bool = False,
    upgrade: str = "",
    has_spool: bool = False,
    is_starting: bool = False,
) -> Assessment:
    """Decide whether the database is protected, from what was seen of the primary, the leader and the stores.

    ``leader`` is None if no store has a beacon. ``snapshots`` is their number, or None if it is unknown.
    ``snapshot_pending`` means that the newest part of the log has no snapshot yet (protect/reports/leader_beacon.py).
    ``upgrade`` is a text that says that an upgrade of PostgreSQL is in progress, or "". ``has_spool``: the settings
    allow a spool. ``is_starting`` means that a DRaaS server runs on this machine, and does not lead yet.
    """
    # Whether a failure of the leader or of the stores makes commits wait. Otherwise only the primary can show that.
    may_wait = not guard_stands_in(commits.problems) and not _may_spool(leader, has_spool=has_spool)
    is_starting = is_starting and (leader is None or not leader.lives)
    barred = leader.barred if leader is not None and leader.lives else None

    of_commits = list(_of_commits(commits, begins=leader is not None and leader.begins_epoch))
    if barred:
        # The hint to start a DRaaS server would mislead.
        found = [barred, *(each for each in of_commits if each.remedy != _PROTECT)]
    elif is_starting:
        found = [replace(each, remedy=START_HINT) if each.remedy == _PROTECT else each for each in of_commits]
        found.append(_starting(leader, stores, commits, may_wait=may_wait))
    else:
        found = [*of_commits, *_of_leader(leader, stores, commits, may_wait=may_wait)]
    found += _of_stores(leader, stores, may_wait=may_wait)

    if snapshot_pending:
        text = "changes since the new part of the log began cannot be recovered yet: its snapshot is not complete"
        found.append(
            Finding("snapshot-pending", Severity.CRITICAL, text, Command("snapshot"), explained_by=STORES_OR_DATABASE)
        )
    if upgrade:
        text = f"{upgrade}: automatic fail-over is paused"
        found.append(Finding("upgrade", Severity.WARNING, text, Command("upgrade check")))
    if snapshots == 0:
        text = "no snapshot yet: nothing can be recovered without one"
        found.append(Finding("snapshot", Severity.WARNING, text, Command("snapshot")))

    reasons = tuple(sorted(found, key=lambda reason: (-reason.severity.rank, reason.since_s is None)))
    protection = state_of(reasons)
    bounded = any(effect_of(each) is Effect.BOUNDED for each in commits.problems or ())
    between = leader is not None and leader.state == "between-epochs"
    measured = protection in {Protection.PROTECTED, Protection.DEGRADED} and not bounded and not between
    return Assessment(protection, measured, reasons)


GRAVEST: Final = (Protection.UNPROTECTED, Protection.UNKNOWN, Protection.DEGRADED, Protection.PROTECTED)
_HELD_BACK: Final = frozenset({Effect.BLOCKED, Effect.BOUNDED})
_STATES: Final = {
    Severity.CRITICAL: Protection.UNPROTECTED,
    Severity.UNKNOWN: Protection.UNKNOWN,
    Severity.WARNING: Protection.DEGRADED,
}


def state_of(findings: Iterable[Finding]) -> Protection:
    """Return the state that the gravest of the findings gives to a system."""
    states = (_STATES[each.severity] for each in findings if each.is_fault)
    return min(states, key=GRAVEST.index, default=Protection.PROTECTED)


def _may_spool(leader: LeaderSeen | None, *, has_spool: bool) -> bool:
    """Decide whether commits may return through the spool, so that only the primary can show that they wait.

    An idle leader has not begun its spool, and one that reaches no store cannot report that it has.
    """
    if leader is None or leader.ended:
        return False
    return leader.state == "spooling" or (has_spool and leader.state == "streaming")


def _of_commits(commits: Commits, *, begins: bool) -> Iterator[Finding]:
    """Yield a reason for each problem that the primary reports, or one reason if it cannot be queried.

    ``begins`` means that the leader is between two epochs. It is not connected to the primary then, but will be soon,
    so commits that wait for it only degrade the state.
    """
    if commits.problems is None:
        unknown = "cannot query the primary, so it is unknown whether saves wait for the stores"
        yield Finding(
            "primary",
            Severity.UNKNOWN,
            f"{unknown}: {commits.error}",
            _REPAIR_LOGIN if commits.is_login_refused else commits.hint or _REACH_PRIMARY,
            since_s=commits.since_s,
            origin=Origin.DATABASE,
            plain_failure=f"Threefold cannot query PostgreSQL: {commits.error}",
        )
    for problem in commits.problems or ():
        passes = begins and effect_of(problem) is Effect.BLOCKED and Trait.FOREIGN_WAIT not in problem.traits
        severity = Severity.WARNING if passes else problem.severity
        yield replace(problem, severity=severity, since_s=commits.since_s)


def about_server(severity: Severity, state: str, remedy: str = "", **facts: Any) -> Finding:
    """Report the state of the DRaaS server, such as "was stopped". A newcomer knows that server as "Threefold"."""
    return Finding(
        "leader", severity, f"the protection service {state}", remedy, plain_cause=f"Threefold {state}", **facts
    )


SERVER_STOPPED: Final = about_server(
    Severity.CRITICAL, "was stopped", _PROTECT, origin=Origin.SERVICE, traits=(Trait.STOPPED,)
)
SERVER_SILENT: Final = about_server(
    Severity.CRITICAL,
    "does not report",
    _PROTECT,
    origin=Origin.SERVICE,
    explained_by=WHAT_STOPS_THE_SERVICE,
    traits=(Trait.SILENT,),
)
SERVER_STARTING: Final = about_server(
    Severity.CRITICAL, "is starting, and does not lead yet", START_HINT, origin=Origin.SERVICE
)


def _starting(leader: LeaderSeen | None, stores: tuple[StoreSeen, ...], commits: Commits, *, may_wait: bool) -> Finding:
    """Name the start of a DRaaS server in place of its predecessor's end, which keeps its severity and its time."""
    (end,) = _of_leader(leader, stores, commits, may_wait=may_wait)
    starting = replace(SERVER_STARTING, severity=end.severity, since_s=end.since_s)
    waits = may_wait and any(each.blocks_commits for each in commits.problems or ())
    return waiting_for(starting) if waits else starting


def _of_leader(
    leader: LeaderSeen | None, stores: tuple[StoreSeen, ...], commits: Commits, *, may_wait: bool
) -> Iterator[Finding]:
    """Yield the reason against the DRaaS server, if any: it never ran, has ended, is silent, or does not stream."""
    has_quorum = sum(each.answers for each in stores) >= QUORUM
    if leader is None:
        yield _without_beacon(has_quorum=has_quorum)
    elif leader.ended or leader.state == "stopped":
        yield _absent(_end_of(leader), leader, commits, may_wait=may_wait)
    elif leader.age_s is None:
        yield _unknown_whether_it_runs(
            "its clock differs from the clock here", "synchronise the clocks of both machines (NTP)"
        )
    elif leader.age_s <= LEADER_SILENT_S:
        yield from _of_state(leader, stores, commits, may_wait=may_wait)
    elif leader.unasked:
        idle = _unknown_whether_it_runs("it was idle, and is asked through the primary", Command("check"))
        yield replace(idle, since_s=leader.age_s)
    else:
        severity = Severity.CRITICAL if has_quorum else Severity.UNKNOWN
        if leader.age_s > _DAY_S and commits.problems == ():  # the primary does not confirm so long an absence
            yield Finding(
                "leader",
                severity,
                "this machine's clock is far ahead of the protection service's, or that service no longer reports",
                _PROTECT,
                since_s=leader.age_s,
                plain_cause="this machine's clock is far ahead of Threefold's, or that service no longer reports",
            )
        else:
            yield _absent(replace(SERVER_SILENT, severity=severity), leader, commits, may_wait=may_wait)


def _without_beacon(*, has_quorum: bool) -> Finding:
    """Say that no DRaaS server has ever run, if enough stores answer to know that."""
    if has_quorum:
        return Finding(
            "leader",
            Severity.CRITICAL,
            "no protection service has protected this database yet",
            _PROTECT,
            origin=Origin.SERVICE,
            plain_cause="Threefold has not protected this database yet",
        )
    return Finding(
        "leader",
        Severity.UNKNOWN,
        "unknown whether a protection service runs: too few stores answer",
        origin=Origin.STORES,
        explained_by=WHAT_STOPS_THE_SERVICE,
        plain_cause="unknown whether Threefold runs: too few stores answer",
    )


def _end_of(leader: LeaderSeen) -> Finding:
    """Say how the DRaaS server has ended."""
    if not leader.ended:
        return SERVER_STOPPED
    return about_server(Severity.CRITICAL, leader.ended, _PROTECT, origin=Origin.SERVICE, traits=(Trait.ENDED,))


def _unknown_whether_it_runs(why: str, remedy: str) -> Finding:
    return Finding(
        "leader",
        Severity.UNKNOWN,
        f"unknown whether the protection service runs: {why}",
        remedy,
        explained_by=WHAT_STOPS_THE_SERVICE,
        plain_cause=f"unknown whether Threefold runs: {why}",
    )


def _absent(failure: Finding, leader: LeaderSeen, commits: Commits, *, may_wait: bool) -> Finding:
    """Add to the absence of the DRaaS server how long it has lasted, and whether commits wait for it."""
    failure = replace(failure, since_s=leader.age_s)
    if not (may_wait and _commits_need_leader(commits)):
        return failure
    return replace(
        failure,
        cause=f"{failure.cause}: saves wait until one runs",
        blocks_commits=True,
        plain_cause=f"{failure.plain.cause}: saves wait until it runs",
        plain_failure=failure.plain.cause,
    )


def _commits_need_leader(commits: Commits) -> bool:
    """Decide whether the primary was seen to hold commits until a DRaaS server confirms them."""
    return commits.problems is not None and all(effect_of(each) in _HELD_BACK for each in commits.problems)


def _of_state(
    leader: LeaderSeen, stores: tuple[StoreSeen, ...], commits: Commits, *, may_wait: bool
) -> Iterator[Finding]:
    """Yield the reason for a running leader that reports another state than streaming."""
    why = f" ({leader.reason})" if leader.reason else ""
    too_few = Finding(
        "stores",
        Severity.CRITICAL,
        f"too few stores answer{why}",
        _remedy_of_stores(stores),
        origin=Origin.STORES,
    )
    match leader.state:
        case "waiting-for-stores" if not (leader.line and leader.line.backlog):  # see full_line.py
            yield waiting_for(too_few) if may_wait else too_few
        case "spooling":
            yield replace(
                too_few,
                id="spool",
                cause=f"saves are confirmed on the protection service's own disk: {too_few.cause}",
                plain_cause=f"saves are confirmed on Threefold's own disk: {too_few.cause}",
            )
        case "waiting-for-primary" if not any(each.origin is Origin.DATABASE for each in commits.problems or ()):
            # The primary may be down, and then it has no commits to protect.
            severity = Severity.UNKNOWN if commits.problems is None else Severity.CRITICAL
            unconnected = about_server(severity, f"has no connection to the primary{why}", origin=Origin.DATABASE)
            yield replace(unconnected, plain_cause=f"Threefold has no connection to the primary{why}")
        case "between-epochs":
            between = Finding(
                "leader",
                Severity.WARNING if leader.begins_epoch else Severity.CRITICAL,
                "the protection service begins a new epoch",
                since_s=leader.age_s,
                explained_by=WHAT_STOPS_THE_SERVICE,
                plain_cause="Threefold reconnects to the stores",
            )
            yield waiting_for(between) if may_wait else between


def _of_stores(leader: LeaderSeen | None, stores: tuple[StoreSeen, ...], *, may_wait: bool) -> list[Finding]:
    """Return the reasons that concern the stores: each faulty store, or that fewer than two take writes."""
    if leader is None or not leader.lives:  # nothing is written then: only whether a store answers is known
        return [_of_store(each) for each in stores if not each.answers]

    faults = [_of_store(each) for each in stores if not each.well]
    counted = sum(each.counts for each in stores)
    if counted >= QUORUM:
        if not faults and len(stores) < STORES:
            text = "a store is being replaced: until then only two stores hold the log"
            return [Finding("store-replacement", Severity.WARNING, text)]
        return faults

    count = f"{counted} of {len(stores)} stores take writes, two are needed; "
    too_few = Finding(
        "stores",
        Severity.CRITICAL,
        count + "; ".join(each.cause for each in faults),
        _remedy_of_stores(stores),
        since_s=min((each.since_s or 0.0 for each in faults), default=None),
        origin=Origin.STORES,
        failed_stores=tuple(name for each in faults for name in each.failed_stores),
        plain_cause=count + "; ".join(each.plain_cause for each in faults),
    )
    # The leader may reach stores that this process cannot reach: their current state is unknown then.
    if sum(each.takes_writes and each.state in _VOTING for each in stores) >= QUORUM:
        return [replace(too_few, severity=Severity.UNKNOWN)]
    return [waiting_for(too_few) if may_wait else too_few]


def _of_store(store: StoreSeen) -> Finding:
    """Say what is wrong with a store: it does not answer, takes no writes, or has another state than voting."""
    if not store.answers:
        problem = plain_problem = "answers with an error" if store.refuses else "does not answer"
    elif not store.takes_writes:
        problem = plain_problem = "takes no writes"
    else:
        problem = f"is {store.state}"
        plain_problem = plain_state(store)

    why = f" ({store.reason})" if store.reason else ""
    plain_why = why if says_more(store.name, store.reason) else ""
    return Finding(
        f"store/{store.name}",
        Severity.WARNING,
        f"{store.name} {problem}{why}",
        remedy_of_store(store),
        since_s=store.wrote_s,
        explained_by=(Origin.STORES,),
        failed_stores=() if store.answers and store.takes_writes else (store.name,),
        traits=(Trait.BEHIND,) if store.counts else (),
        plain_cause=f"{store.name} {plain_problem}{plain_why}",
    )


def plain_state(store: StoreSeen) -> str:
    """Return the state of a store in a newcomer's words, which follow its name."""
    return _PLAIN_STATES.get(store.state, f"is {store.state}")


def remedy_of_store(store: StoreSeen) -> str:
    """Return the remedy that a store's adapter has given for its fault, or else the command that shows more."""
    if not store.remedy:
        return _STORE_STATUS
    return store.remedy if commands_of(store.remedy) else FreeText(store.remedy)


def _remedy_of_stores(stores: Iterable[StoreSeen]) -> str:
    """Say what solves the faults of all stores that do not count for commits."""
    return by_store({each.name: remedy_of_store(each) for each in stores if not each.counts}) or _STORE_STATUS


def by_store(remedies: Mapping[str, str]) -> str:
    """Join the remedies of several stores in one line, each one once. Returns "" if no adapter has given one."""
    names: dict[str, list[str]] = {}
    for store, remedy in remedies.items():
        names.setdefault(remedy, []).append(store)
    if names.keys() <= {_STORE_STATUS}:
        return ""
    return Remedy.joined("; ", (Remedy(f"{', '.join(stores)}: ", remedy) for remedy, stores in names.items()))


def says_more(store: str, reason: str) -> bool:
    """Decide whether the error of a store tells more than that the store does not answer."""
    return reason not in {"", "cannot be reached", f"{store} cannot be reached"}

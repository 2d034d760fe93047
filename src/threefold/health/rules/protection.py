"""Decides whether the database is protected now, from what was observed. Pure.

Protected means that each commit that the primary confirms is on two of three stores. This needs a primary that waits
for the DRaaS server, a DRaaS server that runs and streams, and two stores that accept writes. What was not observed is
unknown, and is shown with the time of the last observation; it never counts as good.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from threefold.kernel.output.finding import Finding, Phrase, Severity
from threefold.protect.primary.agent_links import AgentLink
from threefold.protect.primary.cluster_manager import Manager
from threefold.protect.primary.commit_wait import WAIT, Effect, effect_of
from threefold.protect.reports.line_report import LineReport
from threefold.protect.reports.store_writes import STALE_S
from threefold.storage.quorum.constants import QUORUM, STORES

# A leader whose last report is older than this is silent. It reports every two seconds.
LEADER_SILENT_S: Final = 10.0
_DAY_S: Final = 86400.0
_EPOCH_BEGINS_S: Final = 5.0
_UNTIL_ONE_RUNS: Final = ": commits wait until one runs"
START_HINT: Final = "if this lasts, see its log and `threefold store status`"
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
    - ``wanted_names``, ``guard`` and ``waiting_s`` are as in `PrimaryState`. They are "", None and 0 if unknown.
    """

    problems: tuple[Finding, ...] | None
    error: str = ""
    since_s: float | None = None
    agents: tuple[AgentLink, ...] | None = None
    wanted_names: str = ""
    manager: Manager | None = None
    guard: str | None = None
    waiting_s: float = 0.0


@dataclass(frozen=True, slots=True)
class LeaderSeen:
    """What an observer knows of the DRaaS server from its last report.

    It reported ``state`` and ``reason`` ``age_s`` seconds ago; that is None if the clocks differ too much. ``ended``
    says how its process on this machine ended or stopped, and is empty unless that is known. ``unasked`` means that it
    was idle, its next report is not due, and this process could not wake it.
    """

    state: str
    reason: str
    age_s: float | None
    ended: str = ""
    unasked: bool = False
    line: LineReport | None = None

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
    spared it and tried no write.
    """

    name: str
    state: str
    answers: bool
    wrote_s: float | None
    reason: str = ""
    skipped_s: float = 0.0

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
    last three fields. ``nobody_can_save`` means that no commit returns, and ``goes_on`` that the guard confirms
    commits. ``way_out`` says how work can go on without protection, if commits wait for Threefold.
    """

    protection: Protection
    protected: bool
    reasons: tuple[Finding, ...]
    nobody_can_save: bool = False
    goes_on: bool = False
    way_out: str = ""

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
    begins = leader is not None and leader.begins_epoch
    found = [*_of_commits(commits, begins=begins), *_of_leader(leader, stores, commits), *_of_stores(leader, stores)]
    if is_starting and (leader is None or not leader.lives):
        found = list(_while_starting(found, commits))
    if _may_spool(leader, has_spool=has_spool):
        found = [_without_wait(each) if each.id in {"stores", "leader"} else each for each in found]
    if fence := _of_fence(leader):  # the hint to start a DRaaS server would mislead
        found = [fence, *(each for each in found if each.remedy != "threefold protect" and fence.text not in each.text)]
    if snapshot_pending:
        text = "changes since the new part of the log began cannot be recovered yet: its snapshot is not complete"
        found.append(Finding("snapshot-pending", Severity.CRITICAL, text, "threefold snapshot"))
    if upgrade:
        found.append(
            Finding("upgrade", Severity.WARNING, f"{upgrade}: automatic fail-over is paused", "threefold upgrade check")
        )
    if snapshots == 0:
        text = "no snapshot yet: nothing can be recovered without one"
        found.append(Finding("snapshot", Severity.WARNING, text, "threefold snapshot"))
    reasons = tuple(sorted(found, key=lambda reason: (-reason.severity.rank, reason.since_s is None)))
    protection = state_of(reasons)
    bounded = any(effect_of(each) is Effect.BOUNDED for each in commits.problems or ())
    between = leader is not None and leader.state == "between-epochs"
    measured = protection in {Protection.PROTECTED, Protection.DEGRADED} and not bounded and not between
    return Assessment(protection, measured, reasons)


TAKES_NO_REPORTS: Final = "it takes no commits, and no reports of the DRaaS server"  # of a full store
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


def _without_wait(reason: Finding) -> Finding:
    """Remove from a reason the conclusion that commits wait."""
    return replace(reason, cause=reason.cause.removeprefix(WAIT).removesuffix(_UNTIL_ONE_RUNS))


def _while_starting(reasons: Iterable[Finding], commits: Commits) -> Iterator[Finding]:
    """Name the start of a DRaaS server in place of its predecessor's end, and propose no further start."""
    wait = WAIT if any(effect_of(each) is Effect.BLOCKED for each in commits.problems or ()) else ""
    for each in reasons:
        if each.id == "leader":
            yield replace(each, cause=f"{wait}{Phrase.STARTING}, and does not lead yet", remedy=START_HINT)
        else:
            yield replace(each, remedy=START_HINT) if each.remedy == "threefold protect" else each


def _of_fence(leader: LeaderSeen | None) -> Finding | None:
    """Return the reason that a DRaaS server reports while a catch-up keeps it from leading, or None.

    Its beacon states the cause and the way out (protect/leader/heir_admission.py).
    """
    if leader is None or not leader.lives or leader.state != "waiting-for-primary":
        return None
    text, _, hint = leader.reason.partition("; ")
    return Finding("leader", Severity.CRITICAL, text, hint) if text.startswith("commits wait: ") else None


def _of_commits(commits: Commits, *, begins: bool) -> Iterator[Finding]:
    """Yield a reason for each problem that the primary reports, or one reason if it cannot be queried.

    ``begins`` means that the leader is between two epochs. It is not connected to the primary then, but will be soon,
    so blocked commits only degrade the state.
    """
    if commits.problems is None:
        text = f"{Phrase.CANNOT_QUERY}, so it is unknown whether commits wait for the stores: {commits.error}"
        hint = "is PostgreSQL running, and reachable from here? `threefold check` also tests the login"
        yield Finding("primary", Severity.UNKNOWN, text, hint, since_s=commits.since_s)
    for problem in commits.problems or ():
        passes = begins and effect_of(problem) is Effect.BLOCKED
        severity = Severity.WARNING if passes else problem.severity
        yield replace(problem, severity=severity, since_s=commits.since_s)


def _of_leader(leader: LeaderSeen | None, stores: tuple[StoreSeen, ...], commits: Commits) -> Iterator[Finding]:
    """Yield the reason against the DRaaS server, if any: it never ran, has ended, is silent, or does not stream."""
    has_quorum = sum(each.answers for each in stores) >= QUORUM
    if leader is None:
        if has_quorum:
            yield Finding(
                "leader", Severity.CRITICAL, f"{Phrase.NO_SERVER} has protected this database yet", "threefold protect"
            )
        else:
            yield Finding("leader", Severity.UNKNOWN, f"{Phrase.UNKNOWN} a DRaaS server runs: {Phrase.TOO_FEW_STORES}")
        return
    waiting = _UNTIL_ONE_RUNS if _commits_need_leader(commits) else ""
    if leader.ended:
        text = f"{Phrase.SERVER} {leader.ended}{waiting}"
        yield Finding("leader", Severity.CRITICAL, text, "threefold protect", since_s=leader.age_s)
        return
    if leader.state == "stopped":
        text = f"{Phrase.STOPPED}{waiting}"
        yield Finding("leader", Severity.CRITICAL, text, "threefold protect", since_s=leader.age_s)
    elif leader.age_s is None:
        text = f"{Phrase.UNKNOWN} the DRaaS server runs: its clock differs from the clock here"
        yield Finding("leader", Severity.UNKNOWN, text, "synchronise the clocks of both machines (NTP)")
    elif leader.unasked and leader.age_s > LEADER_SILENT_S:
        text = f"{Phrase.UNKNOWN} the DRaaS server runs: it was idle, and is asked through the primary"
        yield Finding("leader", Severity.UNKNOWN, text, "threefold check", since_s=leader.age_s)
    elif leader.age_s > LEADER_SILENT_S:
        text = f"{Phrase.SILENT}{waiting}"
        if leader.age_s > _DAY_S and commits.problems == ():  # the primary does not confirm so long an absence
            text = "this machine's clock is far ahead of the DRaaS server's, or that server no longer reports"
        severity = Severity.CRITICAL if has_quorum else Severity.UNKNOWN
        yield Finding("leader", severity, text, "threefold protect", since_s=leader.age_s)
    else:
        yield from _of_state(leader, Severity.UNKNOWN if commits.problems is None else Severity.CRITICAL)


def _commits_need_leader(commits: Commits) -> bool:
    """Decide whether the primary was seen to hold commits until a DRaaS server confirms them."""
    return commits.problems is not None and all(effect_of(each) in _HELD_BACK for each in commits.problems)


def _of_state(leader: LeaderSeen, unconnected: Severity) -> Iterator[Finding]:
    """Yield the reason for a running leader that reports another state than streaming.

    ``unconnected`` is the rating for a leader without a connection to the primary.
    """
    why = f" ({leader.reason})" if leader.reason else ""
    match leader.state:
        case "waiting-for-stores" if not (leader.line and leader.line.backlog):  # see full_line.py
            yield Finding(
                "stores", Severity.CRITICAL, f"commits wait: {Phrase.TOO_FEW_STORES}{why}", "threefold store status"
            )
        case "spooling":
            text = f"commits are confirmed on the DRaaS server's own disk: {Phrase.TOO_FEW_STORES}{why}"
            yield Finding("spool", Severity.CRITICAL, text, "threefold store status")
        case "waiting-for-primary":
            yield Finding("leader", unconnected, f"the DRaaS server has {Phrase.NO_CONNECTION}{why}")
        case "between-epochs":
            severity = Severity.WARNING if leader.begins_epoch else Severity.CRITICAL
            yield Finding(
                "leader", severity, f"commits wait: the DRaaS server begins a {Phrase.NEW_EPOCH}", since_s=leader.age_s
            )


def _of_stores(leader: LeaderSeen | None, stores: tuple[StoreSeen, ...]) -> Iterator[Finding]:
    """Yield the reasons that concern the stores: each faulty store, or that fewer than two take writes."""
    if leader is None or not leader.lives:  # nothing is written then: only whether a store answers is known
        for each in stores:
            if not each.answers:
                yield Finding(
                    f"store/{each.name}",
                    Severity.WARNING,
                    _describe_store_problem(each),
                    "threefold store status",
                    since_s=each.wrote_s,
                )
        return
    amiss = [each for each in stores if not each.well]
    counted = sum(each.counts for each in stores)
    if counted >= QUORUM:
        for each in amiss:
            yield Finding(
                f"store/{each.name}",
                Severity.WARNING,
                _describe_store_problem(each),
                "threefold store status",
                since_s=_since(each),
            )
        if not amiss and len(stores) < STORES:
            yield Finding(
                "store-replacement",
                Severity.WARNING,
                "a store is being replaced: until then only two stores hold the log",
            )
        return
    # The leader may reach stores that this process cannot reach: their current state is unknown then.
    reached = sum(each.takes_writes and each.state in _VOTING for each in stores)
    severity = Severity.UNKNOWN if reached >= QUORUM else Severity.CRITICAL
    lead = "" if severity is Severity.UNKNOWN else "commits wait: "
    text = f"{lead}{counted} of {len(stores)} {Phrase.TAKE_WRITES}, two are needed; {_list(amiss)}"
    yield Finding(
        "stores",
        severity,
        text,
        "threefold store status",
        since_s=min((_since(each) or 0.0 for each in amiss), default=None),
    )


def _list(stores: Iterable[StoreSeen]) -> str:
    """Describe the problems of several stores in one line."""
    return "; ".join(_describe_store_problem(each) for each in stores)


def _describe_store_problem(store: StoreSeen) -> str:
    """Put into words what is wrong with a store: it does not answer, takes no writes, or has another state."""
    why = f" ({store.reason})" if store.reason else ""
    if not store.answers:
        return f"{store.name} does not answer{why}"
    if not store.takes_writes:
        return f"{store.name} takes no writes{why}"
    return f"{store.name} is {store.state}{why}"


def _since(store: StoreSeen) -> float | None:
    """Return for how long a faulty store has accepted no write, or None if the store is well or that is unknown."""
    return None if store.well else store.wrote_s

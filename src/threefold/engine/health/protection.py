"""Decides whether the database is protected now, from what was observed. Pure.

Protected means that each commit that the primary confirms is on two of three stores. This needs a primary that waits
for the DRaaS server, a DRaaS server that runs and streams, and two stores that accept writes. What was not observed is
unknown, and is shown with the time of the last observation; it never counts as good.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from threefold.engine.health.agent_links import AgentLink
from threefold.engine.health.commit_wait import CommitWaitProblem, Effect
from threefold.engine.health.manager import Manager
from threefold.engine.health.store_writes import STALE_S
from threefold.storage.quorum.constants import QUORUM, STORES

# A leader whose last report is older than this is silent. It reports every two seconds.
LEADER_SILENT_S: Final = 10.0
_EPOCH_BEGINS_S: Final = 5.0
_VOTING: Final = frozenset({"voting", "behind"})


class Protection(StrEnum):
    PROTECTED = "protected"
    DEGRADED = "degraded"  # one more failure would end the protection, or the settings limit it (async)
    UNPROTECTED = "unprotected"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Reason:
    """Why the database is not fully protected. ``since_s``: for how long, if known."""

    protection: Protection
    text: str
    hint: str = ""
    since_s: float | None = None


@dataclass(frozen=True, slots=True)
class Commits:
    """What the primary reports. ``problems`` is None if it did not answer; ``error`` says why.

    ``since_s``: how long the problems have been the same, or how long the primary has not answered.
    ``agents``: the connected files agents; None: unknown. ``wanted_names``: see `PrimaryState`; empty: unknown.
    ``manager``: the tool that owns the primary's settings, if the primary has answered this process.
    ``guard``, ``waiting_s``: see `PrimaryState`; None and 0: unknown.
    """

    problems: tuple[CommitWaitProblem, ...] | None
    error: str = ""
    since_s: float | None = None
    agents: tuple[AgentLink, ...] | None = None
    wanted_names: str = ""
    manager: Manager | None = None
    guard: str | None = None
    waiting_s: float = 0.0


@dataclass(frozen=True, slots=True)
class LeaderSeen:
    """The DRaaS server. It reported ``state`` and ``reason`` ``age_s`` ago; None if the clocks differ too much.

    ``ended``: how its process on this machine ended or stopped; empty if it is not known to have done so.
    ``unasked``: it was idle, its next report is not due, and this process could not wake it.
    """

    state: str
    reason: str
    age_s: float | None
    ended: str = ""
    unasked: bool = False

    @property
    def lives(self) -> bool:
        return not self.ended and self.state != "stopped" and (self.age_s or 0.0) <= LEADER_SILENT_S

    @property
    def begins_epoch(self) -> bool:
        """Whether a new epoch is about to begin. Commits wait during that time, which is short."""
        return self.lives and self.state == "between-epochs" and (self.age_s or 0.0) <= _EPOCH_BEGINS_S


@dataclass(frozen=True, slots=True)
class StoreSeen:
    """One store. ``state``: as the leader reported it. ``answers``: it has just answered this process.

    ``wrote_s``: seconds since it accepted a write; None: unknown.
    """

    name: str
    state: str
    answers: bool
    wrote_s: float | None
    reason: str = ""

    @property
    def takes_writes(self) -> bool:
        return self.wrote_s is not None and self.wrote_s <= STALE_S

    @property
    def counts(self) -> bool:
        """Whether the store counts as one of the two that a commit needs."""
        return self.answers and self.takes_writes and self.state in _VOTING

    @property
    def well(self) -> bool:
        return self.counts and self.state == "voting"


@dataclass(frozen=True, slots=True)
class Assessment:
    """``protected`` is true only if it was measured. ``reasons``: the most severe first.

    judgement.py sets the rest. ``nobody_can_save``: no commit returns. ``goes_on``: the guard confirms commits.
    ``way_out``: how work can go on without protection, if commits wait for Threefold.
    """

    protection: Protection
    protected: bool
    reasons: tuple[Reason, ...]
    nobody_can_save: bool = False
    goes_on: bool = False
    way_out: str = ""

    @property
    def holds(self) -> bool:
        """Whether the system is as protected as its settings allow, although it may have a fault."""
        return self.protection in {Protection.PROTECTED, Protection.DEGRADED}


def assess(
    commits: Commits,
    leader: LeaderSeen | None,
    stores: tuple[StoreSeen, ...],
    *,
    snapshots: int | None = None,
    snapshot_pending: bool = False,
    upgrade: str = "",
) -> Assessment:
    """``leader`` is None if no store has a beacon. ``snapshots``: their number; None: unknown.

    ``snapshot_pending``: the newest part of the log has no snapshot yet (beacon.py).
    ``upgrade``: says that an upgrade of PostgreSQL is in progress.
    """
    begins = leader is not None and leader.begins_epoch
    found = [*_of_commits(commits, begins=begins), *_of_leader(leader, stores, commits), *_of_stores(leader, stores)]
    if fence := _of_fence(leader):  # the hint to start a DRaaS server would mislead
        found = [fence, *(each for each in found if each.hint != "threefold protect" and fence.text not in each.text)]
    if snapshot_pending:
        text = "changes since the new part of the log began cannot be recovered yet: its snapshot is not complete"
        found.append(Reason(Protection.UNPROTECTED, text, "threefold snapshot"))
    if upgrade:
        found.append(
            Reason(Protection.DEGRADED, f"{upgrade}: automatic fail-over is paused", "threefold upgrade check")
        )
    if snapshots == 0:
        text = "no snapshot yet: nothing can be recovered without one"
        found.append(Reason(Protection.DEGRADED, text, "threefold snapshot"))
    reasons = tuple(sorted(found, key=lambda reason: (GRAVEST.index(reason.protection), reason.since_s is None)))
    protection = reasons[0].protection if reasons else Protection.PROTECTED
    bounded = any(each.effect is Effect.BOUNDED for each in commits.problems or ())
    between = leader is not None and leader.state == "between-epochs"
    measured = protection in {Protection.PROTECTED, Protection.DEGRADED} and not bounded and not between
    return Assessment(protection, measured, reasons)


GRAVEST: Final = (Protection.UNPROTECTED, Protection.UNKNOWN, Protection.DEGRADED, Protection.PROTECTED)
_HELD_BACK: Final = frozenset({Effect.BLOCKED, Effect.BOUNDED})
_OF_EFFECT: Final = {
    Effect.UNCONFIRMED: Protection.UNPROTECTED,
    Effect.BLOCKED: Protection.UNPROTECTED,
    Effect.BOUNDED: Protection.DEGRADED,
    Effect.UNKNOWN: Protection.UNKNOWN,
}


def _of_fence(leader: LeaderSeen | None) -> Reason | None:
    """A DRaaS server that a catch-up keeps from leading states the cause and the way out (protect/admission.py)."""
    if leader is None or not leader.lives or leader.state != "waiting-for-primary":
        return None
    text, _, hint = leader.reason.partition("; ")
    return Reason(Protection.UNPROTECTED, text, hint) if text.startswith("commits wait: ") else None


def _of_commits(commits: Commits, *, begins: bool) -> Iterator[Reason]:
    """``begins``: the leader is between two epochs. It is not connected to the primary then, but will be soon."""
    if commits.problems is None:
        text = f"the primary does not answer, and may not wait for the stores: {commits.error}"
        hint = "is PostgreSQL running, and reachable from here? `threefold check` also tests the login"
        yield Reason(Protection.UNKNOWN, text, hint, commits.since_s)
    for problem in commits.problems or ():
        passes = begins and problem.effect is Effect.BLOCKED
        protection = Protection.DEGRADED if passes else _OF_EFFECT[problem.effect]
        yield Reason(protection, problem.text, problem.hint, commits.since_s)


def _of_leader(leader: LeaderSeen | None, stores: tuple[StoreSeen, ...], commits: Commits) -> Iterator[Reason]:
    has_quorum = sum(each.answers for each in stores) >= QUORUM
    if leader is None:
        if has_quorum:
            yield Reason(Protection.UNPROTECTED, "no DRaaS server has protected this database yet", "threefold protect")
        else:
            yield Reason(Protection.UNKNOWN, "unknown whether a DRaaS server runs: too few stores answer")
        return
    waiting = ": commits wait until one runs" if _commits_need_leader(commits) else ""
    if leader.ended:
        text = f"the DRaaS server {leader.ended}{waiting}"
        yield Reason(Protection.UNPROTECTED, text, "threefold protect", leader.age_s)
        return
    if leader.state == "stopped":
        text = f"the DRaaS server was stopped{waiting}"
        yield Reason(Protection.UNPROTECTED, text, "threefold protect", leader.age_s)
    elif leader.age_s is None:
        text = "unknown whether the DRaaS server runs: its clock differs from the clock here"
        yield Reason(Protection.UNKNOWN, text, "synchronise the clocks of both machines (NTP)")
    elif leader.unasked and leader.age_s > LEADER_SILENT_S:
        text = "unknown whether the DRaaS server runs: it was idle, and is asked through the primary"
        yield Reason(Protection.UNKNOWN, text, "threefold check", leader.age_s)
    elif leader.age_s > LEADER_SILENT_S:
        text = f"the DRaaS server does not report{waiting}"
        protection = Protection.UNPROTECTED if has_quorum else Protection.UNKNOWN
        yield Reason(protection, text, "threefold protect", leader.age_s)
    else:
        yield from _of_state(leader, Protection.UNKNOWN if commits.problems is None else Protection.UNPROTECTED)


def _commits_need_leader(commits: Commits) -> bool:
    """Whether the primary was seen to hold commits until a DRaaS server confirms them."""
    return commits.problems is not None and all(each.effect in _HELD_BACK for each in commits.problems)


def _of_state(leader: LeaderSeen, unconnected: Protection) -> Iterator[Reason]:
    """``unconnected``: how to rate a leader without a connection to the primary."""
    why = f" ({leader.reason})" if leader.reason else ""
    match leader.state:
        case "waiting-for-stores":
            yield Reason(Protection.UNPROTECTED, f"commits wait: too few stores answer{why}", "threefold store status")
        case "spooling":
            text = f"commits are confirmed on the DRaaS server's own disk: too few stores answer{why}"
            yield Reason(Protection.UNPROTECTED, text, "threefold store status")
        case "waiting-for-primary":
            yield Reason(unconnected, f"the DRaaS server has no connection to the primary{why}")
        case "between-epochs":
            protection = Protection.DEGRADED if leader.begins_epoch else Protection.UNPROTECTED
            yield Reason(protection, "commits wait: the DRaaS server begins a new epoch", since_s=leader.age_s)


def _of_stores(leader: LeaderSeen | None, stores: tuple[StoreSeen, ...]) -> Iterator[Reason]:
    if leader is None or not leader.lives:  # nothing is written then: only whether a store answers is known
        for each in stores:
            if not each.answers:
                yield Reason(Protection.DEGRADED, _describe_store_problem(each), "threefold store status", each.wrote_s)
        return
    amiss = [each for each in stores if not each.well]
    counted = sum(each.counts for each in stores)
    if counted >= QUORUM:
        for each in amiss:
            yield Reason(Protection.DEGRADED, _describe_store_problem(each), "threefold store status", _since(each))
        if not amiss and len(stores) < STORES:
            yield Reason(Protection.DEGRADED, "a store is being replaced: until then only two stores hold the log")
        return
    # The leader may reach stores that this process cannot reach: their current state is unknown then.
    reached = sum(each.takes_writes and each.state in _VOTING for each in stores)
    protection = Protection.UNKNOWN if reached >= QUORUM else Protection.UNPROTECTED
    lead = "" if protection is Protection.UNKNOWN else "commits wait: "
    text = f"{lead}{counted} of {len(stores)} stores take writes, two are needed; {_list(amiss)}"
    yield Reason(protection, text, "threefold store status", min((_since(each) or 0.0 for each in amiss), default=None))


def _list(stores: Iterable[StoreSeen]) -> str:
    return "; ".join(_describe_store_problem(each) for each in stores)


def _describe_store_problem(store: StoreSeen) -> str:
    why = f" ({store.reason})" if store.reason else ""
    if not store.answers:
        return f"{store.name} does not answer{why}"
    if not store.takes_writes:
        return f"{store.name} takes no writes{why}"
    return f"{store.name} is {store.state}{why}"


def _since(store: StoreSeen) -> float | None:
    return None if store.well else store.wrote_s

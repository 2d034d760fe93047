"""The overview's picture: the parts of a system, and whether data flows between them."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from threefold.features.console.console_words import store_words
from threefold.features.console.next_action import receives_changes
from threefold.features.failover import failover_health
from threefold.features.managed_database.source_health import copy_in, copy_state
from threefold.health.rules.protection import GRAVEST, Protection, state_of
from threefold.health.status.status_lines import Tone
from threefold.health.status.status_words import TONES, store_state
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.output.words import duration, plural, size
from threefold.protect.primary.commit_wait import Effect, effect_of
from threefold.protect.sites.agent_beacon import SILENCE_S
from threefold.storage.quorum.constants import QUORUM

_OF_EFFECT: Final = {
    Effect.UNCONFIRMED: (Tone.BAD, "saves without protection"),
    Effect.BLOCKED: (Tone.WARNING, "saves wait"),
    Effect.BOUNDED: (Tone.WARNING, "saves before the stores"),
    Effect.UNKNOWN: (Tone.UNKNOWN, "unknown"),
}
_OF_LEADER: Final = {
    "streaming": (Tone.GOOD, "copies each change"),
    "waiting-for-stores": (Tone.WARNING, "waits for the stores"),
    "spooling": (Tone.BAD, "copies only to its own disk"),
    "waiting-for-primary": (Tone.WARNING, "waits for the database"),
    "between-epochs": (Tone.WARNING, "reconnects"),
}


class FlowState(StrEnum):
    """The values are also CSS classes."""

    FLOWS = "flows"
    STOPS = "stops"  # the fault is here
    IDLE = "idle"  # nothing arrives, or it is unknown


@dataclass(frozen=True, slots=True)
class Node:
    """A box in the overview's diagram of the data flow. ``inflow`` is the flow from the node before it."""

    icon: str
    title: str
    tone: Tone
    state: str
    detail: str = ""
    inflow: FlowState = FlowState.IDLE


@dataclass(frozen=True, slots=True)
class FlowLane:
    """The way of the database, or of the files. ``to_stores``: from the last node to each store."""

    nodes: tuple[Node, ...]
    to_stores: tuple[FlowState, ...]

    @property
    def outflow(self) -> FlowState:
        return _best(self.to_stores)


@dataclass(frozen=True, slots=True)
class Picture:
    """The overview's diagram of how data flows from the active site through the stores to the standby.

    ``site`` is the active site, and empty if it is unknown.
    """

    site: str
    lanes: tuple[FlowLane, ...]
    stores: tuple[Node, ...]
    to_standby: tuple[FlowState, ...]  # from each store
    other_site: str
    standby: Node

    @property
    def to_stores(self) -> tuple[FlowState, ...]:
        """Of all lanes together."""
        return tuple(map(_best, zip(*(lane.to_stores for lane in self.lanes), strict=True)))


def picture_of(status: ProtectionStatus, site_names: tuple[str, ...]) -> Picture:
    """Build the diagram of the data flow. ``site_names`` are those of the settings, the primary's first."""
    site = status.sites.active.site if status.sites.active else ""
    other = next((name for name in site_names if name != site), "") if site else ""
    stores, standby = _stores(status), _standby(status, other)
    lanes = tuple(filter(None, (_database_lane(status, stores), _files_lane(status, stores))))
    to_standby = tuple(
        standby.inflow if each.counts and lanes[0].outflow is FlowState.FLOWS else FlowState.IDLE
        for each in status.stores
    )
    return Picture(site, lanes, stores, to_standby, other, standby)


def _best(flows: tuple[FlowState, ...]) -> FlowState:
    return next(each for each in FlowState if each in flows)


def _database_lane(status: ProtectionStatus, stores: tuple[Node, ...]) -> FlowLane:
    leader = _leader(status)
    if leader.tone in {Tone.GOOD, Tone.WARNING} or leader.inflow is FlowState.FLOWS:
        to_stores = tuple(_into(each, sends=leader.inflow is FlowState.FLOWS) for each in stores)
    else:
        to_stores = (FlowState.IDLE,) * len(stores)
    if (source := copy_in(status)) is None or source.promoted:
        return FlowLane((_primary(status, "Database", FlowState.IDLE), leader), to_stores)
    tone = TONES[state_of(source.faults)] if source.faults else Tone.GOOD
    flow = {Tone.BAD: FlowState.STOPS, Tone.UNKNOWN: FlowState.IDLE}.get(tone, FlowState.FLOWS)
    lag = "" if source.rpo_s is None else f"lag {duration(source.rpo_s)}"
    state = "followed" if tone is Tone.GOOD else copy_state(source)
    return FlowLane((Node("cloud", "Source", tone, state, lag), _primary(status, "Copy", flow), leader), to_stores)


def _into(store: Node, *, sends: bool) -> FlowState:
    return FlowState.STOPS if store.tone is Tone.BAD else FlowState.FLOWS if sends else FlowState.IDLE


def _primary(status: ProtectionStatus, title: str, inflow: FlowState) -> Node:
    problems = status.commits.problems if status.commits else None
    effects = {effect_of(each) for each in problems or ()}
    healthy = (Tone.UNKNOWN, "no answer") if problems is None else (Tone.GOOD, "answers")
    tone, state = next((words for effect, words in _OF_EFFECT.items() if effect in effects), healthy)
    if status.assessment.nobody_can_save:
        tone, state = _OF_EFFECT[Effect.BLOCKED]
    return Node("database", title, tone, state, f"{status.manager or 'PostgreSQL'}, the primary", inflow)


def _leader(status: ProtectionStatus) -> Node:
    seen, title = status.leader_seen, "Protection service"
    host = f"on {status.leader.host}" if status.leader else ""
    if status.is_starting and not (seen and seen.lives):
        return Node("server", title, Tone.BAD, "starting", "", FlowState.STOPS)
    if seen is not None and (seen.ended or seen.state == "stopped"):
        return Node("server", title, Tone.BAD, "not running", host, FlowState.STOPS)
    if seen is None or not seen.lives:
        if (seen and seen.unasked) or sum(each.answers for each in status.stores) < QUORUM:
            return Node("server", title, Tone.UNKNOWN, "unknown", host)
        return Node("server", title, Tone.BAD, "does not report" if seen else "never started", host, FlowState.STOPS)
    tone, state = _OF_LEADER.get(seen.state, (Tone.UNKNOWN, seen.state))
    if status.leader and status.leader.waits_for_line:
        state = "waits for the line"
    if seen.age_s is None:
        return Node("server", title, Tone.UNKNOWN, "unknown", host)
    if not receives_changes(status):
        return Node("server", title, tone, state, host, FlowState.STOPS)
    primary_answers = status.commits is not None and status.commits.problems is not None
    return Node("server", title, tone, state, host, FlowState.FLOWS if primary_answers else FlowState.IDLE)


def _stores(status: ProtectionStatus) -> tuple[Node, ...]:
    lines = {line.name: line for line in status.leader.stores} if status.leader else {}
    lives, nodes = status.leader_seen is not None and status.leader_seen.lives, []
    for seen in status.stores:
        line = lines.get(seen.name)
        state = store_state(line, seen, status.leader, lives=lives)
        well = state.tone is Tone.GOOD
        detail = milliseconds(line.p50_ms / 1000) if well and line and line.p50_ms else ""
        tone = Tone.UNKNOWN if seen.answers and not lives else state.tone  # the fault is not this store's
        nodes.append(Node("store", seen.name, tone, store_words(state), detail))
    return tuple(nodes)


def _files_lane(status: ProtectionStatus, stores: tuple[Node, ...]) -> FlowLane | None:
    idle = (FlowState.IDLE,) * len(stores)
    if not status.files:
        names = " and ".join(dict.fromkeys(each.preset.name for each in status.applications))
        agent = Node("server", "Files agent", Tone.UNKNOWN, "not set up", inflow=FlowState.STOPS)
        return (
            FlowLane((Node("files", "Files", Tone.WARNING, "not stored", f"of {names}"), agent), idle)
            if names
            else None
        )
    worst = min(status.files, key=lambda each: GRAVEST.index(each.protection))
    known, tone = [each.status for each in status.files if each.status], TONES[worst.protection]
    amount = f"{plural(sum(each.files for each in known), 'file')}, {size(sum(each.bytes for each in known))}"
    state = {Tone.GOOD: "stored", Tone.WARNING: "stored late", Tone.BAD: "not stored"}.get(tone, "unknown")
    files = Node(
        "files", "Files", tone, state, amount if known else ", ".join(each.wanted.name for each in status.files)
    )
    runs = {each.runs for each in status.files}
    if False in runs:
        return FlowLane((files, Node("server", "Files agent", Tone.BAD, "not connected", inflow=FlowState.STOPS)), idle)
    if worst.protection is Protection.UNKNOWN:
        return FlowLane((files, Node("server", "Files agent", Tone.UNKNOWN, "unknown")), idle)
    fails, host = tone is Tone.BAD, worst.host and f"on {worst.host}"
    agent = Node(
        "server",
        "Files agent",
        *((Tone.BAD, "fails") if fails else (Tone.GOOD, "copies each file")),
        host,
        FlowState.FLOWS,
    )
    return FlowLane((files, agent), tuple(FlowState.STOPS if fails else _into(each, sends=True) for each in stores))


def _standby(status: ProtectionStatus, site: str) -> Node:
    sites = status.sites
    if sites.active is None:
        return Node("database", "Standby", Tone.UNKNOWN, "unknown")
    if (agent := sites.agents.get(site)) is None:
        return Node("database", "No standby", Tone.UNKNOWN, "", "A recovery starts from the stores.")
    role = failover_health.role_line(agent, sites.ages[site])
    if sites.ages[site] >= SILENCE_S or agent.role != "standby":
        return Node("database", "Standby", role.tone, str(role))
    if not agent.copy_ready:
        return Node("database", "Standby", Tone.WARNING, "not ready", inflow=FlowState.STOPS)
    source = "follows the database" if agent.position.get("streaming") else "follows the stores"
    return Node("database", "Standby", Tone.GOOD, "ready", source, FlowState.FLOWS)


def milliseconds(seconds: float) -> str:
    """Format a time like `duration`, but show times below a second in milliseconds."""
    if seconds == 0 or seconds >= 0.9995:
        return duration(seconds)
    return f"{1000 * seconds:.{1 if seconds < 0.00995 else 0}f} ms"

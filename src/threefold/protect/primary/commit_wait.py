"""Decides whether the primary's commits wait for the stores, from what the primary reports. Pure.

`primary_watch.py` queries the primary; `health/rules/protection.py` combines the result with the leader and the stores.
No query can see a `SET synchronous_commit` within another session; this is a documented limit.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from enum import StrEnum
from typing import Any, Final

from threefold.kernel.output.finding import ANY_ORIGIN, WHAT_STOPS_AN_AGENT, Finding, Origin, Severity, Trait
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.sql_text import identifier
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.primary.agent_links import AgentLink, WalSender, agent_command, agent_links
from threefold.protect.primary.cluster_manager import Manager
from threefold.protect.primary.commit_rules import (
    FILES_STANDBY,
    Confirmed,
    all_required,
    canonical,
    confirmed,
    listed_standbys,
    our_ack_is_required,
    our_standbys,
    parse_standby_names,
)
from threefold.protect.primary.manager_advice import NAMES, hint, replaced_standbys, standby_names
from threefold.protect.primary.primary_facts import Override

_SYNC: Final = 'where no save may be lost: durability = "sync" in [system]'
WAIT: Final = "saves wait: "
_STALLED_S: Final = 10.0  # an agent with this lag counts as stalled


class Effect(StrEnum):
    """What a problem does to commits, the most severe first."""

    UNCONFIRMED = "unconfirmed"  # they return without the stores
    BLOCKED = "blocked"  # they do not return
    BOUNDED = "bounded"  # they return up to max_lag before the stores have them: durability async
    UNKNOWN = "unknown"  # the primary does not answer this


_SEVERITIES: Final = {
    Effect.UNCONFIRMED: Severity.CRITICAL,
    Effect.BLOCKED: Severity.CRITICAL,
    Effect.BOUNDED: Severity.WARNING,
    Effect.UNKNOWN: Severity.UNKNOWN,
}


def commit_finding(effect: Effect, cause: str, remedy: str = "", **facts: Any) -> Finding:
    """Report one reason why commits return without the stores, or do not return at all.

    The id names only the effect, so that it is the same for a finding that was read from a beacon. ``facts`` are
    further fields of the finding.
    """
    return Finding(f"commit-wait/{effect}", _SEVERITIES[effect], cause, remedy, **facts)


def waiting_for(failure: Finding) -> Finding:
    """Say that the commits of all users wait because of this failure."""
    return replace(failure.within(WAIT), blocks_commits=True)


GOES_ON: Final = commit_finding(
    Effect.UNCONFIRMED,
    "work goes on unprotected: the guard confirms saves, and a loss of the site would lose them",
    "the protection returns by itself when the cause ends",
    explained_by=ANY_ORIGIN,
    traits=(Trait.GOES_ON,),
    plain_cause="work goes on unprotected: saves do not wait for the stores, and a loss of the site would lose them",
    plain_failure="saves do not wait for the stores, and a loss of the site would lose them",
)


def effect_of(problem: Finding) -> Effect:
    """Return what a result of `commit_finding` does to commits."""
    return Effect(problem.id.partition("/")[2])


@dataclass(frozen=True, slots=True)
class CommitReport:
    """The part of the leader's beacon that says what the primary has answered about its commits.

    Times are seconds before the beacon, and None if the primary has never answered.
    """

    problems: tuple[Finding, ...] = ()
    _: KW_ONLY
    answered_s: float | None = None
    since_s: float | None = None  # how long ``problems`` have been the same
    clock_ahead_s: float = 0.0  # the primary's clock, compared with the leader's
    error: str = ""  # why the primary cannot be queried
    wal_end_at: str = ""  # at this time by the primary's clock, its WAL ended at ``wal_end``, which the slot has passed
    wal_end: int = 0
    agents: tuple[AgentLink, ...] | None = None  # the connected files agents; None: unknown
    guard: str | None = None  # see `PrimaryState`; None: not reported
    started: str = ""  # the start of the primary's postmaster, which tells it from its clones; "": unknown
    files_confirmed: Mapping[str, int] = field(default_factory=dict)  # see `AwaitedPositions`


@dataclass(frozen=True, slots=True)
class PrimaryState:
    """What the primary reports about itself, as far as it decides whether commits wait for the stores.

    - ``synchronous_commit`` is the server's own value, or None if an override for our role hides it. ``overrides`` are
      the values that ALTER ROLE and ALTER DATABASE set for it.
    - ``sees_standbys`` says whether our role may read pg_stat_replication.
    - ``agents`` are the files agents that commits are meant to wait for, and ``lags_s`` their lags, as the leader
      measures them.
    - ``manager`` is the tool that owns the server's settings.
    - ``guard`` is the name of a guard's session, or "". ``stand_in`` means that a guard is connected as a standby;
      ``senders`` are the other standbys.
    - ``upgraded_from`` is the system identifier of the cluster that pg_upgradecluster has made this one from, or 0.
    - ``waiting_s`` is the age of the oldest statement that waits for a standby.
    """

    in_recovery: bool
    standby_names: str
    synchronous_commit: str | None
    _: KW_ONLY
    overrides: tuple[Override, ...] = ()
    senders: tuple[WalSender, ...] = ()
    sees_standbys: bool = True
    role: str = "threefold"
    slot: str = "threefold"
    slot_lost: bool = False
    system_identifier: int | None = None
    upgraded_from: int = 0
    agents: tuple[str, ...] = ()
    lags_s: Mapping[str, float] = field(default_factory=dict)
    manager: Manager | None = None
    guard: str = ""
    stand_in: bool = False
    are_senders_used_up: bool = False  # max_wal_senders
    waiting_s: float = 0.0

    @property
    def agent_links(self) -> tuple[AgentLink, ...] | None:
        """Return the connected files agents, or None if our role may not see the standbys."""
        return agent_links(self.standby_names, self.senders, self.lags_s) if self.sees_standbys else None

    def wanted_names(self, us: str = APPLICATION_NAME) -> str:
        """Return the value of synchronous_standby_names to advise now.

        It adds no files agent that does not confirm yet, because that would block commits.
        """
        ready = {link.name for link in self.agent_links or () if link.confirms or link.awaited}
        return standby_names(self.manager, sorted(ready.intersection(self.agents)), current=self.standby_names, us=us)

    def names_hint(self, value: str) -> str:
        """Return the hint that says how to set synchronous_standby_names to ``value`` on this server or cluster."""
        return hint(self.manager, {NAMES: value}, current=self.standby_names, slot=self.slot)


def problems(state: PrimaryState, *, sync: bool, us: str = APPLICATION_NAME, expected: int = 0) -> tuple[Finding, ...]:
    """List everything that lets commits return before they are on two stores, or keeps them from returning.

    ``sync`` is false for durability ``async``. ``us`` is the DRaaS server's standby name. ``expected`` is the system
    identifier of the protected database, or 0 if it is unknown.
    """
    if expected and state.upgraded_from == expected:
        return _not_accepted(state, us)
    if expected and state.system_identifier not in {None, expected}:
        text = f"the primary's address leads to another database system, {state.system_identifier}"
        advice = Remedy("name the protected server in [system] dsn; after pg_upgrade: ", Command("upgrade accept"))
        return (commit_finding(Effect.UNCONFIRMED, text, advice),)
    if state.in_recovery:
        return (_in_recovery(state.manager),)
    if not our_ack_is_required(state.standby_names, us):
        # Another standby may confirm, or none has to. So even remote_apply is not known to block.
        settings = [replace(each, blocks_commits=False) for each in _settings(state, sync=sync)]
        return (_not_required(state, us), *settings)

    found = (*_settings(state, sync=sync), *_standbys(state, us))
    return (GOES_ON, *found) if state.stand_in else found


def awaited_standbys(state: PrimaryState, found: Iterable[Finding], us: str) -> tuple[str, ...]:
    """Return those of our standbys that each commit waits for, given the state's `problems`.

    A guard that stands in does not count, because it declares its periods itself.
    """
    all_wait = state.stand_in or all(effect_of(each) is Effect.BLOCKED for each in found)
    return our_standbys(state.standby_names, us) if all_wait else ()


def guard_stands_in(found: Iterable[Finding] | None) -> bool:
    """Decide from the primary's problems whether the guard is confirming commits in place of our standbys."""
    return any(Trait.GOES_ON in each.traits for each in found or ())


def _not_accepted(state: PrimaryState, us: str) -> tuple[Finding, ...]:
    """Describe the problem that the primary is an upgraded cluster which the log does not follow yet."""
    text = "PostgreSQL was upgraded, and the new cluster is not accepted yet"
    advice = Remedy("check that it has your data, then run: ", Command("upgrade accept"))
    facts = {"origin": Origin.DATABASE, "traits": (Trait.NOT_ACCEPTED,)}
    if not our_ack_is_required(state.standby_names, us):
        return (commit_finding(Effect.UNCONFIRMED, text, advice, **facts),)
    problem = _held_back(state, text, advice, **facts)
    return (replace(GOES_ON, remedy=advice), problem) if state.stand_in else (problem,)


def _in_recovery(manager: Manager | None) -> Finding:
    """Describe the problem that the primary's address leads to a replica."""
    if manager is None:
        advice = "name the primary in [system] dsn, or promote this server"
    else:
        advice = f"name every node of the {manager} in [system] dsn; {manager.tool} promotes one"
    return commit_finding(
        Effect.BLOCKED,
        "the server at the primary's address is in recovery: it takes no writes",
        advice,
        blocks_commits=False,  # the application may have found a promoted server
        traits=(Trait.FOREIGN_WAIT,),
    )


def _not_required(state: PrimaryState, us: str) -> Finding:
    """Describe the problem that synchronous_standby_names does not require the DRaaS server, with its remedy."""
    names = state.standby_names
    advice = state.names_hint(state.wanted_names(us))
    if late := sorted(set(state.agents) - set(listed_standbys(state.wanted_names(us)))):
        wanted = standby_names(state.manager, state.agents, current=names, us=us)
        advice = Remedy(f"when {' and '.join(late)} confirms (", Command("files run"), "), ", state.names_hint(wanted))
    if not any(each.ours and each.state == "streaming" for each in state.senders):  # commits would hang until then
        advice = Remedy(Command("protect"), "; once it streams, ", advice)

    if us.lower() in listed_standbys(names) or "*" in names:
        text = f"saves do not always wait for the stores: {names!r} accepts another standby's confirmation"
        if state.manager is None and (gone := replaced_standbys(None, names, state.wanted_names(us))):
            advice = Remedy.of_steps(advice, gone)
        return commit_finding(Effect.UNCONFIRMED, text, advice)
    value = repr(names) if names.strip() else "empty"
    text = f"saves do not wait for the stores: synchronous_standby_names is {value}"
    return commit_finding(Effect.UNCONFIRMED, text, advice, origin=Origin.SETTING)


def _settings(state: PrimaryState, *, sync: bool) -> Iterator[Finding]:
    """Yield a problem for each value of synchronous_commit, of the server or an override, that is not safe."""
    name = "synchronous_commit"
    # A value holds for all users unless a role or a database has another one.
    narrower = [each for each in state.overrides if each.role or each.database]
    blocks_all = all(_effect(each.value, sync=sync) is Effect.BLOCKED for each in narrower)

    if state.synchronous_commit is None:
        text = f"synchronous_commit of the server is hidden by a setting of role {state.role} or of its database"
        yield commit_finding(Effect.UNKNOWN, text, f"on the primary: ALTER ROLE {identifier(state.role)} RESET {name};")
    elif (effect := _effect(state.synchronous_commit, sync=sync)) is not None:
        advice = hint(state.manager, {name: "on" if sync else "remote_write"})
        yield _unsafe_value(effect, state.synchronous_commit, "saves", advice, blocks_all=blocks_all)

    for each in state.overrides:
        if (effect := _effect(each.value, sync=sync)) is not None:
            yield _unsafe_value(
                effect,
                each.value,
                f"saves of {each.whose}",
                f"on the primary: {each.reset}",
                blocks_all=blocks_all and each not in narrower,
            )


def _effect(value: str, *, sync: bool) -> Effect | None:
    """Return what a value of synchronous_commit does to commits, or None if they wait for two stores."""
    return {
        Confirmed.ON_STORES: None,
        Confirmed.WITHIN_MAX_LAG: Effect.BOUNDED,
        Confirmed.ON_PRIMARY: Effect.UNCONFIRMED,
        Confirmed.NEVER: Effect.BLOCKED,
        None: Effect.UNKNOWN,
    }[confirmed(value, sync=sync)]


def _unsafe_value(effect: Effect, value: str, commits: str, advice: str, *, blocks_all: bool) -> Finding:
    """Describe what a value of synchronous_commit does to ``commits``, a text such as "saves of role app"."""
    setting = f"synchronous_commit is {canonical(value)}"
    match effect:
        case Effect.UNCONFIRMED:
            return commit_finding(effect, f"{commits} do not wait for the stores: {setting}", advice)
        case Effect.BLOCKED:
            text = f"{commits} never return: {setting}, and the stores do not replay"
            return commit_finding(effect, text, advice, blocks_commits=blocks_all, traits=(Trait.FOREIGN_WAIT,))
        case Effect.BOUNDED:
            early = f"{commits} return up to max_lag before the stores have them"
            return commit_finding(
                effect, f"{early}: durability is async", _SYNC, plain_cause=f"{early}: the settings allow that"
            )
        case Effect.UNKNOWN:
            return commit_finding(effect, f"unknown whether {commits} wait for the stores: {setting}", advice)


def _standbys(state: PrimaryState, us: str) -> Iterator[Finding]:
    """Yield the problems of the connected standbys, given that synchronous_standby_names requires ours.

    The standby with our name has to be the DRaaS server, no other standby may confirm in its place, and all required
    standbys have to stream.
    """
    if state.slot_lost:
        yield _held_back(
            state,
            f"the primary no longer keeps the WAL for replication slot {state.slot}",
            Remedy(Command("protect"), ", or ", Command("snapshot")),
            plain_cause="the primary no longer keeps the changes that the stores lack",
        )
    if not state.sees_standbys:
        text = f"role {state.role} may not read pg_stat_replication"
        yield commit_finding(Effect.UNKNOWN, text, f"on the primary: GRANT pg_monitor TO {identifier(state.role)};")
        return

    named = [each for each in state.senders if each.name == us.lower()]
    if any(not each.ours and each.sync_state in {"sync", "quorum"} for each in named):
        text = f"another standby has the application_name {us}, and saves return on its confirmation"
        yield commit_finding(Effect.UNCONFIRMED, text, "give that standby another application_name")
        return
    count, listed = parse_standby_names(state.standby_names) or (1, ())
    others = [each.name for each in state.senders if each.counts and each.name != us.lower()]
    if len(others) >= count:
        text = "saves do not always wait for the stores: several other standbys share an application_name"
        yield commit_finding(Effect.UNCONFIRMED, text, "give each standby its own application_name")
        return

    ours = next((each for each in named if each.ours), None)
    yield from _draas_server(ours, state)
    if len(others) + 1 < count:
        missing = [name for name in dict.fromkeys(listed) if name not in {us.lower(), *others}]
        agents = [name for name in missing if name.startswith(FILES_STANDBY)]
        yield from (_missing_agent(state, name, us) for name in agents)
        if not missing or missing != agents:
            yield _missing_standby(state, [name for name in missing if name not in agents], connected=len(others) + 1)
    for link in state.agent_links or ():
        if link.awaited and link.lag_s >= _STALLED_S:
            yield _stalled_agent(state, link.name)


def _held_back(state: PrimaryState, failure: str, remedy: str = "", **facts: Any) -> Finding:
    """Report a failure of one of our standbys, for which commits wait unless the guard confirms them."""
    if state.stand_in:  # the failure is then only the cause of the unprotected period
        return commit_finding(Effect.UNCONFIRMED, failure, remedy, **facts)
    return waiting_for(commit_finding(Effect.BLOCKED, failure, remedy, **facts))


def _draas_server(ours: WalSender | None, state: PrimaryState) -> Iterator[Finding]:
    """Yield the problem of the DRaaS server's connection ``ours``, if it is absent, not ready or not counted."""
    if ours is None:
        if not state.slot_lost:
            yield _held_back(
                state,
                "no protection service is connected to the primary",
                Command("protect"),
                origin=Origin.SERVICE,
                plain_cause="Threefold is not connected to the primary",
            )
    elif ours.state != "streaming":
        yield _held_back(
            state,
            f"the protection service is not streaming yet ({ours.state})",
            explained_by=ANY_ORIGIN,
            plain_cause=f"Threefold is not streaming yet ({ours.state})",
        )
    elif ours.sync_state == "async" and ours.flushed is None:  # PostgreSQL shows this until the first confirmation
        yield _held_back(
            state,
            "the protection service has not confirmed yet",
            explained_by=ANY_ORIGIN,
            plain_cause="Threefold has not confirmed yet",
        )
    elif ours.sync_state not in {"sync", "quorum"} and not state.stand_in:  # a guard may have its place
        yield commit_finding(
            Effect.UNCONFIRMED,
            f"saves do not wait for the stores: the primary counts the protection service as {ours.sync_state}",
            Command("check"),
            plain_cause=f"saves do not wait for the stores: the primary counts Threefold as {ours.sync_state}",
        )


def _missing_standby(state: PrimaryState, absent: list[str], *, connected: int) -> Finding:
    """Describe the problem that commits wait for standbys that are not ours. The guard does not take their place."""
    needed, listed = parse_standby_names(state.standby_names) or (1, ())
    text = f"{state.standby_names!r} needs {needed} standbys, and {connected} are connected"
    if absent:
        text += f" (not {', '.join(absent)})"
    without = state.names_hint(all_required(name for name in listed if name not in absent))
    advice = Remedy("max_wait does not end this wait: start the other standby; or to go on without it, ", without)
    if state.manager is not None:
        advice = Remedy(
            "start the other standby; ", Command("check").quoted, " shows a value that holds after a fail-over"
        )

    values = [state.synchronous_commit or "", *(each.value for each in state.overrides)]
    if any(confirmed(each, sync=True) is Confirmed.ON_PRIMARY for each in values):  # those users wait for no standby
        return commit_finding(Effect.BLOCKED, WAIT + text, advice, traits=(Trait.FOREIGN_WAIT,))
    return waiting_for(commit_finding(Effect.BLOCKED, text, advice, traits=(Trait.FOREIGN_WAIT,)))


def _missing_agent(state: PrimaryState, name: str, us: str) -> Finding:
    """Describe the problem that commits wait for the files agent ``name``, which is absent or still scanning."""
    rest = (each for each in listed_standbys(state.standby_names) if each.startswith(FILES_STANDBY) and each != name)
    release = state.names_hint(standby_names(state.manager, rest, current=state.standby_names, us=us))
    or_release = "" if state.stand_in else Remedy("; or to go on without it, ", release)

    if any(each.name == name for each in state.senders):
        text = f"the files agent {name} has not confirmed yet: it scans its files"
        return _held_back(state, text, Remedy("wait", or_release), explained_by=WHAT_STOPS_AN_AGENT)

    text = f"the files agent {name} is not connected to the primary"
    advice: str = Remedy(agent_command(name), or_release)
    if name not in state.agents:
        text += ", and no [[files]] here waits for it"
        advice = release
    return _held_back(state, text, advice, origin=Origin.AGENT, explained_by=WHAT_STOPS_AN_AGENT)


def _stalled_agent(state: PrimaryState, name: str) -> Finding:
    """Describe the problem that the files agent ``name`` is connected, and confirms nothing."""
    return _held_back(
        state,
        f"the files agent {name} has stopped confirming",
        "see the log of `threefold files run`",
        explained_by=WHAT_STOPS_AN_AGENT,
        traits=(Trait.STALLED,),
        names=(name,),
    )

"""Decides whether the primary's commits wait for the stores, from what the primary reports. Pure.

`primary_watch.py` queries the primary; `health/rules/protection.py` combines the result with the leader and the stores.
No query can see a `SET synchronous_commit` within another session; this is a documented limit.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final

from threefold.kernel.output.finding import Finding, Phrase, Severity
from threefold.kernel.output.sql_text import identifier
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.primary.agent_links import AgentLink, WalSender, agent_command, agent_links
from threefold.protect.primary.cluster_manager import Manager
from threefold.protect.primary.commit_rules import (
    FILES_STANDBY,
    Confirmed,
    canonical,
    confirmed,
    listed_standbys,
    our_ack_is_required,
    parse_standby_names,
)
from threefold.protect.primary.manager_advice import NAMES, hint, standby_names
from threefold.protect.primary.primary_facts import Override

_SYNC: Final = 'where no confirmed change may be lost: durability = "sync" in [system]'
WAIT: Final = "commits wait: "  # the prefix of each text about blocked commits, also in earlier releases
GOES_ON: Final = f"{Phrase.GOES_ON}: the guard confirms commits, and a loss of the site would lose them"
START_OTHER: Final = "start the other standby"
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


def commit_finding(effect: Effect, cause: str, remedy: str = "") -> Finding:
    """Report one reason why commits return without the stores, or do not return at all.

    The id names only the effect, so that it is the same for a finding that was read from a beacon.
    """
    return Finding(f"commit-wait/{effect}", _SEVERITIES[effect], cause, remedy)


def effect_of(problem: Finding) -> Effect:
    """Return what a result of `commit_finding` does to commits."""
    return Effect(problem.id.partition("/")[2])


def problem_record(problem: Finding) -> dict[str, str]:
    """Return a result of `commit_finding` in the form that it has in a beacon."""
    return {"effect": effect_of(problem).value, "text": problem.text, "hint": problem.remedy}


def problem_from_record(record: Mapping[str, Any]) -> Finding:
    """Build a finding from its form in a beacon."""
    return commit_finding(Effect(record["effect"]), str(record["text"]), str(record["hint"]))


@dataclass(frozen=True, slots=True)
class CommitReport:
    """The part of the leader's beacon that says what the primary has answered about its commits.

    Times are seconds before the beacon, and None if the primary has never answered.
    """

    problems: tuple[Finding, ...] = ()
    answered_s: float | None = None
    since_s: float | None = None  # how long ``problems`` have been the same
    clock_ahead_s: float = 0.0  # the primary's clock, compared with the leader's
    error: str = ""  # why the primary cannot be queried
    wal_end_at: str = ""  # at this time by the primary's clock, its WAL ended at ``wal_end``, which the slot has passed
    wal_end: int = 0
    agents: tuple[AgentLink, ...] | None = None  # the connected files agents; None: unknown
    guard: str | None = None  # see `PrimaryState`; None: not reported
    started: str = ""  # the start of the primary's postmaster, which tells it from its clones; "": unknown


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
    - ``waiting_s`` is the age of the oldest statement that waits for a standby.
    """

    in_recovery: bool
    standby_names: str
    synchronous_commit: str | None
    overrides: tuple[Override, ...] = ()
    senders: tuple[WalSender, ...] = ()
    sees_standbys: bool = True
    role: str = "threefold"
    slot: str = "threefold"
    slot_lost: bool = False
    system_identifier: int | None = None
    agents: tuple[str, ...] = ()
    lags_s: Mapping[str, float] = field(default_factory=dict)
    manager: Manager | None = None
    guard: str = ""
    stand_in: bool = False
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
    if expected and state.system_identifier not in {None, expected}:
        text = f"the primary's address leads to another database system, {state.system_identifier}"
        advice = "name the protected server in [system] dsn; after pg_upgrade: threefold upgrade accept"
        return (commit_finding(Effect.UNCONFIRMED, text, advice),)
    if state.in_recovery:
        text = "the server at the primary's address is in recovery: it takes no writes"
        advice = "name the primary in [system] dsn, or promote this server"
        if state.manager is not None:
            advice = f"name every node of the {state.manager} in [system] dsn; {state.manager.tool} promotes one"
        return (commit_finding(Effect.BLOCKED, text, advice),)
    if not our_ack_is_required(state.standby_names, us):
        return (_not_required(state, us), *_settings(state, sync=sync))
    found = (*_settings(state, sync=sync), *_standbys(state, us))
    return _while_guard_stands_in(found) if state.stand_in else found


def guard_stands_in(found: Iterable[Finding] | None) -> bool:
    """Decide from the primary's problems whether the guard is confirming commits in place of our standbys."""
    return any(each.text == GOES_ON for each in found or ())


def _while_guard_stands_in(found: Iterable[Finding]) -> tuple[Finding, ...]:
    """Reword the problems for the time in which the guard confirms commits, and put that fact first.

    What would make commits wait is then only the cause of the unprotected period.
    """
    causes = (
        commit_finding(Effect.UNCONFIRMED, each.text.removeprefix(WAIT), each.remedy.partition("; or to go on")[0])
        if each.text.startswith(WAIT) and not each.remedy.startswith(START_OTHER)
        else each
        for each in found
    )
    return (
        commit_finding(Effect.UNCONFIRMED, GOES_ON, "the protection returns by itself when the cause ends"),
        *causes,
    )


def _not_required(state: PrimaryState, us: str) -> Finding:
    """Describe the problem that synchronous_standby_names does not require the DRaaS server, with its remedy."""
    names = state.standby_names
    advice = state.names_hint(state.wanted_names(us))
    if late := sorted(set(state.agents) - set(listed_standbys(state.wanted_names(us)))):
        wanted = standby_names(state.manager, state.agents, current=names, us=us)
        advice = f"when {' and '.join(late)} confirms (threefold files run), {state.names_hint(wanted)}"
    if not any(each.ours and each.state == "streaming" for each in state.senders):  # commits would hang until then
        advice = f"threefold protect; once it streams, {advice}"
    if not names.strip():
        text = f"commits {Phrase.NOT_LISTED} empty"
    elif us.lower() in listed_standbys(names) or "*" in names:
        text = f"commits do not always wait for the stores: {names!r} accepts another standby's confirmation"
    else:
        text = f"commits {Phrase.NOT_LISTED} {names!r}"
    return commit_finding(Effect.UNCONFIRMED, text, advice)


def _settings(state: PrimaryState, *, sync: bool) -> Iterator[Finding]:
    """Yield a problem for each value of synchronous_commit, of the server or an override, that is not safe."""
    name, wanted = "synchronous_commit", "on" if sync else "remote_write"
    if state.synchronous_commit is None:
        text = f"synchronous_commit of the server is hidden by a setting of role {state.role} or of its database"
        yield commit_finding(Effect.UNKNOWN, text, f"on the primary: ALTER ROLE {identifier(state.role)} RESET {name};")
    elif (effect := _effect(state.synchronous_commit, sync=sync)) is not None:
        advice = _SYNC if effect is Effect.BOUNDED else hint(state.manager, {name: wanted})
        yield commit_finding(effect, _meaning(effect, state.synchronous_commit, ""), advice)
    for each in state.overrides:
        if (effect := _effect(each.value, sync=sync)) is not None:
            advice = _SYNC if effect is Effect.BOUNDED else f"on the primary: {each.reset}"
            yield commit_finding(effect, _meaning(effect, each.value, f" of {each.whose}"), advice)


def _effect(value: str, *, sync: bool) -> Effect | None:
    """Return what a value of synchronous_commit does to commits, or None if they wait for two stores."""
    return {
        Confirmed.ON_STORES: None,
        Confirmed.WITHIN_MAX_LAG: Effect.BOUNDED,
        Confirmed.ON_PRIMARY: Effect.UNCONFIRMED,
        Confirmed.NEVER: Effect.BLOCKED,
        None: Effect.UNKNOWN,
    }[confirmed(value, sync=sync)]


def _meaning(effect: Effect, value: str, whose: str) -> str:
    """Put into words what a value of synchronous_commit does to commits.

    ``whose`` is "" for the server's value, or a text such as " of role app" for an override.
    """
    commits, setting = f"commits{whose}", f"synchronous_commit is {canonical(value)}"
    match effect:
        case Effect.UNCONFIRMED:
            return f"{commits} do not wait for the stores: {setting}"
        case Effect.BLOCKED:
            return f"{commits} never return: {setting}, and the stores do not replay"
        case Effect.BOUNDED:
            return f"{commits} return up to max_lag before the stores have them: durability is async"
        case Effect.UNKNOWN:
            return f"unknown whether {commits} wait for the stores: {setting}"


def _standbys(state: PrimaryState, us: str) -> Iterator[Finding]:
    """Yield the problems of the connected standbys, given that synchronous_standby_names requires ours.

    The standby with our name has to be the DRaaS server, no other standby may confirm in its place, and all required
    standbys have to stream.
    """
    if state.slot_lost:
        text = f"commits wait: the primary no longer keeps the WAL for replication slot {state.slot}"
        yield commit_finding(Effect.BLOCKED, text, "threefold protect, or threefold snapshot")
    if not state.sees_standbys:
        text = f"role {state.role} may not read pg_stat_replication"
        yield commit_finding(Effect.UNKNOWN, text, f"on the primary: GRANT pg_monitor TO {identifier(state.role)};")
        return
    named = [each for each in state.senders if each.name == us.lower()]
    if any(not each.ours and each.sync_state in {"sync", "quorum"} for each in named):
        text = f"another standby has the application_name {us}, and commits return on its confirmation"
        yield commit_finding(Effect.UNCONFIRMED, text, "give that standby another application_name")
        return
    count, listed = parse_standby_names(state.standby_names) or (1, ())
    others = [each.name for each in state.senders if each.counts and each.name != us.lower()]
    if len(others) >= count:
        text = "commits do not always wait for the stores: several other standbys share an application_name"
        yield commit_finding(Effect.UNCONFIRMED, text, "give each standby its own application_name")
        return
    ours = next((each for each in named if each.ours), None)
    yield from _draas_server(ours, state)
    if len(others) + 1 < count:
        missing = [name for name in dict.fromkeys(listed) if name not in {us.lower(), *others}]
        yield from (_missing_agent(state, name, us) for name in missing if name.startswith(FILES_STANDBY))
        if not missing or not all(name.startswith(FILES_STANDBY) for name in missing):
            text = f"commits wait: {state.standby_names!r} needs {count} standbys, and {len(others) + 1} are connected"
            advice = f"{START_OTHER}, or take it out of synchronous_standby_names"
            if state.manager is not None:
                advice = f"{START_OTHER}; `threefold check` shows a value that holds after a fail-over"
            yield commit_finding(Effect.BLOCKED, text, advice)
    for link in state.agent_links or ():
        if link.awaited and link.lag_s >= _STALLED_S:
            yield commit_finding(
                Effect.BLOCKED, WAIT + stalled_agent(link.name), "see the log of `threefold files run`"
            )


def stalled_agent(name: str) -> str:
    """Say that the files agent with this standby name is connected, and confirms nothing."""
    return f"{Phrase.AGENT} {name} has stopped confirming"


def _draas_server(ours: WalSender | None, state: PrimaryState) -> Iterator[Finding]:
    """Yield the problem of the DRaaS server's connection ``ours``, if it is absent, not ready or not counted."""
    if ours is None:
        if not state.slot_lost:
            text = f"commits wait: {Phrase.NO_SERVER} is connected to the primary"
            yield commit_finding(Effect.BLOCKED, text, "threefold protect")
    elif ours.state != "streaming":
        yield commit_finding(Effect.BLOCKED, f"commits wait: {Phrase.NOT_STREAMING} yet ({ours.state})")
    elif ours.sync_state == "async" and ours.flushed is None:  # PostgreSQL shows this until the first confirmation
        yield commit_finding(Effect.BLOCKED, f"commits wait: {Phrase.NOT_CONFIRMED} yet")
    elif ours.sync_state not in {"sync", "quorum"} and not state.stand_in:  # a guard may have its place
        text = f"commits do not wait for the stores: the primary counts the DRaaS server as {ours.sync_state}"
        yield commit_finding(Effect.UNCONFIRMED, text, "threefold check")


def _missing_agent(state: PrimaryState, name: str, us: str) -> Finding:
    """Describe the problem that commits wait for the files agent ``name``, which is absent or still scanning."""
    rest = (each for each in listed_standbys(state.standby_names) if each.startswith(FILES_STANDBY) and each != name)
    release = state.names_hint(standby_names(state.manager, rest, current=state.standby_names, us=us))
    if any(each.name == name for each in state.senders):
        text = f"commits wait: {Phrase.AGENT} {name} has not confirmed yet: it scans its files"
        return commit_finding(Effect.BLOCKED, text, f"wait; or to go on without it, {release}")
    text = f"commits wait: {Phrase.AGENT} {name} {Phrase.NOT_CONNECTED} to the primary"
    if name not in state.agents:
        return commit_finding(Effect.BLOCKED, f"{text}, and no [[files]] here waits for it", release)
    return commit_finding(Effect.BLOCKED, text, f"{agent_command(name)}; or to go on without it, {release}")

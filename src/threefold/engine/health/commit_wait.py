"""Decides whether the primary's commits wait for the stores, from what the primary reports. Pure.

`primary_watch.py` queries the primary; `protection.py` combines the result with the leader and the stores. No query can
see a `SET synchronous_commit` within another session; this is a documented limit.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any, Final

from threefold.engine.health.active_site import APPLICATION_NAME
from threefold.engine.health.commit_rules import (
    Confirmed,
    canonical,
    confirmed,
    our_ack_is_required,
    parse_standby_names,
)
from threefold.engine.health.primary_facts import Override
from threefold.kernel.sql_text import identifier

_RELOAD: Final = "SELECT pg_reload_conf();"
_SYNC: Final = 'where no confirmed change may be lost: durability = "sync" in [system]'


class Effect(StrEnum):
    """What a problem does to commits, the most severe first."""

    UNCONFIRMED = "unconfirmed"  # they return without the stores
    BLOCKED = "blocked"  # they do not return
    BOUNDED = "bounded"  # they return up to max_lag before the stores have them: durability async
    UNKNOWN = "unknown"  # the primary does not answer this


@dataclass(frozen=True, slots=True)
class CommitWaitProblem:
    """``hint`` is the command or the SQL that solves it."""

    effect: Effect
    text: str
    hint: str = ""

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> CommitWaitProblem:
        return cls(Effect(record["effect"]), str(record["text"]), str(record["hint"]))

    def record(self) -> dict[str, str]:
        return {name: str(value) for name, value in asdict(self).items()}


@dataclass(frozen=True, slots=True)
class CommitReport:
    """The primary's answers, in the leader's beacon. Times are seconds before the beacon; None: never answered."""

    problems: tuple[CommitWaitProblem, ...] = ()
    answered_s: float | None = None
    since_s: float | None = None  # how long ``problems`` have been the same
    clock_ahead_s: float = 0.0  # the primary's clock, compared with the leader's
    error: str = ""  # why the primary does not answer
    wal_end_at: str = ""  # at this time by the primary's clock, its WAL ended at ``wal_end``, which the slot has passed
    wal_end: int = 0


@dataclass(frozen=True, slots=True)
class WalSender:
    """A row of pg_stat_replication. ``ours``: it streams from our replication slot."""

    application_name: str
    state: str
    sync_state: str
    ours: bool


@dataclass(frozen=True, slots=True)
class PrimaryState:
    """What the primary reports about itself.

    ``synchronous_commit`` is the server's own value, or None if an override for our role hides it. ``overrides`` are
    the values that ALTER ROLE and ALTER DATABASE set for it. ``sees_standbys``: our role may read pg_stat_replication.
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


def problems(
    state: PrimaryState, *, sync: bool, us: str = APPLICATION_NAME, expected: int = 0
) -> tuple[CommitWaitProblem, ...]:
    """Everything that lets commits return before they are on two stores, or keeps them from returning. Empty: none.

    ``sync``: the durability. ``expected``: the system identifier of the protected database, 0 if it is unknown.
    """
    if expected and state.system_identifier not in {None, expected}:
        text = f"the primary's address leads to another database system, {state.system_identifier}"
        hint = "name the protected server in [system] dsn; after pg_upgrade: threefold upgrade accept"
        return (CommitWaitProblem(Effect.UNCONFIRMED, text, hint),)
    if state.in_recovery:
        text = "the server at the primary's address is in recovery: it takes no writes"
        return (CommitWaitProblem(Effect.BLOCKED, text, "name the primary in [system] dsn, or promote this server"),)
    if not our_ack_is_required(state.standby_names, us):
        return (_not_required(state, us), *_settings(state, sync=sync))
    return (*_settings(state, sync=sync), *_standbys(state, us))


def _not_required(state: PrimaryState, us: str) -> CommitWaitProblem:
    names = state.standby_names
    hint = f"on the primary: ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 ({us})'; {_RELOAD}"
    if not any(each.ours and each.state == "streaming" for each in state.senders):  # commits would hang until then
        hint = f"threefold protect; once it streams, {hint}"
    if not names.strip():
        text = "commits do not wait for the stores: synchronous_standby_names is empty"
    elif us.lower() in (parse_standby_names(names) or (0, ()))[1] or "*" in names:
        text = f"commits do not always wait for the stores: {names!r} accepts another standby's confirmation"
    else:
        text = f"commits do not wait for the stores: synchronous_standby_names is {names!r}"
    return CommitWaitProblem(Effect.UNCONFIRMED, text, hint)


def _settings(state: PrimaryState, *, sync: bool) -> Iterator[CommitWaitProblem]:
    name, wanted = "synchronous_commit", "on" if sync else "remote_write"
    if state.synchronous_commit is None:
        text = f"synchronous_commit of the server is hidden by a setting of role {state.role} or of its database"
        yield CommitWaitProblem(
            Effect.UNKNOWN, text, f"on the primary: ALTER ROLE {identifier(state.role)} RESET {name};"
        )
    elif (effect := _effect(state.synchronous_commit, sync=sync)) is not None:
        hint = _SYNC if effect is Effect.BOUNDED else f"on the primary: ALTER SYSTEM SET {name} = '{wanted}'; {_RELOAD}"
        yield CommitWaitProblem(effect, _meaning(effect, state.synchronous_commit, ""), hint)
    for each in state.overrides:
        if (effect := _effect(each.value, sync=sync)) is not None:
            hint = _SYNC if effect is Effect.BOUNDED else f"on the primary: {each.reset}"
            yield CommitWaitProblem(effect, _meaning(effect, each.value, f" of {each.whose}"), hint)


def _effect(value: str, *, sync: bool) -> Effect | None:
    return {
        Confirmed.ON_STORES: None,
        Confirmed.WITHIN_MAX_LAG: Effect.BOUNDED,
        Confirmed.ON_PRIMARY: Effect.UNCONFIRMED,
        Confirmed.NEVER: Effect.BLOCKED,
        None: Effect.UNKNOWN,
    }[confirmed(value, sync=sync)]


def _meaning(effect: Effect, value: str, whose: str) -> str:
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


def _standbys(state: PrimaryState, us: str) -> Iterator[CommitWaitProblem]:
    """Check the standby with our name, when the setting requires it: is it the DRaaS server, and does it stream?"""
    if state.slot_lost:
        text = f"commits wait: the primary no longer keeps the WAL for replication slot {state.slot}"
        yield CommitWaitProblem(Effect.BLOCKED, text, "threefold protect, or threefold snapshot")
    if not state.sees_standbys:
        text = f"role {state.role} may not read pg_stat_replication"
        yield CommitWaitProblem(Effect.UNKNOWN, text, f"on the primary: GRANT pg_monitor TO {identifier(state.role)};")
        return
    named = [each for each in state.senders if each.application_name.lower() == us.lower()]
    if any(not each.ours and each.sync_state in {"sync", "quorum"} for each in named):
        text = f"another standby has the application_name {us}, and commits return on its confirmation"
        yield CommitWaitProblem(Effect.UNCONFIRMED, text, "give that standby another application_name")
        return
    ours = next((each for each in named if each.ours), None)
    if ours is None:
        if not state.slot_lost:
            text = "commits wait: no DRaaS server is connected to the primary"
            yield CommitWaitProblem(Effect.BLOCKED, text, "threefold protect")
    elif ours.state != "streaming":
        yield CommitWaitProblem(Effect.BLOCKED, f"commits wait: the DRaaS server is not streaming yet ({ours.state})")
    elif ours.sync_state not in {"sync", "quorum"}:
        text = f"commits do not wait for the stores: the primary counts the DRaaS server as {ours.sync_state}"
        yield CommitWaitProblem(Effect.UNCONFIRMED, text, "threefold check")
    else:
        yield from _other_standbys(state, us)


def _other_standbys(state: PrimaryState, us: str) -> Iterator[CommitWaitProblem]:
    count, _ = parse_standby_names(state.standby_names) or (1, ())
    present = [each.application_name for each in state.senders if each.sync_state in {"sync", "quorum", "potential"}]
    if sum(name.lower() != us.lower() for name in present) >= count:
        text = "commits do not always wait for the stores: several other standbys share an application_name"
        yield CommitWaitProblem(Effect.UNCONFIRMED, text, "give each standby its own application_name")
    elif len(present) < count:
        text = f"commits wait: {state.standby_names!r} needs {count} standbys, and {len(present)} are connected"
        yield CommitWaitProblem(
            Effect.BLOCKED, text, "start the other standby, or take it out of synchronous_standby_names"
        )

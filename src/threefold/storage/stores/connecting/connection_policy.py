"""Decides when a process may open a connection to a server, from the attempts of the whole machine. Pure.

`ufw limit` refuses the sixth new connection of an address within 30 s. It counts each refused packet twice, so a client
that keeps trying stays locked out, and so does the administrator. fail2ban bans an address after five refused logins.

A server that accepts every connection has no budget. The budget applies once a firewall has refused an attempt, and
during a long outage, which such a firewall can cause. It leaves one connection of the five to the administrator.

Times are those of the machine's monotonic clock. They decide only when to connect, so no invariant depends on them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum
from math import inf
from operator import attrgetter
from typing import Final

WINDOW_S: Final = 31.0  # ufw's 30 s, and a margin
LIMIT_REMEMBERED_S: Final = 6 * 3600.0
_GUESSED_LIMIT_S: Final = 900.0  # for a limit that only silence has shown
_LOST_REMEMBERED_S: Final = 24 * 3600.0  # that a pause has not helped
_PROBE_PAUSE_S: Final = 16.0  # single packets at this pace let a ban end, with room for three connections
_KEPT_S: Final = 45.0  # a window, and the time that an attempt takes to fail
_EAGER_S: Final = 15.0  # an outage is taken for a restart for this long, and the pauses are short
_POOL_EAGER_S: Final = 25.0
_OUTAGE_PAUSE_S: Final = 10.0
_BUSY_ATTEMPTS: Final = 4  # after this many in a window, silence may come from a firewall that drops packets
_MAX_ATTEMPTS: Final = 64
_PORT: Final = ""  # the subject of the streak of TCP connections


class CallerRole(Enum):
    """Why a process connects."""

    URGENT = "urgent"  # commits wait for it: it never waits for its turn, and has the largest share
    COMMAND = "command"  # it waits for its turn, and makes one attempt even during a pause
    MONITOR = "monitor"  # a command that may run every few seconds, and so keeps the pauses
    SPARE = "spare"  # it has a connection, and a second one would help
    HAND_OVER = "hand-over"  # it is about to start urgent processes, which need the whole budget
    POOL = "pool"  # HTTP, which needs many connections

    @property
    def waits(self) -> bool:
        """Return whether the process waits for its turn, instead of going on without the store."""
        return self in {CallerRole.COMMAND, CallerRole.MONITOR}


# A process may connect while the window's attempts weigh less than its share. So urgent processes get each place first.
_SHARES: Final = {
    CallerRole.URGENT: 4,
    CallerRole.COMMAND: 3,
    CallerRole.MONITOR: 3,
    CallerRole.SPARE: 2,
    CallerRole.HAND_OVER: 1,
}


class AttemptOutcome(StrEnum):
    """How far an attempt has come."""

    PENDING = "pending"
    OK = "ok"
    CLOSED = "closed"  # nothing listens on the port, or a router reports that the host is away
    REJECTED = "rejected"  # by a firewall
    SILENT = "silent"
    LOGIN_REFUSED = "login refused"
    LOGIN_BROKEN = "login broken"  # the server has another host key, has no SFTP, or has ended the login


# What an attempt may have cost at a firewall, if more than 1.
_WEIGHTS: Final = {AttemptOutcome.CLOSED: 2, AttemptOutcome.REJECTED: 4, AttemptOutcome.SILENT: 2}


@dataclass(frozen=True, slots=True)
class ConnectionAttempt:
    """One TCP connection. ``at`` is its start, and later its outcome's time. ``login`` identifies what it is for."""

    at: float
    outcome: AttemptOutcome
    login: str = ""


@dataclass(frozen=True, slots=True)
class Streak:
    """The newest outcome of the connections to a port, or of one login. Failures have followed each other ``since``.

    ``banned_at`` is the time of the first of them that looked like a firewall's limit.
    """

    at: float = -inf
    outcome: AttemptOutcome = AttemptOutcome.OK
    since: float = -inf
    banned_at: float = -inf

    @property
    def is_failing(self) -> bool:
        return self.outcome is not AttemptOutcome.OK

    @property
    def duration_s(self) -> float:
        return self.at - self.since if self.is_failing else 0.0

    @property
    def is_banned(self) -> bool:
        """Return whether a firewall's limit explains the failures. It does until one whole pause has not helped."""
        return self.at < self.banned_at + WINDOW_S


@dataclass(frozen=True, slots=True)
class ServerHistory:
    """What is known about one server."""

    attempts: tuple[ConnectionAttempt, ...] = ()
    streaks: Mapping[str, Streak] = field(default_factory=dict)  # by login, and one for the port
    limited_at: float = -inf  # a pause has last ended a ban; dated back if that is less certain
    address: str = ""  # the last one at which the server has proved its identity
    address_at: float = -inf

    @property
    def port(self) -> Streak:
        """Return the streak of the TCP connections."""
        return self.streaks.get(_PORT, Streak())

    def is_limited(self, now: float) -> bool:
        """Return whether the server is known to limit new connections."""
        return now - self.limited_at < LIMIT_REMEMBERED_S


@dataclass(frozen=True, slots=True)
class ConnectionHold:
    """No attempt is allowed before ``until``. ``outcome`` is the last one; OK means that only the budget is used up."""

    until: float
    outcome: AttemptOutcome
    is_limit: bool  # a firewall's limit is the likely cause, so the attempt after the wait will probably succeed


def hold(history: ServerHistory, role: CallerRole, login: str, now: float, *, has_tried: bool) -> ConnectionHold | None:
    """Decide whether an attempt has to wait. ``has_tried``: this process has used the login before.

    Short pauses do not hold back a process's first attempt. It may have a corrected password, or follow a person who
    has just started the server. Its success ends the pause for all.
    """
    port = history.port
    if role is CallerRole.POOL:
        is_locked_out = port.outcome is AttemptOutcome.REJECTED and port.duration_s >= _POOL_EAGER_S
        until = port.at + WINDOW_S if is_locked_out else -inf
        return ConnectionHold(until, port.outcome, is_limit=False) if until > now else None

    logins = history.streaks.get(login, Streak()) if login else Streak()
    is_refused = logins.outcome is AttemptOutcome.LOGIN_REFUSED
    if logins.is_failing and (has_tried or (role is CallerRole.MONITOR and is_refused)):
        last_at = max([logins.at, *(each.at for each in history.attempts if each.login == login)])
        if (until := last_at + _pause_s(logins)) > now:
            return ConnectionHold(until, logins.outcome, is_limit=False)

    is_limit = port.is_banned or (history.is_limited(now) and not port.is_failing)
    insists = role is CallerRole.COMMAND and not has_tried
    if port.outcome is AttemptOutcome.SILENT and (is_limit or not insists):
        until = max([port.at, *(each.at for each in history.attempts)]) + _PROBE_PAUSE_S
        return ConnectionHold(until, port.outcome, is_limit) if until > now else None

    is_outage = port.is_failing and (history.is_limited(now) or port.duration_s >= _EAGER_S)
    until = _free_at(history.attempts, _SHARES[role]) if is_limit or (is_outage and not insists) else -inf
    if port.is_failing and has_tried:
        last_at = max([port.at, *(each.at for each in history.attempts)])
        until = max(until, last_at + (_OUTAGE_PAUSE_S if is_outage else _pause_s(port)))
    return ConnectionHold(until, port.outcome, is_limit) if until > now else None


def is_probe(port: Streak, role: CallerRole, *, has_tried: bool) -> bool:
    """Decide whether an attempt must end before TCP repeats its first packet, which would prolong an unseen ban.

    On a very slow line no probe succeeds. So a command's first attempt is a full one, and so is one in two minutes.
    """
    if port.outcome is not AttemptOutcome.SILENT:
        return False
    insists = role is CallerRole.COMMAND and not has_tried
    return port.is_banned or not (insists or port.duration_s % 120 > 96)


def _free_at(attempts: Iterable[ConnectionAttempt], share: int) -> float:
    """Return from when the attempts of the last window weigh less than ``share``."""
    weight = 0
    newest_first = sorted(attempts, key=attrgetter("at"), reverse=True)
    silent = [each for each in newest_first if each.outcome is AttemptOutcome.SILENT]
    for attempt in newest_first:
        if attempt in silent[1:]:  # the server has answered since, so its firewall has not counted these
            continue
        weight += _WEIGHTS.get(attempt.outcome, 1)
        if weight >= share:
            return attempt.at + WINDOW_S
    return -inf


def _pause_s(streak: Streak) -> float:
    """Return the pause after a failure, which grows with the time for which the failures have lasted."""
    if (
        streak.outcome is AttemptOutcome.LOGIN_REFUSED
    ):  # a server refuses logins while it shuts down, and while it boots
        return WINDOW_S if streak.duration_s < 2 * WINDOW_S else min(5 * streak.duration_s, 900.0)
    return min(max(streak.duration_s / 2, 0.1), WINDOW_S if streak.outcome is AttemptOutcome.LOGIN_BROKEN else 2.0)


def may_be_dropped(history: ServerHistory, now: float) -> bool:
    """Decide whether a firewall's limit would be the likely cause if the server were silent now."""
    port = history.port
    if port.is_failing:  # a server that was closed before is shutting down
        return port.is_banned
    opened = sum(each.outcome is AttemptOutcome.OK and now - each.at < _KEPT_S for each in history.attempts)
    return opened >= _BUSY_ATTEMPTS or history.is_limited(now)


def with_attempt(
    own: ServerHistory, attempt: ConnectionAttempt | None, now: float, instead_of: ConnectionAttempt | None = None
) -> ServerHistory:
    """Add an attempt to a user's history, replace an earlier state of it, or remove one that has sent nothing."""
    kept = [each for each in own.attempts if each != instead_of and now - each.at < _KEPT_S]
    attempts = [*kept, attempt] if attempt else kept
    return replace(own, attempts=tuple(attempts[-_MAX_ATTEMPTS:]))


def with_connection(own: ServerHistory, known: ServerHistory, outcome: AttemptOutcome, now: float) -> ServerHistory:
    """Add the outcome of a TCP connection to a user's history. ``known`` is the machine's history before it."""
    before = known.port
    is_lost = before.banned_at > -inf and not before.is_banned
    if now - before.at > (_LOST_REMEMBERED_S if is_lost else 4 * WINDOW_S):  # this is another outage
        before = Streak()
    streak = _continued(before, outcome, now)
    if outcome is AttemptOutcome.OK and before.is_banned:
        lasts_s = LIMIT_REMEMBERED_S if before.outcome is AttemptOutcome.REJECTED else _GUESSED_LIMIT_S
        own = replace(own, limited_at=max(own.limited_at, now - (LIMIT_REMEMBERED_S - lasts_s)))
    elif outcome in {AttemptOutcome.REJECTED, AttemptOutcome.SILENT} and before.banned_at > -inf:
        streak = replace(streak, banned_at=before.banned_at)
    elif outcome is AttemptOutcome.REJECTED or (outcome is AttemptOutcome.SILENT and may_be_dropped(known, now)):
        streak = replace(streak, banned_at=now)
    return replace(own, streaks={**own.streaks, _PORT: streak})


def with_login(
    own: ServerHistory, known: ServerHistory, login: str, outcome: AttemptOutcome, now: float
) -> ServerHistory:
    """Add the outcome of a login to a user's history, and forget the logins that are no longer used."""
    streaks = {name: each for name, each in own.streaks.items() if now - each.at < 3600}
    before = known.streaks.get(login, Streak())
    is_same_fault = before.outcome is outcome and now - before.at < 3600
    return replace(own, streaks=streaks | {login: _continued(before if is_same_fault else Streak(), outcome, now)})


def _continued(before: Streak, outcome: AttemptOutcome, now: float) -> Streak:
    """Return the streak after a further outcome."""
    return Streak(now, outcome, before.since if before.is_failing and outcome is not AttemptOutcome.OK else now)


def merged(histories: Iterable[ServerHistory]) -> ServerHistory:
    """Combine the histories of several users: all attempts, and the newest of each other fact."""
    result = ServerHistory()
    for each in histories:
        streaks = dict(result.streaks)
        streaks |= {name: new for name, new in each.streaks.items() if new.at > streaks.get(name, Streak()).at}
        located = max(result, each, key=attrgetter("address_at"))
        result = ServerHistory(
            attempts=tuple(dict.fromkeys([*result.attempts, *each.attempts])),
            streaks=streaks,
            limited_at=max(result.limited_at, each.limited_at),
            address=located.address,
            address_at=located.address_at,
        )
    return result


def with_successes(trusted: ServerHistory, known: ServerHistory) -> ServerHistory:
    """Add to a history only what ends a pause: the newer successes of other users."""
    return merged(
        [trusted, ServerHistory(streaks={name: each for name, each in known.streaks.items() if not each.is_failing})]
    )


def untrusted(history: ServerHistory, now: float) -> ServerHistory:
    """Reduce another user's history to what can only end a pause, or make a command wait for its turn.

    That user can thus neither name an address, nor make a store appear to have failed.
    """
    working = {name: each for name, each in history.streaks.items() if not each.is_failing}
    limited_at = now if history.port.is_banned and now - history.port.at < _KEPT_S else history.limited_at
    return ServerHistory(history.attempts, working, limited_at)

"""Opens the socket of a connection to a store's server when connection_policy.py allows it, and records what happens.

The addresses of a host are tried side by side, the last good one first. While the name server is slow or away, that one
is tried without its answer. An address only says where to connect: the client then checks the host key, or the
certificate for the host's name, and reports whether the server has passed.

The *ledger* shares the history of a server among the processes of a machine, in one small file for each user. The files
are in /dev/shm. All users can write there, also in the sandbox of the services, and a full disk does not matter. A
reboot empties it, as it resets the monotonic clock. A name includes the network namespace, because another namespace
has other servers and another source address. The files hold no secret, and all users can read them.

A process trusts the files of its own user and of root. connection_policy.py says what it takes from the others. An
invalid file is ignored, and a history that cannot be written stays in the process's memory.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import socket
import stat
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import astuple, replace
from functools import partial
from hashlib import sha256
from math import ceil, inf
from pathlib import Path
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.kernel.disk.file_lock import opened, try_lock
from threefold.kernel.network.racing import HEAD_START_S, FirewallRefusal, connect_to_first, first_success
from threefold.kernel.network.resolver import addresses_of, is_name, numeric
from threefold.kernel.output.notes import Waiting
from threefold.storage.stores.connecting import connection_policy
from threefold.storage.stores.connecting.caller import CALLER
from threefold.storage.stores.connecting.connection_policy import (
    AttemptOutcome,
    CallerRole,
    ConnectionAttempt,
    ConnectionHold,
    ServerHistory,
    Streak,
)
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.time_limits import Peer

FOLDER_VARIABLE: Final = "THREEFOLD_ATTEMPTS_DIR"
_MAX_BYTES: Final = 32 << 10
_LOCK_TRIES: Final = 50  # of a millisecond each: any user can hold the lock, and so can a stopped process
_SO_NETNS_COOKIE: Final = 71

_unsaved: dict[Path, ServerHistory] = {}

MAX_WAIT_S: Final = 300.0  # of a command for its turn
_OTHER_USERS_S: Final = 45.0  # the files of users that are not trusted hold a command back for at most this long
_POLL_S: Final = 0.5
_ANSWER_S: Final = 0.3  # a firewall's refusal arrives within this time
_PROBE_S: Final = 0.95  # TCP repeats its first packet after a second
_SILENT_S: Final = 3.0  # a cancelled attempt that has lasted this long has shown that the server is silent
_TURN_VALID_S: Final = 2.0  # for the requests that have waited for a turn, until the login is under way
_LOOKUP_VALID_S: Final = 10.0  # for the requests that have waited for a lookup


class AttemptLedger:
    """The files about one server."""

    def __init__(self, host: str, port: int, clock: Clock) -> None:
        self._clock = clock
        self._folder = Path(os.environ.get(FOLDER_VARIABLE) or "/dev/shm")  # noqa: S108 (see the module's docstring)
        server = sha256(f"{_network_namespace()} {host} {port}".encode()).hexdigest()[:24]
        self._prefix = f"threefold-attempts-{server}-"
        self._own = self._folder / f"{self._prefix}{os.geteuid()}"

    def read(self, *, with_others: bool = True) -> ServerHistory:
        """Return the machine's history. Without ``with_others``, it has only the files that are trusted."""
        trusted = {self._own.name, f"{self._prefix}0"}
        histories = [self._read_own(), *map(self._read_file, trusted - {self._own.name})]
        with suppress(OSError):
            names = os.listdir(self._folder) if with_others else []  # noqa: PTH208 (it may have many files)
            others = [name for name in names if name.startswith(self._prefix) and name not in trusted]
            histories += [
                connection_policy.untrusted(self._read_file(name), self._clock.monotonic()) for name in others
            ]
        return connection_policy.merged(histories)

    def update(self, change: Callable[[ServerHistory], ServerHistory]) -> None:
        """Replace this user's history by what ``change`` makes of it. Other processes wait meanwhile."""
        with self._locked():
            before = self._read_own()
            if (after := change(before)) == before:
                return
            try:
                replace_file(self._own, json.dumps(astuple(after)), mode=READABLE, durable=False)
                _unsaved.pop(self._own, None)
            except OSError:
                _unsaved[self._own] = after

    def _read_own(self) -> ServerHistory:
        """Return this user's history, with what this process could not write."""
        return connection_policy.merged([_unsaved.get(self._own, ServerHistory()), self._read_file(self._own.name)])

    def _read_file(self, name: str) -> ServerHistory:
        """Read a history. It is empty unless the file is valid, and belongs to the user that its name ends with."""
        with (
            suppress(OSError, ValueError, TypeError, AttributeError, OverflowError, RecursionError),
            opened(self._folder / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK) as descriptor,
        ):
            found = os.fstat(descriptor)
            if stat.S_ISREG(found.st_mode) and found.st_nlink <= 1 and name == f"{self._prefix}{found.st_uid}":
                return _decode(os.read(descriptor, _MAX_BYTES), self._clock.monotonic())
        return ServerHistory()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the folder if that is possible soon. Without the lock, two processes may take the same turn."""
        with ExitStack() as closing:
            with suppress(OSError):
                descriptor = closing.enter_context(opened(self._folder))
                for _ in range(_LOCK_TRIES):
                    if try_lock(descriptor):
                        break
                    time.sleep(0.001)
            yield


def _decode(content: bytes, now: float) -> ServerHistory:
    """Parse a file. Raises an error for an invalid one, and for one with a time that has not come yet."""

    def past(value: Any) -> float:
        if not float(value) <= now:
            raise ValueError("a time of another clock")
        return float(value)

    attempts, streaks, limited_at, address, address_at = json.loads(content)
    return ServerHistory(
        attempts=tuple(
            ConnectionAttempt(past(at), AttemptOutcome(outcome), str(login)) for at, outcome, login in attempts
        ),
        streaks={
            name: Streak(past(at), AttemptOutcome(outcome), past(since), past(banned_at))
            for name, (at, outcome, since, banned_at) in streaks.items()
        },
        limited_at=past(limited_at),
        address=str(address),
        address_at=past(address_at),
    )


def _network_namespace() -> str:
    """Identify the network namespace: by its cookie, which is never reused, or before Linux 5.14 by its inode."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
        return probe.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8).hex()
    with suppress(OSError):
        return str(Path("/proc/self/ns/net").stat().st_ino)
    return ""


class AttemptHeld(OSError):
    """The policy allows no attempt now, or the last one has failed at what seems to be a firewall's limit."""

    def __init__(self, hold: ConnectionHold) -> None:
        super().__init__("no attempt to connect is allowed now")
        self.hold = hold


class Dialer:
    """Connects to one server. It keeps no socket."""

    def __init__(self, host: str, port: int, clock: Clock) -> None:
        self.host = host
        self.port = port
        self.paused_until = -inf  # as far as this object has seen
        self._clock = clock
        self._ledger = AttemptLedger(host, port, clock)
        self._held_since: float | None = None
        self._late_lookups: set[asyncio.Task[list[str]]] = set()
        self._looked_up: list[str] | None = None  # the result of the last lookup; empty if it has failed

    @asynccontextmanager
    async def pooled(self) -> AsyncIterator[socket.socket]:
        """Provide a connected socket for HTTP, which the context checks and takes over. Raises OSError.

        A pool opens many connections, so only a change is recorded.
        """
        known = self._ledger.read(with_others=False)
        if hold := connection_policy.hold(known, CallerRole.POOL, "", self._clock.monotonic(), has_tried=True):
            self.paused_until = hold.until
            raise FirewallRefusal
        self.paused_until = -inf
        try:
            connected = await self._connect(known.address, lambda: None)
        except FirewallRefusal:
            self._record(AttemptOutcome.REJECTED)
            raise
        try:
            address = numeric(connected.getpeername())
            if known.port.is_failing:
                self._record(AttemptOutcome.OK)
            yield connected
        except BaseException as error:
            connected.close()
            if isinstance(error, OSError):
                self._remember("")
            raise
        if address != known.address:
            self._remember(address)

    async def in_turn(
        self, role: CallerRole, login: str, seconds: float, *, has_tried: bool, on_decided: Callable[[], None]
    ) -> socket.socket:
        """Return a connected socket for a login, within ``seconds`` for each attempt. Raises OSError, such as Held.

        A command waits while a firewall's limit is the obstacle. ``on_decided`` is called once it is not likely to.
        """
        give_up_at = self._clock.monotonic() + (MAX_WAIT_S if role.waits else 0.0)
        while True:
            attempt = await self._await_turn(partial(self._take_turn, role, login, has_tried=has_tried), give_up_at)
            try:
                return await self._make(attempt, role, seconds, on_decided, has_tried=has_tried)
            except (FirewallRefusal, TimeoutError):
                port = self._ledger.read().port
                if not port.is_banned:
                    raise
                if self._clock.monotonic() >= give_up_at:
                    raise AttemptHeld(
                        ConnectionHold(port.at + connection_policy.WINDOW_S, port.outcome, is_limit=True)
                    ) from None

    def record_login(self, login: str, outcome: AttemptOutcome, address: str) -> None:
        """Record how a login has ended. ``address`` is where the server has shown its key, or empty if it has not."""
        now = self._clock.monotonic
        self._ledger.update(lambda own: connection_policy.with_login(own, self._ledger.read(), login, outcome, now()))
        self._remember(address)

    async def await_room(self, role: CallerRole) -> None:
        """Wait until a process could connect in this role, for two windows at most, without taking that turn."""
        with suppress(AttemptHeld):
            decide = partial(self._decide, role, "", has_tried=False)
            await self._await_turn(decide, self._clock.monotonic() + 2 * connection_policy.WINDOW_S)

    async def _await_turn(
        self, ask: Callable[[], ConnectionAttempt | ConnectionHold], give_up_at: float
    ) -> ConnectionAttempt:
        """Ask until the answer is an attempt, if waiting is likely to help. Raises Held."""
        turn = ask()
        noted_until = -inf
        with CONNECTIONS.allowing_for(_TURN_VALID_S):
            while isinstance(turn, ConnectionHold):
                now = self._clock.monotonic()
                if not turn.is_limit or now >= give_up_at:
                    raise AttemptHeld(turn)
                if now > noted_until and turn.until - now > 1:
                    noted_until = turn.until
                    text = f"waiting {ceil(turn.until - now)} s for {self.host}, whose firewall seems to limit logins"
                    CALLER.get().note(Waiting(text))
                await self._clock.sleep(_POLL_S * (0.5 + self._clock.random()))
                turn = ask()
        return turn

    def _decide(self, role: CallerRole, login: str, *, has_tried: bool) -> ConnectionAttempt | ConnectionHold:
        """Return the attempt that the policy allows now, or why there is none."""
        trusted = self._ledger.read(with_others=False)
        now = self._clock.monotonic()
        held_since = trusted.port.at if trusted.port.is_failing else self._held_since or now
        known = self._ledger.read()
        if role is CallerRole.URGENT or now - held_since >= _OTHER_USERS_S:
            known = connection_policy.with_successes(trusted, known)
        hold = connection_policy.hold(known, role, login, now, has_tried=has_tried)
        if role is not CallerRole.SPARE:
            self._held_since = (self._held_since or now) if hold else None
        return hold or ConnectionAttempt(self._clock.monotonic(), AttemptOutcome.PENDING, login)

    def _take_turn(self, role: CallerRole, login: str, *, has_tried: bool) -> ConnectionAttempt | ConnectionHold:
        """Record the start of an attempt if the policy allows one, so that no other process takes the same turn."""
        turn: ConnectionAttempt | ConnectionHold
        held_since = self._held_since

        def take(own: ServerHistory) -> ServerHistory:
            nonlocal turn
            self._held_since = held_since
            turn = self._decide(role, login, has_tried=has_tried)
            return connection_policy.with_attempt(own, turn, turn.at) if isinstance(turn, ConnectionAttempt) else own

        turn = self._decide(role, login, has_tried=has_tried)
        if isinstance(turn, ConnectionAttempt):  # a process that has to wait needs no lock
            self._ledger.update(take)
        return turn

    async def _make(
        self,
        attempt: ConnectionAttempt,
        role: CallerRole,
        seconds: float,
        on_decided: Callable[[], None],
        *,
        has_tried: bool,
    ) -> socket.socket:
        """Make the attempt, and record its outcome. Raises OSError."""
        known = self._ledger.read()
        is_probe = connection_policy.is_probe(known.port, role, has_tried=has_tried)
        sent_at = inf
        loop = asyncio.get_running_loop()
        timers: list[asyncio.TimerHandle] = []

        def on_sent() -> None:
            nonlocal sent_at
            sent_at = self._clock.monotonic()
            may_be_dropped = connection_policy.may_be_dropped(known, sent_at)
            if may_be_dropped or is_probe:  # repeated packets prolong a ban, so no other wait extends this limit
                limit.reschedule(loop.time() + (_PROBE_S if is_probe else seconds) + 2 * CONNECTIONS.delay_s())
            if not may_be_dropped:
                timers.append(loop.call_later(_ANSWER_S, on_decided))

        try:
            async with asyncio.timeout(None) as limit, Peer({self.port}).limit(seconds):
                connected = await self._connect(known.address, on_sent)
        except OSError as error:
            is_unsent = sent_at == inf or error.errno == errno.ENETUNREACH
            self._record(None if is_unsent else _outcome_of(error), attempt)
            raise
        except asyncio.CancelledError:
            if self._clock.monotonic() - sent_at >= _SILENT_S:
                self._record(AttemptOutcome.SILENT, attempt)
            raise
        finally:
            for timer in timers:
                timer.cancel()
        self._record(AttemptOutcome.OK, attempt)
        return connected

    async def _connect(self, remembered: str, on_sent: Callable[[], None]) -> socket.socket:
        """Connect to the first address that answers. ``on_sent`` is called when addresses are tried. Raises OSError."""
        if not is_name(self.host):
            on_sent()
            return await connect_to_first([self.host], self.port)
        lookup = asyncio.create_task(addresses_of(self.host))
        self._late_lookups.add(lookup)
        lookup.add_done_callback(self._late_lookups.discard)
        lookup.add_done_callback(partial(self._follow_lookup, remembered))
        if remembered:
            await asyncio.wait([lookup], timeout=HEAD_START_S)
            if not lookup.done() or getattr(lookup.exception(), "errno", None) == socket.EAI_AGAIN:
                on_sent()
                others = partial(self._by_lookup, lookup, on_sent, without=remembered)
                return await first_success([partial(connect_to_first, [remembered], self.port), others])
        return await self._by_lookup(lookup, on_sent, first=remembered)

    async def _by_lookup(
        self, lookup: asyncio.Task[list[str]], on_sent: Callable[[], None], *, first: str = "", without: str = ""
    ) -> socket.socket:
        """Connect to one of the host's addresses, once the name server has answered. Raises OSError."""
        has_failed = self._looked_up == []  # a dead name server must not lengthen the limits of the other stores
        with nullcontext() if has_failed else CONNECTIONS.allowing_for(_LOOKUP_VALID_S):
            addresses = [each for each in await asyncio.shield(lookup) if each != without]
        if addresses:
            on_sent()
        return await connect_to_first(sorted(addresses, key=lambda each: each != first), self.port)

    def _follow_lookup(self, remembered: str, lookup: asyncio.Task[list[str]]) -> None:
        """Replace a remembered address that the name no longer has, although the old server may still answer."""
        if not lookup.cancelled():
            self._looked_up = [] if lookup.exception() else lookup.result()
            if self._looked_up and remembered and remembered not in self._looked_up:
                self._remember(self._looked_up[0])

    def _record(self, outcome: AttemptOutcome | None, attempt: ConnectionAttempt | None = None) -> None:
        """Record the outcome of a TCP connection, or None if no packet has left this machine."""

        def change(own: ServerHistory) -> ServerHistory:
            known = self._ledger.read()
            now = self._clock.monotonic()
            if attempt:
                ended = replace(attempt, at=now, outcome=outcome) if outcome else None
                own = connection_policy.with_attempt(own, ended, now, instead_of=attempt)
            return connection_policy.with_connection(own, known, outcome, now) if outcome else own

        self._ledger.update(change)

    def _remember(self, address: str) -> None:
        """Record the address to try first, or none. One that the name no longer has is not recorded."""
        if address and self._looked_up and address not in self._looked_up:
            return
        if is_name(self.host) and address != self._ledger.read(with_others=False).address:
            self._ledger.update(lambda own: replace(own, address=address, address_at=self._clock.monotonic()))


def _outcome_of(error: OSError) -> AttemptOutcome:
    """Classify the error of a connection that was tried."""
    if isinstance(error, FirewallRefusal):
        return AttemptOutcome.REJECTED
    return AttemptOutcome.SILENT if isinstance(error, TimeoutError) else AttemptOutcome.CLOSED

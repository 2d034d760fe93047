"""Decides when a request to a store is late, on every transport. A request that makes progress is not.

The time limit of a request counts from its last progress, which the kernel reports (connection_observer.py). It grows
by the delay of a router's queue, and while TCP repeats packets that a full line has lost.

Progress does not show that the store works: the kernel of a stopped server acknowledges packets until its buffers are
full. So if a transfer has lasted `WATCH_AFTER_S`, and the store answers nothing else, it is sent small requests on
other connections. Any answer shows that it works. If none arrives for `SILENCE_MAX_S`, its transfers are late.

A request that ends before `LOOK_INTERVAL_S` costs a timer: no task, no system call, no request.

The time limits of the stores' callers also grow when the line is the reason for a wait. Behind a router's queue of two
seconds, no store answers within one. They stand still during `LIMITS.paused`. Otherwise, they are ordinary time limits.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager
from math import inf
from typing import Final

from threefold.kernel.clock import SystemClock
from threefold.storage.stores.connection_observer import CONNECTIONS, ObservedConnection, seconds_since

LOOK_INTERVAL_S: Final = 0.5
WATCH_AFTER_S: Final = 3.0
REQUEST_INTERVAL_S: Final = 2.0
SILENCE_MAX_S: Final = 10.0
HELD_UP_MAX_S: Final = 30.0  # the longest wait for TCP to repeat a lost packet
NO_LIMIT_S: Final = 86400.0  # for a library's own time limit, which knows nothing of progress
ONE_FLIGHT_BYTES: Final = 14_000  # TCP sends ten packets without waiting, so a smaller request shows no progress
_UNANSWERED_MIN: Final = 2  # one request may have been lost, or have timed out because this process was suspended
# A proxy at the site acknowledges bytes long before it has passed them on. It is assumed to hold this much at most, and
# to send at least at this rate.
_PROXY_BYTES: Final = 1 << 20
_PROXY_BYTES_PER_S: Final = 32 << 10

# Finds a request among the connections to its server. It gets a connection and the age of the request. It returns when
# the request has last made progress there, or None if the request cannot be on that connection.
Carrier = Callable[[ObservedConnection, float], float | None]


_FIRST_HANDSHAKE_S: Final = 5.0  # until one has ended, a new process cannot tell a deep queue from lost stores
_LONG_WAIT_S: Final = 2.0


def on_socket(inode: int) -> Carrier:
    """Return the carrier of a request whose connection is known (`tcp.inode_of`)."""
    return lambda connection, _: connection.moved_at if connection.inode == inode else None


def any_upload(connection: ObservedConnection, age_s: float) -> float | None:
    """Find an upload whose connection is unknown: that has received nothing since its handshake.

    Other uploads that began at about the same time count too. So a stalled one is late only after these have ended.
    """
    return connection.uploaded_at if connection.info.last_data_recv / 1e3 > age_s - HELD_UP_MAX_S else None


def any_download(connection: ObservedConnection, age_s: float) -> float | None:
    """Find a download whose connection is unknown: that has sent nothing since the request."""
    request_s = 2 * LOOK_INTERVAL_S + CONNECTIONS.allowance_s()
    return connection.downloaded_at if connection.info.last_data_sent / 1e3 > age_s - request_s else None


def any_small(_connection: ObservedConnection, _age_s: float) -> float:
    """Find a small request or a handshake, which can be on any connection, and whose only progress is its end."""
    return -inf


def sending(size: int) -> Carrier:
    """Return the carrier of a request with a body of ``size`` bytes, whose connection is unknown."""
    return any_upload if size > ONE_FLIGHT_BYTES else any_small


class Peer:
    """The server of a store, as the time limits of all requests to it see it.

    ``ports`` are those to which its clients connect. The clients set ``heard_at`` to the event loop's time at each
    answer. ``answers`` sends one small request, with a time limit that is not ``watched``, and raises nothing.
    """

    def __init__(self, ports: Collection[int] = (), answers: Callable[[], Awaitable[bool]] | None = None) -> None:
        """Describe a server that has not answered yet. Without ``answers``, only the progress of a request counts."""
        self.ports = ports
        self.answers = answers
        self.heard_at = -inf
        self.reconnections = 0  # the clients count each sign that the server may have been restarted
        self._unanswered_at = deque([-inf] * _UNANSWERED_MIN, maxlen=_UNANSWERED_MIN)
        self._transfers: set[Deadline] = set()
        self._asking: asyncio.Task[None] | None = None
        CONNECTIONS.observe(ports)

    @asynccontextmanager
    async def limit(
        self, seconds: float, carrier: Carrier = any_small, size: int = 0, *, watched: bool = False
    ) -> AsyncIterator[None]:
        """Raise TimeoutError when the request within the context is late. `Deadline` explains the arguments."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(None) as limit:
            deadline = Deadline(self, loop, lambda: limit.reschedule(0), seconds, carrier, size, watched=watched)
            try:
                yield
            finally:
                deadline.cancel()

    def watch(self, transfer: Deadline) -> None:
        """Check that the store answers, for as long as this or another transfer lasts."""
        self._transfers.add(transfer)
        if self._asking is None and self.answers is not None:
            self._asking = asyncio.create_task(self._keep_asking(self.answers))

    def unwatch(self, transfer: Deadline) -> None:
        """Note the end of a transfer, and stop the small requests after the last one."""
        self._transfers.discard(transfer)
        if self._asking is not None and not self._transfers:
            self._asking.cancel()
            self._asking = None

    def is_silent(self, since: float, now: float) -> bool:
        """Return whether the store has stopped answering, by what has happened after ``since``."""
        since = max(since, self.heard_at)
        return self._unanswered_at[0] > since and now - since >= SILENCE_MAX_S

    async def _keep_asking(self, answers: Callable[[], Awaitable[bool]]) -> None:
        """Send a small request whenever the store has answered nothing for `REQUEST_INTERVAL_S`."""
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            if began - self.heard_at < REQUEST_INTERVAL_S:
                began = self.heard_at
            elif await answers():
                self.heard_at = loop.time()
            else:
                self._unanswered_at.append(loop.time())
            await SystemClock().sleep(max(began + REQUEST_INTERVAL_S - loop.time(), 0.01))


class Deadline:
    """The time limit of one request. It calls ``expire`` when the request is late, unless it is cancelled before."""

    def __init__(
        self,
        peer: Peer,
        loop: asyncio.AbstractEventLoop,
        expire: Callable[[], None],
        seconds: float,
        carrier: Carrier,
        size: int = 0,
        *,
        watched: bool = False,
        age_s: float = 0.0,
    ) -> None:
        """Allow ``seconds`` without progress to a request that began ``age_s`` ago, and sends ``size`` bytes.

        A ``watched`` request also ends if the store falls silent. So does any that is large, or makes slow progress.
        """
        self._peer = peer
        self._loop = loop
        self._expire = expire
        self._seconds = seconds
        self._carrier = carrier
        self._size = size
        self._watched = watched or size > ONE_FLIGHT_BYTES
        self._began = self._moved_at = self._held_up_at = loop.time() - age_s
        self._timer = loop.call_at(self._began + min(seconds, LOOK_INTERVAL_S), self._look)

    def cancel(self) -> None:
        """End the time limit, because the request has ended."""
        self._timer.cancel()
        if self._watched:
            self._peer.unwatch(self)

    def _look(self) -> None:
        """Let the request expire if it is late, and otherwise look again soon."""
        now = self._loop.time()
        self._note_progress(now)
        watch_from = self._began + WATCH_AFTER_S
        self._watched = self._watched or self._moved_at > watch_from
        if self._watched and now >= watch_from:
            self._peer.watch(self)
        left_s = self._due_at() - now
        if left_s <= 0 or (self._watched and self._peer.is_silent(watch_from, now)):
            self.cancel()
            self._expire()
        else:
            self._timer = self._loop.call_later(min(left_s + 0.001, LOOK_INTERVAL_S), self._look)

    def _note_progress(self, now: float) -> None:
        """Record when the request has last made progress, and whether lost packets hold it up."""
        carriers = []
        for connection in CONNECTIONS.to(self._peer.ports):
            moved_at = self._carrier(connection, now - self._began)
            if moved_at is not None:
                carriers.append(connection)
                self._moved_at = max(self._moved_at, now - seconds_since(moved_at))
        if LOOK_INTERVAL_S < now - self._moved_at < HELD_UP_MAX_S and CONNECTIONS.are_held_up(carriers):
            self._held_up_at = now

    def _due_at(self) -> float:
        """Return when the request is late if nothing more happens."""
        passed_on_at = self._moved_at + min(self._size, _PROXY_BYTES) / _PROXY_BYTES_PER_S
        in_proxy_until = min(passed_on_at, self._peer.heard_at)  # only a store that answers gets this time
        return max(self._moved_at, self._held_up_at, in_proxy_until) + self._seconds + CONNECTIONS.allowance_s()


class _Limits:
    """Stops the time limits of the stores' callers during a long listing that they cannot do without."""

    def __init__(self) -> None:
        self.pauses = 0  # in progress
        self._paused_s = 0.0
        self._changed_at = 0.0

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop `line_timeout` and `paused_by_transfers` in the whole process. The listing must have its own limits."""
        self._count(1)
        try:
            yield
        finally:
            self._count(-1)

    def paused_s(self) -> float:
        """Return for how long the limits have stood still in this process."""
        return self._paused_s + (asyncio.get_running_loop().time() - self._changed_at if self.pauses else 0.0)

    def _count(self, change: int) -> None:
        self._paused_s = self.paused_s()
        self._changed_at = asyncio.get_running_loop().time()
        self.pauses += change


LIMITS: Final = _Limits()


@asynccontextmanager
async def line_timeout(seconds: float | None, *, requests: int = 1) -> AsyncIterator[None]:
    """Raise TimeoutError after ``seconds``, plus the line's delay for this many small ``requests`` in a row."""
    if seconds is None:
        yield
        return
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle
    began = loop.time()
    paused_before_s = LIMITS.paused_s()

    def look() -> None:
        """End the wait, unless the line explains it."""
        nonlocal timer
        allowed_s = seconds + requests * CONNECTIONS.allowance_s() + (LIMITS.paused_s() - paused_before_s)
        if CONNECTIONS.awaits_first_handshake():
            allowed_s = max(allowed_s, _FIRST_HANDSHAKE_S)
        left_s = began + allowed_s - loop.time()
        if allowed_s > seconds and left_s > 0:
            timer = loop.call_later(min(left_s + 0.001, LOOK_INTERVAL_S), look)
        else:
            limit.reschedule(0)

    async with asyncio.timeout(None) as limit:
        timer = loop.call_later(seconds, look)
        try:
            yield
        finally:
            timer.cancel()


@contextmanager
def paused_by_transfers(limit: asyncio.Timeout) -> Iterator[None]:
    """Stop the time of ``limit`` during one long wait for requests, while large transfers make progress.

    The requests must have limits of their own. The beginning of each wait counts, so that repeating them ends.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def look(looked_at: float) -> None:
        """Postpone the limit if bytes are flowing, or the limits are paused."""
        nonlocal timer
        timer = loop.call_later(LOOK_INTERVAL_S, look, loop.time())
        when = limit.when()
        if when is None or limit.expired():
            return
        if LIMITS.pauses:  # reading pages makes this timer late, so the time that has passed counts
            limit.reschedule(when + loop.time() - looked_at)
        elif CONNECTIONS.is_downloading() or CONNECTIONS.is_uploading():
            limit.reschedule(when + LOOK_INTERVAL_S)

    timer = loop.call_later(_LONG_WAIT_S, look, loop.time())
    try:
        yield
    finally:
        timer.cancel()

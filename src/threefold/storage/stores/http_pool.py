"""HTTP/1.1 connections to one server, each with one request at a time. The systems of a process can share a pool.

Invariant 7 applies as in remote.py: a response counts only when it is complete, and no request is sent twice. A
connection returns to the pool only after its one response, so that a late response cannot be mistaken for that of the
next request. After a timeout, the idle connections are closed too: if the network dropped one connection, it may have
dropped all, and each would make another request time out.

A TLS handshake takes as much processor time as dozens of requests. If a busy process replaced the connection of each
request that its caller stops waiting for, it would never catch up. So cancelling a request ends neither its connection
nor the attempt to open one, and only a limited number of connections are opened at the same time. Commits wait for
urgent requests, so these get the next free connection, and the limit of open connections does not apply to them.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from operator import attrgetter
from typing import Any, Final, cast

import httptools

from threefold.kernel.clock import SystemClock
from threefold.kernel.network import tcp
from threefold.kernel.protocols import frames
from threefold.storage.room import ROOM_HEADER, Room, decode_room
from threefold.storage.stores.connecting.dialer import Dialer
from threefold.storage.stores.failures import SILENT, RequestFailure, not_connected, of_status
from threefold.storage.stores.time_limits import Deadline, Peer, any_small, on_socket

MAX_CONNECTING: Final = 10
_MAX_CONNECTING_URGENT: Final = MAX_CONNECTING + 20  # enough for the race of probe.py
MAX_OPEN: Final = 96  # `threefold storage serve` accepts 512 connections of all its clients
MAX_IDLE_S: Final = 15.0  # the network may drop an idle connection silently
_MIN_RESTART_S: Final = 0.1  # a server that has answered so recently was not restarted since
_MAX_BODY_BYTES: Final = 64 << 20
_MAX_ERROR_BYTES: Final = 4096  # of an error response, which contains the error code
_ANNOUNCEMENT: Final = frames.ANNOUNCEMENT.encode()
_ROOM: Final = ROOM_HEADER.encode()
_LENGTH_HEADERS: Final = (b"content-length", b"transfer-encoding")

Outcome = bytes | RequestFailure  # the body of a successful response
# Only the end of the connection marks the end of such a response, so a truncated one would look complete.
NO_LENGTH: Final = RequestFailure("sent a response without a length")


@dataclass(eq=False, slots=True)
class _Request:
    """A request that waits for a free connection. ``seconds`` is its timeout, and ``callback`` gets its result."""

    head: bytes
    body: bytes
    seconds: float
    urgent: bool
    callback: Callable[[Outcome], None]


class ConnectionPool:
    """A pool of reusable HTTP/1.1 connections to one server. ``tls`` is the TLS context, or None for plain HTTP."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None) -> None:
        """Create an empty pool for the server at ``host`` and ``port``. No connection is opened yet."""
        self.offers_frames = False  # the last response announced the frame stream (frame_stream.py)
        self.room: Room | None = None  # from the last response that reported it
        self.heard_at = -inf  # when a connection of this pool has last received something
        self.opening_stream = asyncio.Lock()  # no commit waits for a frame stream, so they open one at a time
        self.dialer = Dialer(host, port, SystemClock())
        self._tls = tls
        self.peer = Peer({port})
        self._users: set[object] = set()
        self._idle: list[_Connection] = []  # the most recently used is last, and is used next
        self._open: set[_Connection] = set()
        # The waiting requests, oldest first, each with whether a connection is being opened for it.
        self._waiting: dict[_Request, bool] = {}
        self._connecting: set[asyncio.Task[None]] = set()

    def has_idle(self) -> bool:
        """Return whether a connection is free for a request, after closing those that were idle for too long."""
        while self._idle and self._idle[0].expired:
            self._idle[0].close()
        return bool(self._idle)

    def send_nowait(self, head: bytes, body: bytes, seconds: float, callback: Callable[[Outcome], None]) -> None:
        """Send a request on an idle connection. The caller has checked with `has_idle` that there is one.

        ``callback`` receives the result after this method has returned.
        """
        self._idle.pop().send(head, body, seconds, callback)

    async def send(self, head: bytes, body: bytes, seconds: float, *, urgent: bool = False) -> Outcome:
        """Send a request on the first connection that is free, and return the response's body or a Failure.

        ``seconds`` limits the wait for a connection, and then the time without progress (time_limits.py). An ``urgent``
        request gets a connection before all others.
        """
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Outcome] = loop.create_future()
        callback = partial(_set_result, answer)
        if self.has_idle():
            self.send_nowait(head, body, seconds, callback)
            return await answer
        request = _Request(head, body, seconds, urgent, callback)
        self._waiting[request] = False
        self._start_connecting()
        deadline = Deadline(self.peer, loop, partial(self._stop_waiting, request), seconds, any_small)
        try:
            return await answer
        finally:
            deadline.cancel()
            self._waiting.pop(request, None)

    def _stop_waiting(self, request: _Request) -> None:
        """Fail a request that has got no connection in time. Once it is sent, its connection limits the time."""
        if request in self._waiting:
            del self._waiting[request]
            request.callback(RequestFailure(SILENT))

    async def connect(self, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Open a connection to the server that the caller owns, with ``protocol``. Raises OSError if that fails."""
        loop = asyncio.get_running_loop()
        name = self.dialer.host if self._tls else None
        async with self.dialer.pooled() as line:
            transport, _ = await loop.create_connection(
                lambda: protocol, sock=line, ssl=self._tls, server_hostname=name
            )
        if loop.time() - self.heard_at > _MIN_RESTART_S:
            self.peer.reconnections += 1
        return transport

    def close_idle(self) -> None:
        """Close the connections that wait for reuse, and leave those that carry a request open."""
        while self._idle:
            self._idle.pop().close()

    def add_user(self, user: object) -> None:
        """Register a client that shares the pool, so that the pool stays open until `remove_user`."""
        self._users.add(user)

    async def remove_user(self, user: object) -> None:
        """Unregister a client of the pool, and close all connections if it was the last one.

        Requests in progress then fail.
        """
        self._users.discard(user)
        if self._users:
            return
        waiting = self._waiting
        self._waiting = {}
        for request in waiting:
            request.callback(RequestFailure("closed the connection early"))
        for task in self._connecting:
            task.cancel()
        self.close_idle()
        for connection in list(self._open):
            connection.close()
        await asyncio.gather(*self._connecting, return_exceptions=True)

    def _start_connecting(self) -> None:
        """Start to open a connection for each waiting request that has no attempt yet, as far as the limits allow."""
        for request, started in self._waiting.items():
            limit = _MAX_CONNECTING_URGENT if request.urgent else min(MAX_CONNECTING, MAX_OPEN - len(self._open))
            if not started and len(self._connecting) < limit:
                self._waiting[request] = True
                task = asyncio.create_task(self._connect_for(request))
                self._connecting.add(task)
                task.add_done_callback(self._attempt_ended)

    async def _connect_for(self, request: _Request) -> None:
        """Open a new connection because ``request`` is waiting, and fail that request if the attempt fails.

        The new connection goes to whichever waiting request is next.
        """
        connection = _Connection(self, asyncio.get_running_loop())
        try:
            async with self.peer.limit(request.seconds):
                await self.connect(connection)
        except OSError as error:  # TimeoutError and ssl.SSLError are of this kind
            if self._waiting.pop(request, False):
                request.callback(not_connected(error))
        else:
            self.release(connection)
            if request in self._waiting:  # another request got the connection
                self._waiting[request] = False

    def _attempt_ended(self, task: asyncio.Task[None]) -> None:
        """Remove a finished attempt to connect from the count, so that the next attempt can start."""
        self._connecting.discard(task)
        self._start_connecting()

    # Methods that the pool's connections call

    def release(self, connection: _Connection) -> None:
        """Give a free connection to the oldest waiting request, an urgent one first, or keep it for a later one."""
        if self._waiting:
            request = max(self._waiting, key=attrgetter("urgent"))
            del self._waiting[request]
            connection.send(request.head, request.body, request.seconds, request.callback)
        elif connection in self._open:
            self._idle.append(connection)

    def opened(self, connection: _Connection) -> None:
        """Count a newly established connection among the pool's open ones."""
        self._open.add(connection)

    def discard(self, connection: _Connection) -> None:
        """Remove a closing connection from the pool, which may allow a new one for a waiting request."""
        self._open.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)
        self._start_connecting()


class _Connection(asyncio.Protocol):
    """One connection, for one request at a time. After a complete response it returns to its pool."""

    def __init__(self, pool: ConnectionPool, loop: asyncio.AbstractEventLoop) -> None:
        self._used_at = loop.time()
        self._pool = pool
        self._loop = loop  # cached: before Python 3.12, looking it up costs a system call
        self._offers_frames = False  # the current response announces the frame stream
        self._is_minio = False
        self._callback: Callable[[Outcome], None] | None = None  # receives the result of the current request, once
        self._parser: Any = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport | None = None
        self._carrier = on_socket(0)
        self._deadline: Deadline | None = None
        self._body = bytearray()
        self._has_length: bool | None = None  # of the current response; None: not known yet
        # The responses in the last received data, each with whether the connection can be reused.
        self._answers: list[tuple[Outcome, bool]] = []

    @property
    def expired(self) -> bool:
        """Return whether the connection has been unused for so long that the network may have dropped it."""
        return self._loop.time() - self._used_at > MAX_IDLE_S

    def send(self, head: bytes, body: bytes, seconds: float, callback: Callable[[Outcome], None]) -> None:
        """Send a request with a timeout of ``seconds``. ``callback`` receives the result after this has returned."""
        self._callback = callback
        self._deadline = Deadline(self._pool.peer, self._loop, self._time_out, seconds, self._carrier, len(body))
        if self._transport is None or self._transport.is_closing():
            self._loop.call_soon(self._end, RequestFailure("closed the connection early"))
        else:
            self._transport.writelines((head, body))

    def close(self) -> None:
        """Remove the connection from its pool, and abort its socket."""
        self._pool.discard(self)
        if self._transport is not None:
            self._transport.abort()

    def _time_out(self) -> None:
        """Fail the current request as unanswered, and close the pool's idle connections, which may be dead too."""
        self._pool.close_idle()
        self._end(RequestFailure(SILENT))

    def _end(self, outcome: Outcome, *, reusable: bool = False) -> None:
        """Finish the current request, if there is one, by passing ``outcome`` to its callback.

        The connection returns to the pool if it is ``reusable``, and is closed otherwise.
        """
        callback = self._callback
        self._callback = None
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None
        if reusable:
            self._pool.release(self)  # before the callback, which may send the next request
        else:
            if self._transport is not None and isinstance(outcome, RequestFailure):  # a part of the body may be unsent
                tcp.reset(self._transport)
            self.close()
        if callback is not None:
            callback(outcome)

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport that asyncio has connected, and tell the pool that this connection is open."""
        self._transport = cast("asyncio.Transport", transport)
        self._carrier = on_socket(tcp.inode_of(transport.get_extra_info("socket")))
        self._pool.opened(self)

    def data_received(self, data: bytes) -> None:
        """Parse the received bytes, and finish the current request when its response is complete or invalid."""
        self._used_at = self._pool.heard_at = self._pool.peer.heard_at = self._loop.time()
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            self._end(RequestFailure("sent an incomplete response"))
            return
        answers = self._answers
        self._answers = []
        is_unasked = self._callback is None
        are_several = len(answers) > 1 or (answers and self._body)  # then the right one is unknown
        if is_unasked or are_several or len(self._body) > _MAX_BODY_BYTES:
            self._end(RequestFailure("sent an unexpected response"))
        elif answers:
            outcome, reusable = answers[0]
            self._end(outcome, reusable=reusable)

    def connection_lost(self, _exc: Exception | None) -> None:
        """Fail the current request, if there is one, because the connection ended before its response did."""
        self._transport = None
        failure = NO_LENGTH if self._has_length is False else RequestFailure("closed the connection early")
        self._end(failure)

    # httptools

    def on_header(self, name: bytes, value: bytes) -> None:
        """Note what a response header says: the body's length, the product, the store's room, or the frame stream."""
        name = name.lower()
        if name in _LENGTH_HEADERS:
            self._has_length = True
        elif name == b"server":
            self._is_minio = value.startswith(b"MinIO")
        elif name == _ROOM:
            self._pool.room = decode_room(value.decode("latin-1"))
        elif name == _ANNOUNCEMENT:
            self._offers_frames = frames.PROTOCOL in value.decode("latin-1").replace(",", " ").split()

    def on_headers_complete(self) -> None:
        """Note that the response has no length if none of its headers gave one."""
        self._has_length = bool(self._has_length)

    def on_body(self, piece: bytes) -> None:
        """Collect the next piece of the response's body. The HTTP parser calls this method."""
        self._body += piece

    def on_message_complete(self) -> None:
        """Queue a complete response for `data_received`, as its body or as a Failure. Interim responses are skipped."""
        status = self._parser.get_status_code()
        self._has_length = None
        if status < 200:  # interim response: the final one follows (RFC 9110, 15.2)
            return
        self._pool.offers_frames = self._offers_frames
        self._offers_frames = False
        body = bytes(self._body)
        self._body.clear()
        outcome = body if status < 300 else of_status(status, body[:_MAX_ERROR_BYTES].decode("latin-1"))
        will_close = self._is_minio and status == 412  # MinIO closes after a refused create, and does not say so
        self._answers.append((outcome, self._parser.should_keep_alive() and not will_close))


def _set_result(answer: asyncio.Future[Outcome], outcome: Outcome) -> None:
    """Pass the outcome of a request to the future on which its caller waits, unless that was cancelled."""
    if not answer.done():  # the caller may have been cancelled
        answer.set_result(outcome)

"""An HTTP/1.1 server on asyncio, with the llhttp parser. Independent of S3.

Each connection handles one request at a time; pipelined requests wait. The handler starts when the request head has
been parsed, so a request is authenticated before more of its body is read. A request that arrived completely can be
handled without a task. Bodies are streamed: the server stops reading from the socket while the handler is behind, so a
connection buffers at most a few hundred kB.

Limits: the size of the head and of trailers, the number of connections (idle unauthenticated ones are closed first),
the time for a head, the time without progress, and the responses that a client does not read. If a request is answered
before its body was read, the server reads and discards the rest of the body, and then closes the connection. Closing it
earlier would reset the connection, and the client could lose the response.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Any, Protocol

import httptools

from threefold.kernel.clock import Clock
from threefold.kernel.network.tcp import tcp_info
from threefold.kernel.report import log_event

# The most frequent header names, as clients spell them: a lookup is cheaper than decoding.
_NAMES = {
    form.encode(): name
    for name in ("host", "authorization", "content-length", "if-none-match", "x-amz-content-sha256", "x-amz-date")
    for form in (name, name.title())
}
_STATUS_LINES = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus}


HEAD_BYTES_MAX = 32 << 10
BUFFERED_BYTES_MAX = 256 << 10
HEAD_TIMEOUT_S = 20.0
IDLE_TIMEOUT_S = 120.0
STALL_TIMEOUT_S = 60.0  # longer than a client waits for TCP to repeat a lost packet
DISCARD_TIMEOUT_S = 10.0
CONNECTIONS_MAX = 512


class Disconnected(Exception):
    """The client disconnected before the request was complete or the response was sent."""


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """An HTTP response. ``length`` is the size of a streamed ``body``, or of the body that a HEAD response omits."""

    status: int
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes | AsyncIterator[bytes] = b""
    length: int | None = None


class ReplySender(Protocol):
    """The connection of a request."""

    address: str
    secure: bool

    async def wait_for_more(self, request: IncomingRequest) -> None:
        """Wait until more of the body has arrived. Raises Disconnected."""
        ...


@dataclass(slots=True, eq=False)
class IncomingRequest:
    """A request whose body may still be arriving. Header names are lower-case, values Latin-1."""

    connection: ReplySender
    method: str = ""
    path: str = ""
    query: str = ""
    headers: dict[str, str] = field(default_factory=dict)
    keep_alive: bool = True
    pieces: deque[bytes] = field(default_factory=deque)
    buffered: int = 0
    whole: bool = False
    discarded: bool = False

    @property
    def secure(self) -> bool:
        """Return whether the request has arrived over TLS."""
        return self.connection.secure

    @property
    def address(self) -> str:
        """Return the client's IP address."""
        return self.connection.address

    @property
    def length(self) -> int | None:
        """Return the body's length from Content-Length (0 without that header), or None for a chunked body."""
        return None if "transfer-encoding" in self.headers else int(self.headers.get("content-length", 0))

    @property
    def received(self) -> bytes:
        """Return the part of the body that has arrived and was not read yet, without consuming it."""
        return self.pieces[0] if len(self.pieces) == 1 else b"".join(self.pieces)

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the pieces of the body as they arrive."""
        while True:
            while self.pieces:
                piece = self.pieces.popleft()
                self.buffered -= len(piece)
                yield piece
            if self.whole:
                return
            await self.connection.wait_for_more(self)

    async def read(self) -> bytes:
        """Read the whole body. The caller has checked the length."""
        if self.whole:
            return self.received
        return b"".join([piece async for piece in self.chunks()])


Handler = Callable[[IncomingRequest], Awaitable[HttpResponse]]
# Called for a request that has arrived completely. If it returns True, it calls the second argument with the reply, at
# once or later. If it returns False, it has done nothing, and `Handler` is called.
NowaitHandler = Callable[[IncomingRequest, Callable[[HttpResponse], None]], bool]


class Upgraded(Protocol):
    """The protocol to which a connection has switched."""

    def received(self, data: bytes) -> None:
        """Handle bytes that the client has sent after the upgrade."""

    def end_when_idle(self) -> None:
        """Close the connection for a shutdown, once the work in progress has been answered."""


# Called for a request with an Upgrade header. If it returns None, it has done nothing, and `Handler` is called.
UpgradeHandler = Callable[[IncomingRequest, asyncio.Transport], Upgraded | None]


def header_name(raw: bytes) -> str:
    """Decode a header name and make it lower-case. Raises UnicodeDecodeError."""
    return _NAMES.get(raw) or raw.decode("ascii").lower()


def encode_head(reply: HttpResponse, common: str, *, last: bool) -> bytes:
    """Encode the status line and the headers of a response.

    ``common`` has the header lines of every response. If ``last`` is true, the head announces that the connection
    closes.
    """
    length = len(reply.body) if isinstance(reply.body, bytes) and reply.length is None else reply.length
    head = [_STATUS_LINES[reply.status], common]
    head += [f"{name}: {value}\r\n" for name, value in reply.headers]
    if reply.status != HTTPStatus.NO_CONTENT:
        head.append(f"content-length: {length}\r\n")
    head.append("connection: close\r\n\r\n" if last else "\r\n")
    return "".join(head).encode("latin-1")


def encode_refusal(status: int) -> bytes:
    """Encode the response to bytes that are not a valid request."""
    return f"{_STATUS_LINES[status]}content-length: 0\r\nconnection: close\r\n\r\n".encode()


class HttpServer:
    """The state that connections share: the handler, the clock, and the open connections."""

    def __init__(
        self,
        handler: Handler,
        clock: Clock,
        handle_nowait: NowaitHandler = lambda _request, _answer: False,
        upgrade: UpgradeHandler = lambda _request, _transport: None,
        announcement: str = "",
    ) -> None:
        """Set up a server whose requests are answered by ``handler``.

        ``handle_nowait`` is tried first for a request that has arrived completely, and no task is created if it
        accepts. ``upgrade`` may switch a connection to another protocol. ``announcement`` is a header line for every
        response.
        """
        self.upgrade = upgrade
        self._announcement = announcement
        self.handler = handler
        self.handle_nowait = handle_nowait
        self.clock = clock
        self.connections: set[HttpConnection] = set()
        self._date = (0, "")
        self.closing = False
        self.requests = 0

    def common_lines(self) -> str:
        """Return the header lines that every response has: the Date (RFC 9110, 6.6.1) and the announcement.

        They are formatted once a second.
        """
        now = self.clock.now()
        second = int(now.timestamp())
        if self._date[0] != second:
            self._date = (second, f"date: {now:%a, %d %b %Y %H:%M:%S} GMT\r\n{self._announcement}")
        return self._date[1]

    async def watch(self) -> None:
        """Close connections that are too slow. Never returns."""
        while True:
            await self.clock.sleep(1.0)
            now = self.clock.monotonic()
            for connection in list(self.connections):
                connection.end_if_slow(now)

    def has_room(self) -> bool:
        """Return whether a new connection may be accepted, and at the limit close an idle one to make room.

        Connections without a successful request are closed first.
        """
        if len(self.connections) < CONNECTIONS_MAX:
            return True
        idle = [connection for connection in self.connections if connection.idle]
        if not idle:
            return False
        victim = min(idle, key=lambda connection: connection.eviction_order)
        self.connections.discard(victim)
        victim.abort()
        return True

    async def close(self, *, within_s: float) -> None:
        """Let requests in progress finish, then close all connections."""
        self.closing = True
        for connection in list(self.connections):
            connection.end_when_idle()
        until = self.clock.monotonic() + within_s
        while self.connections and self.clock.monotonic() < until:
            await self.clock.sleep(0.02)
        for connection in list(self.connections):
            connection.abort()


class HttpConnection(asyncio.Protocol):
    """The connection of one HTTP client. It parses the requests, runs their handlers in order, and responds."""

    def __init__(self, server: HttpServer, *, secure: bool) -> None:
        """Set up the parser for a newly accepted client. ``secure`` says that the connection uses TLS."""
        self.secure = secure
        self.address = ""
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._parser: Any = httptools.HttpRequestParser(self)
        self._transport: asyncio.Transport | None = None
        self._url = b""
        self._arriving: IncomingRequest | None = None  # the request whose head or body is being parsed
        self._waiting: deque[IncomingRequest] = deque()  # pipelined requests whose handlers have not started
        self._serving: IncomingRequest | None = None
        self._new = False  # the handler of `_serving` has not started
        self._task: asyncio.Task[None] | None = None
        self._wake: asyncio.Future[None] | None = None
        self._drained: asyncio.Future[None] | None = None
        self._unbounded_bytes = 0  # bytes of the current head or trailers
        self._in_head = False
        self._authenticated = False  # a request succeeded, so the client is authenticated
        self._reading = True
        self._continue_sent = False
        self._upgraded: Upgraded | None = None
        self._since = server.clock.monotonic()
        self._acknowledged = 0  # bytes of responses, at the last check

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register a new connection with the server, or drop it if the server is full or closing."""
        self._transport = transport  # type: ignore[assignment]  # create_server hands out transports that read and write
        peer = transport.get_extra_info("peername")
        self.address = str(peer[0]) if peer else ""
        if self._server.closing or not self._server.has_room():
            self.abort()
            return
        self._server.connections.add(self)

    def connection_lost(self, _exc: Exception | None) -> None:
        """Unregister the connection, and raise Disconnected in a handler that waits to read or to write."""
        self._server.connections.discard(self)
        self._transport = None
        self._parser = None  # it refers to this connection, and the server rarely collects cycles (server_process.py)
        for waiter in (self._wake, self._drained):
            if waiter is not None and not waiter.done():
                waiter.set_exception(Disconnected())

    def data_received(self, data: bytes) -> None:
        """Parse the client's bytes and start the handler of a new request, or pass them to the upgraded protocol."""
        if self._upgraded is not None:
            self._upgraded.received(data)
            self._since = self._server.clock.monotonic()
            return
        if (
            self._arriving is None or self._arriving is self._serving
        ):  # heads and discarded bodies have a total time limit
            self._since = self._server.clock.monotonic()
        self._unbounded_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            self._upgrade()
        except (httptools.HttpParserError, ValueError, UnicodeDecodeError):
            self._refuse(400)
        else:
            if self._arriving is not None and self._unbounded_bytes > HEAD_BYTES_MAX:
                self._refuse(431)
            elif self._new:
                self._begin()

    def eof_received(self) -> bool:
        """Let asyncio close the connection when the client has stopped sending."""
        return False

    def pause_writing(self) -> None:
        """Make responses wait, because the client has not read the earlier ones and the send buffer is full."""
        self._drained = self._loop.create_future()

    def resume_writing(self) -> None:
        """Let a waiting response continue, because the send buffer has room again."""
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        self._drained = None

    # httptools

    def on_message_begin(self) -> None:
        """Begin a new request, whose first bytes the parser has found."""
        self._arriving = IncomingRequest(self)
        self._url = b""
        self._in_head = True

    def on_url(self, url: bytes) -> None:
        """Collect a piece of the request's URL."""
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Add a header to the arriving request. The values of a repeated header are joined with commas."""
        request = self._arriving
        if request is None or not self._in_head:  # ignore HTTP trailers: no signature covers them
            return
        key, text = header_name(name), value.decode("latin-1")
        if key in request.headers:
            text = f"{request.headers[key]},{text}"
        request.headers[key] = text

    def on_headers_complete(self) -> None:
        """Complete the head of the arriving request, and make it the current one, or queue it behind that."""
        request = self._arriving
        if request is None:
            return
        self._in_head = False
        self._unbounded_bytes = 0
        self._server.requests += 1
        target = self._url.decode("latin-1")
        if not target.startswith("/"):
            raise ValueError("not an origin-form target")
        request.path, _, request.query = target.partition("?")
        request.method = self._parser.get_method().decode("ascii")
        request.keep_alive = self._parser.should_keep_alive()
        if self._serving is None:
            self._serving, self._new = request, True  # started after all received data is parsed
        else:
            self._waiting.append(request)
            self._pause_reading()

    def on_body(self, piece: bytes) -> None:
        """Buffer a piece of the body for the request's handler, and stop reading if too much is buffered."""
        request = self._arriving
        self._unbounded_bytes = 0
        if request is None or request.discarded:
            return
        request.pieces.append(piece)
        request.buffered += len(piece)
        if request.buffered > BUFFERED_BYTES_MAX:
            self._pause_reading()
        if request is self._serving:
            self._notify_reader()

    def on_message_complete(self) -> None:
        """Mark the request's body as complete and wake its handler, or close if the request was answered early."""
        request = self._arriving
        if request is None:
            return
        request.whole = True
        self._arriving = None
        self._unbounded_bytes = 0
        if request.discarded and self._transport is not None:
            self._transport.close()
        elif request is self._serving:
            self._notify_reader()

    # called by requests

    async def wait_for_more(self, request: IncomingRequest) -> None:
        """Wait until more of the body has arrived. Raises Disconnected."""
        if self._transport is None:
            raise Disconnected
        if request.headers.get("expect", "").lower() == "100-continue" and not self._continue_sent:
            self._continue_sent = True
            self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        self._resume_reading()
        self._wake = self._loop.create_future()
        try:
            await self._wake
        finally:
            self._wake = None

    # serving

    def _upgrade(self) -> None:
        """Switch to another protocol (RFC 9110, 7.8). The parser has stopped, so no further request can follow."""
        request = self._serving
        if request is None or self._transport is None or not self._new or self._waiting or request.method != "GET":
            self._refuse(501)
            return
        self._upgraded = self._server.upgrade(request, self._transport)
        if self._upgraded is None:  # the handler names the reason, and slows down a client that guesses the secret
            request.keep_alive = False
            self._pause_reading()
            self._begin()
        else:
            self._serving, self._new, self._authenticated = None, False, True

    def _begin(self) -> None:
        """Start to handle the current request: without a task if the fast handler takes it, otherwise in a task."""
        request = self._serving
        self._new = False
        self._continue_sent = False
        if request is None:
            return
        # A client that is not reading responses must wait for the next one, which only a task can do.
        answer = partial(self._write_nowait, request)
        if request.whole and self._drained is None and self._server.handle_nowait(request, answer):
            return
        self._task = self._loop.create_task(self._answer(request))

    def _write_nowait(self, request: IncomingRequest, reply: HttpResponse) -> None:
        """Send the response of the fast handler, which has its body in memory, and go on to the next request."""
        if self._transport is None:
            return
        try:
            if not isinstance(reply.body, bytes):
                raise TypeError("only a task can stream")
            last = not request.keep_alive or self._server.closing
            self._authenticated = self._authenticated or reply.status < HTTPStatus.BAD_REQUEST
            self._transport.write(encode_head(reply, self._server.common_lines(), last=last) + reply.body)
            self._finished(request, close=last)
        except Exception:  # noqa: BLE001 - as in `_answer`: an error affects only this connection
            log_event("an answer broke off", level="error", exc_info=True)
            self.abort()

    async def _answer(self, request: IncomingRequest) -> None:
        """Run the handler for a request and send its response, or the status 500 if the handler raises an error."""
        try:
            try:
                reply = await self._server.handler(request)
            except Disconnected:
                raise
            except Exception:  # noqa: BLE001 - an error in one request must not affect others; it is logged with its traceback
                log_event("a request failed", level="error", exc_info=True)
                reply = HttpResponse(500)
            await self._write(request, reply)
        except Disconnected:
            self.abort()
        except Exception:  # noqa: BLE001 - as above
            # The status was already sent. Only closing before the announced length shows the client that this failed.
            log_event("an answer broke off", level="error", exc_info=True)
            self.abort()

    async def _write(self, request: IncomingRequest, reply: HttpResponse) -> None:
        """Send a response, which may be streamed, as fast as the client reads. Then go on to the next request."""
        transport = self._transport
        if transport is None:
            raise Disconnected
        self._authenticated = self._authenticated or reply.status < HTTPStatus.BAD_REQUEST
        last = not request.keep_alive or not request.whole or self._server.closing
        streamed = not isinstance(reply.body, bytes)
        encoded = encode_head(reply, self._server.common_lines(), last=last)
        if isinstance(reply.body, bytes):
            transport.write(encoded + reply.body)
        else:
            transport.write(encoded)
            async for piece in reply.body:
                if self._transport is None:
                    raise Disconnected
                transport.write(piece)
                self._since = self._server.clock.monotonic()
                if self._drained is not None:
                    await self._drained
        if self._drained is not None:  # wait while the client does not read its responses
            await self._drained
        if streamed and self._transport is None:
            raise Disconnected
        self._finished(request, close=last)

    def _finished(self, request: IncomingRequest, *, close: bool) -> None:
        """Go on after a response: discard an unread body, close the connection, or take the next request."""
        self._serving = None
        self._since = self._server.clock.monotonic()
        if self._transport is None:
            return
        if not request.whole:
            request.discarded = True
            request.pieces.clear()
            self._resume_reading()
        elif close:
            self._transport.close()
        elif self._waiting:
            self._serving = self._waiting.popleft()
            self._begin()
        else:
            self._resume_reading()

    def _refuse(self, status: int) -> None:
        """Close the connection after invalid data. Sends ``status`` first, unless a response is in progress."""
        if self._transport is not None:
            if self._serving is None:
                self._transport.write(encode_refusal(status))
                self._transport.close()
            else:
                self.abort()

    def _pause_reading(self) -> None:
        """Stop reading from the socket, so that the client cannot fill the server's memory."""
        if self._reading and self._transport is not None:
            self._reading = False
            self._transport.pause_reading()

    def _resume_reading(self) -> None:
        """Read from the socket again after `_pause_reading`."""
        if not self._reading and self._transport is not None:
            self._reading = True
            self._transport.resume_reading()

    def _notify_reader(self) -> None:
        """Wake the handler if it is waiting for more of its request's body."""
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    # ending

    @property
    def idle(self) -> bool:
        """Return whether no request is being handled and no response waits for the client."""
        return self._serving is None and self._drained is None

    @property
    def eviction_order(self) -> tuple[bool, float]:
        """Return the sort key for closing idle connections at the limit: unauthenticated first, then the oldest."""
        return self._authenticated, self._since

    def end_if_slow(self, now: float) -> None:
        """Abort the connection if the client has made no progress for longer than its current state allows."""
        if self._authenticated and self._arriving is None:
            self._note_download(now)
        quiet = now - self._since
        if self._wake is not None or self._drained is not None:
            limit = STALL_TIMEOUT_S
        elif self._serving is None:
            discarding = self._arriving is not None and self._arriving.discarded
            limit = DISCARD_TIMEOUT_S if discarding else HEAD_TIMEOUT_S if self._in_head else IDLE_TIMEOUT_S
        else:
            return
        if quiet > limit:
            self.abort()

    def _note_download(self, now: float) -> None:
        """Count it as progress if more of a response has arrived. The buffers hold minutes of a slow line."""
        if self._transport is None or (connection := self._transport.get_extra_info("socket")) is None:
            return
        with suppress(OSError):
            info = tcp_info(connection)
            if info.bytes_acked != self._acknowledged and (info.unacked or info.notsent_bytes):
                self._since = now
            self._acknowledged = info.bytes_acked

    def end_when_idle(self) -> None:
        """Close the connection for a shutdown if it is idle. A busy one closes after its response."""
        if self._upgraded is not None:
            self._upgraded.end_when_idle()
        elif self._serving is None and self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Drop the client's connection at once, without sending what is still buffered."""
        if self._transport is not None:
            self._transport.abort()

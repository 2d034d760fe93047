"""Large creates on S3 over direct connections: packs and segments.

A signature covers the SHA-256 of the body. obstore computes it for each store; here the three requests share it. Each
request has a thread with a blocking socket, so sending and TLS need neither the event loop nor the GIL.

Invariant 7 applies as in http_pool.py: a result is definite only after the complete response was read, and no request
is sent twice. Cancelling a request closes its connection.
"""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

import httptools

from threefold.kernel.clock import SystemClock
from threefold.kernel.network.tcp import discard_on_close
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.storage.line.carrier import announce
from threefold.storage.stores.connecting.dialer import Dialer
from threefold.storage.stores.failures import RequestFailure, not_connected, of_status
from threefold.storage.stores.time_limits import HELD_UP_MAX_S, Peer

_IDLE_MAX_S: Final = 15.0  # the network may drop an idle connection silently
_RESPONSE_BYTES_MAX: Final = 65536
_FIRST_PIECE_BYTES: Final = 65536


class _Digest:
    """The SHA-256 of a body. It keeps the body alive, so that no other object has the same ``id``."""

    def __init__(self, body: bytes) -> None:
        """Start hashing ``body`` in a thread of its own. ``hex`` delivers the result."""
        self.body = body
        self.hex = in_own_thread(lambda: sha256(body).hexdigest())


_digests: WeakValueDictionary[int, _Digest] = WeakValueDictionary()  # of the requests in progress, by id of the body


class S3BulkCreates:
    """Creates large objects in one S3 bucket, each over a blocking connection in a thread of its own.

    ``signed_head`` builds the request line and headers of a create from the key, the size and the SHA-256 of the body.
    """

    def __init__(
        self, endpoint: str, tls: ssl.SSLContext | None, signed_head: Callable[[str, int, str], bytes]
    ) -> None:
        """Take the server's address from the URL ``endpoint``, without connecting. ``tls`` is None for HTTP."""
        url = urlsplit(endpoint)
        self._dialer = Dialer(url.hostname or "", url.port or (443 if tls else 80), SystemClock())
        self._peer = Peer({self._dialer.port})
        self._tls = tls
        self._signed_head = signed_head
        self._idle: list[tuple[float, _Connection]] = []  # each with the time when it became idle, oldest first

    async def create(self, key: str, body: bytes, connect_timeout_s: float) -> RequestFailure | None:
        """Create the object. Returns None when it is durable. The caller limits the time by cancelling."""
        loop = asyncio.get_running_loop()
        digest = _digests[id(body)] = _digests.get(id(body)) or _Digest(body)
        head = self._signed_head(key, len(body), await asyncio.wrap_future(digest.hex))
        connection = self._connection(loop.time())
        # Connecting is a step of its own: it cannot be interrupted, and must not keep a cancelled body in memory.
        failure = None if connection.reusable else await self._open(connection, connect_timeout_s)
        if failure is None:
            connection.announce()
            failure = await self._run(connection, partial(connection.request, head, body))
        if connection.reusable:
            self._idle.append((loop.time(), connection))
        else:
            connection.close()
        return failure

    async def _open(self, connection: _Connection, seconds: float) -> RequestFailure | None:
        """Connect to the store within ``seconds`` and the delay of the line, and return None on success."""
        try:
            async with self._peer.limit(seconds), self._dialer.pooled() as line:
                connection.take(line)
                return await self._run(connection, partial(connection.open, seconds + HELD_UP_MAX_S))
        except OSError as error:  # TimeoutError and ssl.SSLError are of this kind
            return not_connected(error)

    async def _run(self, connection: _Connection, step: Callable[[], RequestFailure | None]) -> RequestFailure | None:
        """Run a blocking ``step`` on the connection in a thread. A cancellation or exception closes the connection."""
        running = in_own_thread(step)
        try:
            return await asyncio.wrap_future(running)
        except BaseException:
            connection.interrupt()
            running.add_done_callback(lambda _: connection.close())
            self.close()  # if the network dropped this connection, it may have dropped all
            raise

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop()[1].close()

    def _connection(self, now: float) -> _Connection:
        """Return an idle connection that is still usable, or else a new one that the caller has to open."""
        while self._idle:
            since, connection = self._idle.pop(0)
            if now - since < _IDLE_MAX_S and connection.is_quiet():
                return connection
            connection.close()
        return _Connection(self._dialer.host, self._tls)


class _Connection:
    """A blocking connection to the store, for one large create at a time.

    While a thread is in `open` or `request`, other threads may only call `interrupt`.
    """

    def __init__(self, host: str, tls: ssl.SSLContext | None) -> None:
        """Remember the store's host. `take` and `open` make the connection."""
        self.reusable = False
        self._host = host
        self._tls = tls
        self._tcp: socket.socket | None = None
        self._stream: socket.socket | None = None  # the same connection, with TLS if the store uses it

    def take(self, line: socket.socket) -> None:
        """Take over a connected socket. The caller's object is left without a descriptor."""
        self._tcp = socket.socket(fileno=line.detach())

    def open(self, timeout_s: float) -> None:
        """Start TLS if the store uses that, and make the socket blocking. Blocks the calling thread. Raises OSError."""
        if (stream := self._tcp) is None:
            raise ValueError("the connection has no socket")
        stream.settimeout(timeout_s)
        if self._tls is not None:
            with stream.dup() as duplicate:
                stream = self._tls.wrap_socket(duplicate, server_hostname=self._host)
        stream.settimeout(None)
        self._stream = stream

    def request(self, head: bytes, body: bytes) -> RequestFailure | None:
        """Send one HTTP request, wait for its complete response, and return None if it succeeded.

        Afterwards, ``reusable`` says whether the connection can take another request.
        """
        self.reusable = sent = False
        if (stream := self._stream) is None:
            raise ValueError("the connection has to be opened first")
        responses = _Responses()
        try:
            with suppress(OSError):  # a server may answer and close the connection before it has read the body
                stream.sendall(head)
                sent = self._send_body(stream, body, responses)
            (failure, keep_alive), *others = responses.read(stream)
        except OSError:
            return RequestFailure("closed the connection early")
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            return RequestFailure("sent an incomplete response")
        if others or (failure is None and not sent):
            return RequestFailure("sent an unexpected response")
        if failure is not None:
            discard_on_close(stream)
        self.reusable = keep_alive and failure is None
        return failure

    def _send_body(self, stream: socket.socket, body: bytes, responses: _Responses) -> bool:
        """Send a body, and return True, unless the server answers first, for example that the object exists.

        Such an answer comes early, so the pieces between two checks grow.
        """
        rest = memoryview(body)
        size = _FIRST_PIECE_BYTES
        while rest:
            if not self.is_quiet() and responses.have_arrived(stream):
                return False
            stream.sendall(rest[:size])
            rest = rest[size:]
            size *= 2
        return True

    def announce(self) -> None:
        """Tell the line that this connection carries the calling task's create."""
        if self._tcp is not None:
            announce(self._tcp.fileno())

    def is_quiet(self) -> bool:
        """Return whether the server has neither closed the connection nor sent anything that is unread."""
        if self._tcp is None:
            return False
        poll = select.poll()
        poll.register(self._tcp, select.POLLIN)
        return not poll.poll(0)

    def interrupt(self) -> None:
        """Shut the socket down, so that a thread that is blocked on it returns with an error."""
        if self._tcp is not None:
            discard_on_close(self._tcp)
            with suppress(OSError):
                self._tcp.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection's sockets, as far as they were opened."""
        for each in filter(None, (self._stream, self._tcp)):
            each.close()


class _Responses:
    """A parser that collects the HTTP responses to one request from a blocking socket."""

    def __init__(self) -> None:
        self._parser: Any = httptools.HttpResponseParser(self)
        self._body = b""
        self._complete: list[tuple[RequestFailure | None, bool]] = []

    def read(self, stream: socket.socket) -> list[tuple[RequestFailure | None, bool]]:
        """Wait for a complete HTTP response, and return all responses that have arrived by then.

        Each is a pair of its failure, or None for a success, and whether the connection stays open.
        """
        while not self._complete:
            data = stream.recv(_RESPONSE_BYTES_MAX)
            if not data:
                raise ConnectionResetError
            self._parser.feed_data(data)
        return self._complete

    def have_arrived(self, stream: socket.socket) -> bool:
        """Parse what has arrived, without waiting, and return whether a response is complete."""
        stream.setblocking(False)
        try:
            with suppress(BlockingIOError, ssl.SSLWantReadError):  # only a part, or a message of TLS itself
                self.read(stream)
        finally:
            stream.setblocking(True)
        return bool(self._complete)

    def on_body(self, piece: bytes) -> None:
        """Keep the beginning of the response's body, which has the error code."""
        self._body = (self._body + piece)[:_RESPONSE_BYTES_MAX]

    def on_message_complete(self) -> None:
        """Record the result of a complete response, unless it is an interim one."""
        status = self._parser.get_status_code()
        if status >= HTTPStatus.OK:  # otherwise it is interim (RFC 9110, 15.2)
            failure = None if status < HTTPStatus.MULTIPLE_CHOICES else of_status(status, self._body.decode("latin-1"))
            self._complete.append((failure, self._parser.should_keep_alive()))

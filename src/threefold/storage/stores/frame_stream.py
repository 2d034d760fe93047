"""The client's end of a frame stream (kernel/protocols/frames.py): small creates on Threefold's storage server.

The stream connects in the background, and only to a server that has announced the protocol in an HTTP response. While
it is not connected, it accepts no creates, and the caller uses HTTP. Invariant 7 applies: when the connection ends or
an answer is overdue, every unanswered create is Unknown, and none is sent again from here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from hashlib import sha256
from typing import Any, Final, cast

import httptools

from threefold.kernel.clock import Clock
from threefold.kernel.network import tcp
from threefold.kernel.protocols import frames
from threefold.storage.stores.connection_observer import ObservedConnection
from threefold.storage.stores.failures import SILENT
from threefold.storage.stores.s3_direct import DirectS3
from threefold.storage.stores.store import CreateResult, StreamAnswers, StreamListener, Unknown
from threefold.storage.stores.time_limits import LOOK_INTERVAL_S, Deadline, Peer

# The pause after an attempt to connect. It doubles until a frame has created an object, because a proxy may accept the
# connection and still drop every create.
_RETRY_FIRST_S: Final = 0.25
_RETRY_MAX_S: Final = 60.0
_RESULTS: Final = {frames.CREATED: CreateResult.CREATED, frames.DECLINED: None}


class FrameStream:
    """A `CreateStream` that sends creates as frames over one connection to Threefold's storage server.

    ``http`` returns the store's current HTTP client for creates. ``root`` is the prefix of all keys.
    """

    def __init__(
        self,
        name: str,
        http: Callable[[], DirectS3 | None],
        listener: StreamListener,
        *,
        root: str,
        timeout_s: float,
        clock: Clock,
    ) -> None:
        """Prepare a stream to the store ``name``, without connecting yet. ``listener`` gets the answers."""
        self._name = name
        self._http = http
        self._listener = listener
        self._root = root
        self._timeout_s = timeout_s
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._session = self._rest = b""
        self._number = 0
        self._unwritten: list[bytes] = []
        self._pending: dict[bytes, tuple[int, int, float]] = {}  # by tag, oldest first: token, size, time of sending
        self._timer: asyncio.TimerHandle | None = None
        self._peer = Peer()
        self._overdue: tuple[bytes, Deadline] | None = None  # the oldest create's tag and limit, if it takes long
        self._created_at = 0.0  # when the server has last created an object
        self._connecting: asyncio.Task[None] | None = None
        self._retry_at = 0.0
        self._retry_s = _RETRY_FIRST_S

    def add(self, token: int, key: str, body: bytes, digest: bytes, now: float) -> bool:
        """Queue a create as a frame for the next `flush`, and return whether the stream has taken it.

        Returns False if the body is too large for a frame, or the stream is not connected. In the second case, it may
        start to connect in the background.
        """
        if self._transport is None or self._transport.is_closing():
            self._connect_soon(now)
            return False
        if len(body) > frames.BODY_BYTES_MAX:
            return False
        name = (self._root + key).encode()
        tag = frames.tag(self._session, self._number, name, digest)
        self._number += 1
        self._unwritten += (frames.HEAD.pack(len(body), len(name), tag), name, body)
        self._pending[tag] = (token, len(body), now)
        return True

    def flush(self) -> None:
        """Send the queued frames in one write, and start the timer for their answers."""
        if self._unwritten and self._transport is not None:
            self._transport.write(b"".join(self._unwritten))
            self._unwritten.clear()
            if self._timer is None:
                self._timer = self._loop.call_later(LOOK_INTERVAL_S, self._watch_oldest)

    def close(self) -> None:
        """End the stream permanently. The listener receives Unknown for every unanswered create."""
        self._retry_at = float("inf")
        if self._connecting is not None:
            self._connecting.cancel()
        self._disconnect("closed the connection early")

    def _received(self, data: bytes) -> None:
        """Decode the server's answers in ``data``, and pass them to the listener.

        An incomplete answer is kept for the next call. An answer that fits no pending create ends the connection.
        """
        data = self._rest + data
        whole = len(data) - len(data) % frames.ANSWER_BYTES
        self._rest = data[whole:]
        answers: StreamAnswers = []
        created = 0
        size = 0
        sent_at = 0.0
        for at in range(frames.TAG_BYTES, whole, frames.ANSWER_BYTES):
            try:
                result = _RESULTS[data[at : at + 1]]
                token, body_bytes, sent_at = self._pending.pop(data[at - frames.TAG_BYTES : at])
            except KeyError:
                self._disconnect("sent an unexpected response")
                break
            answers.append((token, result))
            if result is not None:
                created += 1
                size += body_bytes
        if self._overdue is not None and self._overdue[0] not in self._pending:
            self._cancel_deadline()
        self._peer.heard_at = self._loop.time()
        now = self._clock.monotonic()
        self._listener.answered(answers, now)
        if created:
            self._created_at = now
            self._retry_s = _RETRY_FIRST_S
            self._listener.measured(created, size, now - sent_at, None, now)

    def _watch_oldest(self) -> None:
        """Give the oldest unanswered create a time limit if it takes long. Its time counts from the previous create.

        The stream has a single timer, because a timer for each create would cost more than sending the create.
        """
        self._timer = None
        if not self._pending or self._transport is None:
            return
        self._timer = self._loop.call_later(LOOK_INTERVAL_S, self._watch_oldest)
        tag, (_, size, sent_at) = next(iter(self._pending.items()))
        age_s = self._clock.monotonic() - max(sent_at, self._created_at)
        if self._overdue is None and age_s >= LOOK_INTERVAL_S / 2:
            carrier = _OldestFrame(tcp.inode_of(self._transport.get_extra_info("socket")), size)
            deadline = Deadline(
                peer=self._peer,
                loop=self._loop,
                expire=self._time_out,
                seconds=self._timeout_s,
                carrier=carrier,
                size=size,
                age_s=age_s,
            )
            self._overdue = tag, deadline

    def _cancel_deadline(self) -> None:
        """End the time limit of the oldest create, if it has one."""
        if self._overdue is not None:
            self._overdue[1].cancel()
            self._overdue = None

    def _time_out(self) -> None:
        """End the connection, because its oldest create is late."""
        if (http := self._http()) is not None:
            http.pool.close_idle()  # the network may have dropped these connections too
        self._disconnect(SILENT)

    def _lost(self, transport: asyncio.Transport) -> None:
        """Handle the loss of a connection, if it is the one that the stream currently uses."""
        if transport is self._transport:
            self._disconnect("closed the connection early")

    def _disconnect(self, reason: str) -> None:
        """Abort the connection, and report every unanswered create to the listener as Unknown, with ``reason``."""
        transport = self._transport
        self._transport = None
        if transport is None:
            return
        if self._pending:
            tcp.reset(transport)
        else:
            transport.abort()
        self._cancel_deadline()
        if self._timer is not None:
            self._timer.cancel()
        pending = self._pending.values()
        self._pending = {}
        self._unwritten = []
        self._timer = None
        unknown = Unknown(f"{self._name} {reason}")
        now = self._clock.monotonic()
        self._listener.connected(False)
        for _, size, sent_at in pending:
            self._listener.measured(1, size, now - sent_at, unknown.reason, now)
        self._listener.answered([(token, unknown) for token, _, _ in pending], now)

    def _connect_soon(self, now: float) -> None:
        """Start to connect in the background, if the server offers frames and the pause between attempts is over."""
        http = self._http()
        if http is None or not http.pool.offers_frames:
            return
        if now >= self._retry_at and not self._busy:
            self._retry_at = now + self._retry_s
            self._retry_s = min(2 * self._retry_s, _RETRY_MAX_S)
            self._connecting = self._loop.create_task(self._connect(http))

    @property
    def _busy(self) -> bool:
        """Return whether the stream has a connection or is opening one, so that no further attempt is needed."""
        return self._transport is not None or (self._connecting is not None and not self._connecting.done())

    async def _connect(self, http: DirectS3) -> None:
        """Open a connection, upgrade it to a frame stream, and tell the listener when it is ready.

        A failure is not reported, because the creates over HTTP show whether the store works.
        """
        transport = None
        self._peer = http.pool.peer
        try:
            async with http.pool.opening_stream, self._peer.limit(self._timeout_s):
                protocol = _Protocol(http, self._loop.create_future(), self._received, self._lost)
                transport = await http.pool.connect(protocol)
                self._listener.requested()
                session = await protocol.opened
            if session and not transport.is_closing():
                self._transport = transport
                self._session = session
                self._number = 1
                self._rest = b""
                self._listener.connected(True)
        except OSError:  # TimeoutError and ssl.SSLError are of this kind
            return
        finally:
            if transport is not None and transport is not self._transport:
                transport.abort()


class _OldestFrame:
    """The `Carrier` of a stream's oldest create. Later frames are no progress: a stopped server's kernel takes them."""

    def __init__(self, inode: int, size: int) -> None:
        self._inode = inode
        self._size = size
        self._end: int | None = None  # when this many bytes are acknowledged, the frame has certainly arrived

    def __call__(self, connection: ObservedConnection, _age_s: float) -> float | None:
        """Return when the frame has last made progress on this connection, or None if it is not under way there."""
        if connection.inode != self._inode:
            return None
        info = connection.info
        if self._end is None:
            is_sending = info.unacked or info.notsent_bytes
            self._end = info.bytes_acked + self._size if is_sending else 0
        return connection.moved_at if info.bytes_acked < self._end else None


class _Protocol(asyncio.Protocol):
    """The asyncio protocol that upgrades a new connection to a frame stream, and then passes all data to ``received``.

    The future ``opened`` receives the session key, or no bytes if the stream cannot be used. After the upgrade, the
    client sends frame 0, which is empty, and the server declines it. So no commit waits for a proxy that passes the
    upgrade but no frames.
    """

    def __init__(
        self,
        http: DirectS3,
        opened: asyncio.Future[bytes],
        received: Callable[[bytes], None],
        lost: Callable[[asyncio.Transport], None],
    ) -> None:
        """Build the upgrade request for a new connection. ``lost`` is the callback for the connection's end."""
        self.opened = opened
        self._request, self._session_key = http.upgrade_request()
        self._received = received
        self._lost = lost
        self._parser: Any = httptools.HttpResponseParser(self)
        self._session = self._expected = b""
        self._step: Callable[[bytes], None] = self._read_response

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the HTTP request for the upgrade to a frame stream."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        """Pass the data to the current step: the HTTP response, the answer to frame 0, or the open stream."""
        self._step(data)

    def connection_lost(self, _exc: Exception | None) -> None:
        """Fail the handshake if it is still open, and tell the stream that its connection has ended."""
        self._decide(b"")
        self._lost(self._transport)

    def _read_response(self, data: bytes) -> None:
        """Parse the HTTP response to the upgrade request, and send the test frame 0 if the server has upgraded."""
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            tag = frames.tag(self._session, 0, b"", sha256().digest())
            self._expected = tag + frames.DECLINED
            self._step = self._read_first_answer
            self._transport.write(frames.HEAD.pack(0, 0, tag))
        except httptools.HttpParserError:
            self._decide(b"")

    def _read_first_answer(self, data: bytes) -> None:
        """Check the server's answer to the test frame 0, which may arrive in pieces. The right one opens the stream."""
        if data == self._expected:
            self._step = self._received
            self._decide(self._session)
        elif not self._expected.startswith(data):
            self._decide(b"")
        self._expected = self._expected[len(data) :]

    def on_header(self, name: bytes, value: bytes) -> None:
        """Derive the session key if this header of the HTTP response carries the server's nonce."""
        if name.lower() == frames.NONCE_HEADER.encode():
            self._session = self._session_key(value.decode("latin-1"))

    def on_headers_complete(self) -> None:
        """Give up the stream unless the server has answered "101 Switching Protocols"."""
        if self._parser.get_status_code() != 101:
            self._decide(b"")

    def _decide(self, session: bytes) -> None:
        """Report the result of the handshake, once: the session key, or no bytes if the stream cannot be used."""
        if not self.opened.done():
            self.opened.set_result(session)

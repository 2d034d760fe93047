"""Sends SFTP requests over one SSH channel, and releases what each operation has opened.

asyncssh's own SFTP client waits for each reply, or promises no order. A create needs several requests in a fixed order
within one round trip. All requests of one turn of the event loop leave together.

A *window* limits the chunks that transfers have in flight, so that a small request never waits behind many of them. All
requests share one TCP connection. The window grows while replies come almost as fast as the quickest one has, and
shrinks when they queue. So it follows the line's rate.
"""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections.abc import Callable
from math import inf
from typing import Final, Self, TypeVar

import asyncssh

from threefold.kernel.clock import Clock
from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.packets import PacketType, SftpReply, SftpRequest
from threefold.storage.stores.sftp.sftp_failures import CLOSED, INVALID, SftpFailure

T = TypeVar("T")
_MIN_CHUNKS: Final = 2.0
_FIRST_CHUNKS: Final = 4.0
_MAX_CHUNKS: Final = 256


_HEAD: Final = struct.Struct(">IBI")  # length, type, number
_MAX_REPLY_BYTES: Final = 4 << 20
_MAX_OPERATIONS: Final = 48  # each has several files open, and a server's process may usually have 1024

Pending = asyncio.Future[SftpReply | None]  # None: the session has ended without the reply


class TransferWindow:
    """The chunks in flight in one direction of one session. They queue for about ``queue_s`` at most."""

    def __init__(self, queue_s: float, clock: Clock) -> None:
        self._queue_s = queue_s
        self._clock = clock
        self._size = _FIRST_CHUNKS
        self.has_queue = False  # whether the last reply was late
        self._in_flight = 0
        self._quickest_s = inf
        self._turn = asyncio.Lock()  # concurrent transfers take turns
        self._answered = asyncio.Event()

    async def send(self, send_chunk: Callable[[], asyncio.Future[T]]) -> asyncio.Future[T]:
        """Call ``send_chunk`` as soon as the window has room, and return the future of its reply."""
        async with self._turn:
            while self._in_flight >= self._size:
                self._answered.clear()
                await self._answered.wait()
            reply = send_chunk()
        self._in_flight += 1
        sent_at = self._clock.monotonic()
        is_used = 2 * self._in_flight >= self._size
        reply.add_done_callback(lambda _: self._adapt(self._clock.monotonic() - sent_at, is_used))
        return asyncio.shield(reply)  # the chunk of a cancelled transfer is still in flight

    def _adapt(self, took_s: float, was_used: bool) -> None:
        """Count one reply. Within a round trip, the window doubles or halves at most."""
        self._in_flight -= 1
        self._answered.set()
        self._quickest_s = min(self._quickest_s, took_s)
        self.has_queue = took_s > self._quickest_s + self._queue_s
        if self.has_queue:
            self._size = max(self._size - 0.5, _MIN_CHUNKS)
        elif was_used:
            self._size = min(self._size + 1, _MAX_CHUNKS)


class SftpSession(asyncssh.SSHClientSession[bytes]):
    """One SFTP session, which on OpenSSH is one process of the server."""

    def __init__(self, queue_s: float, clock: Clock) -> None:
        """Prepare a session whose transfers queue for ``queue_s`` on the line."""
        self.extensions: frozenset[str] = frozenset()
        self.keeps_order = False  # whether the server finishes each request before it begins the next
        self.failure: SftpFailure | None = None  # why the session has ended
        self.waited_s = 0.0  # for how long it has owed replies without sending any
        self._has_received = False
        self.uploads = TransferWindow(queue_s, clock)
        self.downloads = TransferWindow(queue_s, clock)
        self.places = asyncio.Semaphore(_MAX_OPERATIONS)
        self.exchanges: set[Exchange] = set()
        self._loop = asyncio.get_running_loop()
        self._channel: asyncssh.SSHClientChannel[bytes]
        self._numbers = itertools.count(packets.VERSION)  # the first packets have the version in the number's place
        self._waiting: dict[int, tuple[PacketType, Pending, Exchange | None]] = {}
        self._outgoing: list[bytes] = []
        self._incoming = bytearray()

    @property
    def is_waiting(self) -> bool:
        """Return whether the server owes a reply."""
        return bool(self._waiting)

    def count_wait(self, seconds: float) -> bool:
        """Update ``waited_s``, ``seconds`` after the last call, and return whether bytes have arrived since."""
        has_received = self._has_received
        self._has_received = False
        self.waited_s = self.waited_s + seconds if self._waiting and not has_received else 0.0
        return has_received

    async def start(self) -> None:
        """Agree on the protocol's version, and learn the server's extensions."""
        reply = await self.send(SftpRequest(PacketType.INIT, b"", PacketType.VERSION))
        if reply is None:
            raise SftpFailure(CLOSED)
        self.extensions = reply.extensions()

    def send(self, request: SftpRequest, owner: Exchange | None = None) -> Pending:
        """Queue a request. If it opens a file, ``owner`` gets the handle."""
        pending: Pending = self._loop.create_future()
        if self.failure:
            pending.set_result(None)
            return pending
        number = next(self._numbers) % 2**32
        self._waiting[number] = (request.success, pending, owner)
        if not self._outgoing:
            self._loop.call_soon(self._flush)
        self._outgoing.append(request.encode(number))
        return pending

    def _flush(self) -> None:
        """Write the queued requests to the channel."""
        data = b"".join(self._outgoing)
        self._outgoing.clear()
        try:
            self._channel.write(data)
        except OSError:
            self.end(SftpFailure(CLOSED))

    def end(self, failure: SftpFailure) -> None:
        """Let all waiting and later requests fail."""
        self.failure = self.failure or failure
        for _, pending, _ in self._waiting.values():
            if not pending.done():
                pending.set_result(None)
        self._waiting.clear()

    def connection_made(self, chan: asyncssh.SSHClientChannel[bytes]) -> None:
        """Take the channel that asyncssh has opened."""
        self._channel = chan
        self.keeps_order = "OpenSSH" in chan.get_extra_info("server_version", "")

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 (asyncssh's signature)
        """End the session, because its channel has closed."""
        self.end(SftpFailure(CLOSED))

    def data_received(self, data: bytes, datatype: int | None) -> None:
        """Deliver the replies that are complete. Data with a type is the server's stderr."""
        if datatype is not None or self.failure:
            return
        self._has_received = True
        self._incoming += data
        try:
            while len(self._incoming) >= _HEAD.size:
                length, kind, number = _HEAD.unpack_from(self._incoming)
                if length > _MAX_REPLY_BYTES or number not in self._waiting:
                    raise struct.error("not a reply")
                end = 4 + length
                if len(self._incoming) < end:
                    return
                self._deliver(kind, number, SftpReply(kind, bytes(self._incoming[_HEAD.size : end])))
                del self._incoming[:end]
        except struct.error:
            self.end(SftpFailure(INVALID))

    def _deliver(self, kind: int, number: int, reply: SftpReply) -> None:
        """Give a reply to the request with its number."""
        success, pending, owner = self._waiting[number]
        if reply.ok and kind != success:
            raise struct.error("the reply does not fit its request")
        if kind == PacketType.HANDLE and owner:
            owner.finish_with(packets.close(reply.value()))
        del self._waiting[number]
        if not pending.done():
            pending.set_result(reply)


class Exchange:
    """The requests of one operation. Its end closes their handles, also those that arrive after a cancellation."""

    def __init__(self, session: SftpSession) -> None:
        self.session = session
        self._last_requests: list[SftpRequest] = []
        session.exchanges.add(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.finish()

    def send(self, request: SftpRequest) -> Pending:
        """Send a request without waiting. `reply` gives its result."""
        if self not in self.session.exchanges:  # its handles may belong to other files by now
            raise SftpFailure(CLOSED)
        return self.session.send(request, self)

    async def reply(self, pending: Pending) -> SftpReply:
        """Wait for the reply to a request. Raises SftpFailure if the session ends before."""
        reply = await pending
        if reply is None:
            raise (self.session.failure or SftpFailure(CLOSED)).copy()
        return reply

    async def ask(self, request: SftpRequest) -> SftpReply:
        """Send one request, and return its reply."""
        return await self.reply(self.send(request))

    async def in_order(self, *requests: SftpRequest) -> list[SftpReply]:
        """Have the server perform the requests one after the other, also after one has failed.

        On OpenSSH this takes one round trip. Another server may work in parallel, and so gets one request at a time.
        """
        if not self.session.keeps_order:
            return [await self.ask(each) for each in requests]
        sent = [self.send(each) for each in requests]
        return [await self.reply(each) for each in sent]

    def finish_with(self, request: SftpRequest) -> None:
        """Send a request when the operation ends, before those that were given earlier. Its reply is ignored."""
        self._last_requests.append(request)
        if self not in self.session.exchanges:
            self.finish()

    def finish(self) -> None:
        """End the operation, without waiting for the server."""
        self.session.exchanges.discard(self)
        while self._last_requests:
            self.session.send(self._last_requests.pop())

"""A TCP proxy that injects faults between a client and a real server on this machine.

It runs in a thread of its own, so both synchronous and asynchronous tests can use it. For HTTP, it reads each request
completely, forwards it or not, and returns, changes or drops the response. ``raw=True`` forwards the bytes of any
protocol, such as PostgreSQL's, and supports CUT, BLACK_HOLE and DELAY.

    with FaultProxy(server_port) as proxy:
        proxy.do(Fault.LOSE_REPLY, times=1)   # the next request is applied, but its response is lost
        proxy.do(Fault.ANSWER, status=503)    # all requests until the next change; nothing is forwarded
        proxy.heal()

``proxy.selector`` selects the fault of each request by its head, if `do` has not set one.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass
from enum import Enum
from types import TracebackType
from typing import Any, Self, TypeVar

from tests.support.waiting import delay, forever

T = TypeVar("T")


class Fault(Enum):
    NONE = "none"
    CUT = "cut"  # all connections are closed without a response
    BLACK_HOLE = "black hole"  # connections stay open, but nothing is forwarded or returned
    DELAY = "delay"  # forwarded after ``seconds``
    ANSWER = "answer"  # the proxy responds with ``status`` and ``code``; nothing is forwarded
    LOSE_REPLY = "lose reply"  # forwarded and applied; the connection closes instead of the response
    HALF_BODY = "half body"  # forwarded; the response ends in the middle of its body
    STALL = "stall"  # forwarded; a large response stops in the middle, and the connection stays open
    SLOW_FIRST = "slow first byte"  # forwarded and applied immediately; the response begins after ``seconds``
    WRONG_BYTES = "wrong bytes"  # forwarded; one byte in the middle of the response's body is changed
    STALE_LIST = "stale list"  # a listing returns its first response again


@dataclass(frozen=True, slots=True)
class Act:
    """What happens to a request."""

    fault: Fault
    seconds: float = 0.0
    status: int = 503
    code: str = ""
    body: bytes = b""
    min_bytes: int = 64 * 1024  # the smallest response that STALL affects

    def answer(self) -> bytes:
        """``body``, or by default the error that S3, GCS and Azure return with ``code``."""
        error = f"<?xml version='1.0'?><Error><Code>{self.code}</Code><Message>fault</Message></Error>".encode()
        body = self.body or error
        head = f"HTTP/1.1 {self.status} Fault\r\nContent-Type: application/xml\r\nContent-Length: {len(body)}\r\n\r\n"
        return head.encode() + body


FINE = Act(Fault.NONE)


class FaultProxy:
    """Listens on ``port`` within the context. ``target``: the real server's port, or 0 if only ANSWER is used."""

    def __init__(self, target: int = 0, *, host: str = "127.0.0.1", raw: bool = False) -> None:
        self._target = (host, target)
        self._raw = raw
        self._act, self._times = FINE, 0
        self.selector: Callable[[str], Act] | None = None
        self._listings: dict[bytes, bytes] = {}  # by request line: the first reply
        self._links: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.port = 0
        self.requests = 0  # all requests, with or without faults
        self.stalled = 0  # the number of stalled responses
        self.heads: list[str] = []  # the request lines and headers

    def do(
        self,
        fault: Fault,
        *,
        times: int = -1,
        seconds: float = 0.0,
        status: int = 503,
        code: str = "",
        body: bytes = b"",
    ) -> None:
        """Sets the fault of the next ``times`` requests (raw: connections). -1: until the next change."""
        self._act, self._times = Act(fault, seconds, status, code, body), times
        if fault is Fault.CUT:
            self._call(self._cut())

    def heal(self) -> None:
        self._act, self._times = FINE, 0

    def __enter__(self) -> Self:
        self._thread.start()
        server = self._call(asyncio.start_server(self._accept, "127.0.0.1", 0))
        self._server = server
        self.port = server.sockets[0].getsockname()[1]
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._call(self._end())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(5)
        self._loop.close()

    @property
    def links(self) -> Collection[object]:
        """Returns the open connections of clients."""
        return self._links

    def _call(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(5)

    async def _end(self) -> None:
        """Runs in the thread of the loop, because asyncio's servers are not thread-safe."""
        self._server.close()
        await self._cut()

    async def _cut(self) -> None:
        for link in self._links:
            link.cancel()
        await asyncio.gather(*self._links, return_exceptions=True)

    def _next(self, head: str = "") -> Act:
        if self._times == 0:
            self._act = FINE
        self._times -= 1
        if self._act is FINE and self.selector is not None:
            return self.selector(head)
        return self._act

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        link = asyncio.current_task()
        assert link is not None
        self._links.add(link)
        ends = [writer]
        try:
            await (self._pipe_raw if self._raw else self._pipe_http)(reader, writer, ends)
        except (OSError, EOFError, asyncio.CancelledError):
            pass
        finally:
            self._links.discard(link)
            for end in ends:
                end.transport.abort()

    async def _pipe_http(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: list[asyncio.StreamWriter]
    ) -> None:
        upstream = None
        while True:
            request = await _message(reader)
            self.requests += 1
            head = request.split(b"\r\n\r\n", 1)[0].decode()
            self.heads.append(head)
            act = self._next(head)
            fault = act.fault
            if fault is Fault.CUT:
                return
            if fault is Fault.BLACK_HOLE:
                await forever()
            if fault is Fault.ANSWER:
                writer.write(act.answer())
                continue
            if fault is Fault.DELAY:
                await delay(act.seconds)
            if upstream is None:  # connects only when needed: ANSWER works without a server
                back, upstream = await asyncio.open_connection(*self._target)
                ends.append(upstream)
            upstream.write(request)
            reply = await _message(back, reply_to=request)
            line = request.split(b"\r\n", 1)[0]
            if (b"list-type=2" in line or b"comp=list" in line) and reply[9:12] == b"200":
                first = self._listings.setdefault(line, reply)
                reply = first if fault is Fault.STALE_LIST else reply
            body = reply.index(b"\r\n\r\n") + 4
            middle = body + (len(reply) - body) // 2
            if fault is Fault.LOSE_REPLY:
                return
            if fault is Fault.SLOW_FIRST:
                await delay(act.seconds)
            if fault is Fault.WRONG_BYTES and middle < len(reply):
                reply = reply[:middle] + bytes([reply[middle] ^ 0x11]) + reply[middle + 1 :]
            if fault is Fault.HALF_BODY:
                writer.write(reply[:middle])
                await writer.drain()
                return
            if fault is Fault.STALL and len(reply) > act.min_bytes:
                self.stalled += 1
                writer.write(reply[:middle])
                await writer.drain()
                await forever()
            writer.write(reply)
            await writer.drain()

    async def _pipe_raw(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: list[asyncio.StreamWriter]
    ) -> None:
        self.requests += 1
        if self._next().fault is Fault.CUT:
            return
        back, upstream = await asyncio.open_connection(*self._target)
        ends.append(upstream)

        async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            while data := await source.read(65536):
                if self._act.fault is Fault.BLACK_HOLE:
                    await forever()
                if self._act.fault is Fault.DELAY:
                    await delay(self._act.seconds)
                sink.write(data)
                await sink.drain()

        pumps = [asyncio.ensure_future(pump(reader, upstream)), asyncio.ensure_future(pump(back, writer))]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for one in pumps:
                one.cancel()


async def _message(reader: asyncio.StreamReader, *, reply_to: bytes = b"") -> bytes:
    """Reads one HTTP/1.1 request or response, head and body."""
    head = await reader.readuntil(b"\r\n\r\n")
    fields = {
        name.strip().lower(): value.strip()
        for name, _, value in (line.partition(b":") for line in head.split(b"\r\n")[1:])
    }
    status = head[9:12] if reply_to else b""
    if reply_to.startswith(b"HEAD ") or status in {b"204", b"304"}:
        return head
    if fields.get(b"expect", b"").lower() == b"100-continue":
        raise EOFError
    if fields.get(b"transfer-encoding", b"").lower() == b"chunked":
        body = b""
        while True:
            line = await reader.readuntil(b"\r\n")
            size = int(line.split(b";")[0], 16)
            body += line + await reader.readexactly(size + 2)
            if size == 0:
                return head + body
    return head + await reader.readexactly(int(fields.get(b"content-length", b"0")))

"""HTTP requests and replies, and the encoding of a reply's head. http.py implements the connections."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Protocol

# The most frequent header names, as clients spell them: a lookup is cheaper than decoding.
_NAMES = {
    form.encode(): name
    for name in ("host", "authorization", "content-length", "if-none-match", "x-amz-content-sha256", "x-amz-date")
    for form in (name, name.title())
}
_STATUS_LINES = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus}


class Disconnected(Exception):
    """The client disconnected before the request was complete or the response was sent."""


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """An HTTP response. ``length`` is the size of a streamed ``body``, or of the body that a HEAD response omits."""

    status: int
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes | AsyncIterator[bytes] = b""
    length: int | None = None


class Sender(Protocol):
    """The connection of a request."""

    address: str
    secure: bool

    async def wait_for_more(self, request: Request) -> None:
        """Wait until more of the body has arrived. Raises Disconnected."""
        ...


@dataclass(slots=True, eq=False)
class Request:
    """A request whose body may still be arriving. Header names are lower-case, values Latin-1."""

    connection: Sender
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


Handler = Callable[[Request], Awaitable[HttpResponse]]
# Called for a request that has arrived completely. If it returns True, it calls the second argument with the reply, at
# once or later. If it returns False, it has done nothing, and `Handler` is called.
NowaitHandler = Callable[[Request, Callable[[HttpResponse], None]], bool]


class Upgraded(Protocol):
    """The protocol to which a connection has switched."""

    def received(self, data: bytes) -> None:
        """Handle bytes that the client has sent after the upgrade."""

    def end_when_idle(self) -> None:
        """Close the connection for a shutdown, once the work in progress has been answered."""


# Called for a request with an Upgrade header. If it returns None, it has done nothing, and `Handler` is called.
UpgradeHandler = Callable[[Request, asyncio.Transport], Upgraded | None]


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

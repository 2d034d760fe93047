"""Just enough SIP (RFC 3261) over UDP on loopback for the demo: a contact centre that answers, and a caller."""

from __future__ import annotations

import asyncio
import re
import socket
from dataclasses import dataclass
from typing import Any, Final, cast

LOOPBACK: Final = "127.0.0.1"
_ECHOED: Final = ("via:", "record-route:", "from:", "call-id:", "cseq:")
_RETRANSMIT_S: Final = 0.5
_MAX_DATAGRAM_BYTES: Final = 65535


class ContactCentre(asyncio.DatagramProtocol):
    """Answers every request with 200 while it is ``up``. ``received``: the methods that it has answered."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.up = True
        self.received: list[str] = []
        self.address = ""
        self._transport: asyncio.DatagramTransport | None = None

    async def listen(self) -> None:
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, local_addr=(LOOPBACK, 0))

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.DatagramTransport", transport)
        self.address = f"sip:{LOOPBACK}:{transport.get_extra_info('sockname')[1]}"

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        if not self.up or self._transport is None:
            return
        request = data.decode(errors="replace")
        self.received.append(request.partition(" ")[0])
        if self.received[-1] != "ACK":
            to = _header(request, "To")
            echoed = [line for line in request.split("\r\n") if line.lower().startswith(_ECHOED)]
            own = [f"To: {to}" if ";tag=" in to else f"To: {to};tag={self.name}", f"Contact: <{self.address}>"]
            self._transport.sendto(_message("SIP/2.0 200 OK", *echoed, *own, f"Server: {self.name}"), addr)


@dataclass(slots=True)
class Call:
    """One call through the proxy at ``port``. Close it, or use `hang_up`."""

    port: int
    call_id: str
    _answer: str = ""
    _line: socket.socket | None = None

    async def dial(self, within: float) -> str | None:
        """Send an INVITE. Returns the name of the centre that has answered."""
        self._answer = await self._request("INVITE", 1, within)
        if not self._answer:
            return None
        self._open().send(self._text("ACK", 1))
        return _header(self._answer, "Server") if self._answer.startswith("SIP/2.0 200") else None

    async def hang_up(self, within: float) -> str | None:
        """End an answered call. Returns the name of the centre that has confirmed it."""
        try:
            answered = self._answer.startswith("SIP/2.0 200")
            return (_header(await self._request("BYE", 2, within), "Server") or None) if answered else None
        finally:
            self.close()

    def close(self) -> None:
        if self._line is not None:
            self._line.close()

    def _open(self) -> socket.socket:
        if self._line is None:
            self._line = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            self._line.setblocking(False)
            self._line.connect((LOOPBACK, self.port))
        return self._line

    async def _request(self, method: str, number: int, within: float) -> str:
        """The final response; empty if there is none in time."""
        line, loop = self._open(), asyncio.get_running_loop()
        repeats = [
            loop.call_later(attempt * _RETRANSMIT_S, _send, line, self._text(method, number))
            for attempt in range(int(within / _RETRANSMIT_S) + 1)
        ]
        try:
            async with asyncio.timeout(within):
                while True:
                    response = (await loop.sock_recv(line, _MAX_DATAGRAM_BYTES)).decode(errors="replace")
                    if not response.startswith("SIP/2.0 1") and _header(response, "CSeq") == f"{number} {method}":
                        return response
        except OSError:  # a timeout, or the proxy is not running
            return ""
        finally:
            for repeat in repeats:
                repeat.cancel()

    def _text(self, method: str, number: int) -> bytes:
        own, service = f"{LOOPBACK}:{self._open().getsockname()[1]}", f"sip:service@{LOOPBACK}:{self.port}"
        route = _header(self._answer, "Record-Route")
        return _message(
            f"{method} {_header(self._answer, 'Contact').strip('<>') or service} SIP/2.0",
            f"Via: SIP/2.0/UDP {own};branch=z9hG4bK{self.call_id}{method if route else ''}",
            *([f"Route: {route}"] if route else []),
            "Max-Forwards: 70",
            f"From: <sip:customer@{own}>;tag={self.call_id[:8]}",
            f"To: {_header(self._answer, 'To') or f'<{service}>'}",
            f"Call-ID: {self.call_id}",
            f"CSeq: {number} {method}",
            f"Contact: <sip:customer@{own}>",
        )


def _send(line: socket.socket, data: bytes) -> None:
    try:
        line.send(data)
    except OSError:
        return  # reported by the next receive, or as a timeout


def _header(message: str, name: str) -> str:
    found = re.search(rf"^{name}:\s*(.*?)\r$", message, re.MULTILINE | re.IGNORECASE)
    return found[1] if found else ""


def _message(*lines: str) -> bytes:
    return "\r\n".join((*lines, "Content-Length: 0", "", "")).encode()

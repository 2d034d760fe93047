"""A telephone system with two contact centres on loopback: Kamailio if it is installed, else a webhook's receiver.

The contact centres that answer and the caller speak just enough SIP (RFC 3261) over UDP for the demo.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import socket
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any, Final, cast

from threefold.features.calls.switch_record import Centre
from threefold.host.init.create import free_ports
from threefold.host.up.supervised_child import Child, accepts_connections, wait_until_ready
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk import secret_file
from threefold.kernel.protocols.webhook_signature import verify_signature

LOOPBACK: Final = "127.0.0.1"
_ECHOED: Final = ("via:", "record-route:", "from:", "call-id:", "cseq:")
_RETRANSMIT_S: Final = 0.5
_MAX_DATAGRAM_BYTES: Final = 65535


_RING_S: Final = 2.0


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
class SipCall:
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


class TelephoneSystem(ABC):
    """The demo's telephone system, with its two contact centres. ``name`` describes it for people."""

    name: str

    def __init__(self, folder: Path, port: int) -> None:
        self.folder = folder.absolute()
        self.port = port
        self.main = ContactCentre("main")
        self.second = ContactCentre("second")
        self.secret = SystemClock().new_id()
        secret_file.replace(self.folder / "secret", self.secret + "\n")

    @property
    def settings(self) -> str:
        """The section for threefold.toml."""
        values = {**self._connector(f"file:{self.folder / 'secret'}"), "automatic": True}
        return "[calls]\n" + "".join(
            f"{key} = {json.dumps(each, ensure_ascii=False)}\n" for key, each in values.items()
        )

    def take_main_down(self) -> None:
        self.main.up = False

    def bring_main_up(self) -> None:
        self.main.up = True

    @abstractmethod
    async def place_call(self, within: float = _RING_S) -> Centre | None:
        """The centre that has answered a new call; None if nobody has."""

    @abstractmethod
    async def start(self) -> None: ...

    @abstractmethod
    async def stop(self) -> None: ...

    @abstractmethod
    def _connector(self, secret: str) -> dict[str, str]: ...


class KamailioSystem(TelephoneSystem):
    """Runs the configuration of docs/howto/switch-calls.md, with loopback addresses."""

    name = "Kamailio"

    def __init__(self, folder: Path, port: int, sip_port: int, program: str) -> None:
        super().__init__(folder, port)
        self.sip_port = sip_port
        self.child: Child | None = None
        self._program = program
        self.configuration = (
            files("threefold_crm.demo")
            .joinpath("kamailio.cfg")
            .read_text()
            .replace("10.0.0.5:5060", f"{LOOPBACK}:{sip_port}")
            .replace("10.0.0.5:5071", f"{LOOPBACK}:{port}")
            .replace("10.0.0.0/8", f"{LOOPBACK}/32")
            .replace("/etc/kamailio/", "")  # the list is then beside the configuration
        )

    def _connector(self, secret: str) -> dict[str, str]:
        url = f"http://{LOOPBACK}:{self.port}/RPC"
        return {"kamailio": url, "token": secret, "main": self.main.address, "second": self.second.address}

    async def start(self) -> None:
        """Start Kamailio, also after `stop`. Calls then go to the main centre. Raises Unavailable."""
        (self.folder / "dispatcher.list").write_text(f"1 {self.main.address} 0\n1 {self.second.address} 4\n")
        (self.folder / "kamailio.cfg").write_text(self.configuration)
        process = await asyncio.create_subprocess_exec(
            *(self._program, "-DD", "-E", "-m", "16", "-f", self.folder / "kamailio.cfg"),
            *("-Y", self.folder, "-w", self.folder),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            env={**os.environ, "CALLS_TOKEN": self.secret},
            start_new_session=True,
        )
        self.child = Child("Kamailio", process, lambda *_: None)
        await wait_until_ready(accepts_connections(f"{LOOPBACK}:{self.port}"), self.child, "it accepted requests")

    async def stop(self) -> None:
        if self.child is not None:
            await self.child.stop(within=2)

    async def place_call(self, within: float = _RING_S) -> Centre | None:
        with closing(SipCall(self.sip_port, SystemClock().new_id())) as call:
            answered = await call.dial(within)
            await call.hang_up(within)
        return "main" if answered == "main" else "second" if answered == "second" else None


class WebhookSystem(TelephoneSystem):
    """Verifies the signature of each request, and remembers where calls go."""

    name = "a simulated telephone system with a webhook"
    _to: Centre = "main"
    _server: asyncio.Server | None = None

    def _connector(self, secret: str) -> dict[str, str]:
        return {"webhook": f"http://{LOOPBACK}:{self.port}/calls", "secret": secret}

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._receive, LOOPBACK, self.port)

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()

    async def place_call(self, within: float = _RING_S) -> Centre | None:
        del within
        return self._to if (self.main if self._to == "main" else self.second).up else None

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError, ValueError, LookupError, asyncio.LimitOverrunError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            headers = dict(re.findall(r"^([\w-]+): (.*)\r$", head, re.MULTILINE))
            body = await reader.readexactly(int(headers["content-length"]))
            now = int(SystemClock().now().timestamp())
            genuine = verify_signature(self.secret, headers.get("webhook-signature", ""), body, now)
            if genuine:
                self._to = json.loads(body)["to"]
            writer.write(b"HTTP/1.1 %b\r\nContent-Length: 0\r\n\r\n" % (b"200 OK" if genuine else b"403 Forbidden"))


def find_kamailio() -> str | None:
    return shutil.which("kamailio") or shutil.which("kamailio", path="/usr/sbin:/usr/local/sbin")


@asynccontextmanager
async def telephone_system(
    folder: Path, *, kamailio: bool = True, free_port: Callable[[], int] = lambda: free_ports(1)[0]
) -> AsyncIterator[TelephoneSystem]:
    """Start the system, with its files in ``folder``. ``kamailio``: whether it is used if it is installed."""
    await asyncio.to_thread(folder.mkdir, parents=True, exist_ok=True)
    program = find_kamailio() if kamailio else None
    system = (
        KamailioSystem(folder, free_port(), free_port(), program) if program else WebhookSystem(folder, free_port())
    )
    async with AsyncExitStack() as stack:
        for centre in (system.main, system.second):
            await centre.listen()
            stack.callback(centre.close)
        stack.push_async_callback(system.stop)
        await system.start()
        yield system

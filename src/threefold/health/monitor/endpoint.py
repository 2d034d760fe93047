"""Serves /metrics, /livez and /readyz for one process.

The server runs in the event loop that does the process's work, so a loop that hangs does not answer /livez. All answers
come from memory. A busy port or an unwritable target file is logged and retried; it never ends the process.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import parse_qs

from threefold.health.monitor.address import MetricsAddress, listen_on_first, parse_address
from threefold.health.monitor.exposition import CONTENT_TYPE, load_library, render
from threefold.health.monitor.target_file import TargetFile
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.installation import TARGETS_VARIABLE
from threefold.kernel.output.metrics import Metric, Sample
from threefold.kernel.report import Report
from threefold.kernel.version import version

LISTEN_VARIABLE: Final = "THREEFOLD_METRICS_LISTEN"
_RETRY_S: Final = 10.0
_REQUEST_TIMEOUT_S: Final = 10.0
_MAX_CONNECTIONS: Final = 64

BUILD = Metric("threefold_build_info", "Always 1, with the labels `process` and `version`.")
READY = Metric("threefold_ready", "1 if /readyz answers with status 200.")


@dataclass(frozen=True, slots=True, eq=False)
class _Publisher:
    samples: Callable[[], Iterable[Sample]]
    not_ready: Callable[[], str]
    system: str


class Endpoint:
    """The answers of one process. ``retired``: its work has ended for good, so its target file is removed with it."""

    def __init__(self, process: str, clock: Clock) -> None:
        self.retired = False
        self._version = version()
        self._process = process
        self._clock = clock
        self._publishers: list[_Publisher] = []
        self._connections = 0

    @contextmanager
    def publishing(
        self, samples: Callable[[], Iterable[Sample]], not_ready: Callable[[], str], *, system: str = ""
    ) -> Iterator[None]:
        """Publish ``samples`` until the block ends. ``not_ready`` returns a reason, or "". Neither may block."""
        publisher = _Publisher(samples, not_ready, system)
        self._publishers.append(publisher)
        try:
            yield
        finally:
            self._publishers.remove(publisher)

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one request, and close the connection."""
        self._connections += 1
        try:
            with suppress(OSError, EOFError, asyncio.LimitOverrunError, asyncio.CancelledError):
                if self._connections <= _MAX_CONNECTIONS:
                    async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                        response = await self._response(await reader.readuntil(b"\r\n\r\n"))
                        if not writer.is_closing():
                            writer.write(response)
                            writer.close()
                            await writer.wait_closed()
        finally:
            self._connections -= 1
            writer.transport.abort()

    async def _response(self, request: bytes) -> bytes:
        method, _, rest = request.decode("latin-1").partition(" ")
        status, body = await self._answer(method, rest.partition(" ")[0])
        head = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {CONTENT_TYPE}\r\nAllow: GET, HEAD\r\n"
            f"Content-Length: {len(body)}\r\nCache-Control: no-store\r\nConnection: close\r\n\r\n"
        )
        return head.encode() + (b"" if method == "HEAD" else body)

    async def _answer(self, method: str, target: str) -> tuple[HTTPStatus, bytes]:
        if method not in {"GET", "HEAD"}:
            return HTTPStatus.METHOD_NOT_ALLOWED, b"use GET\n"
        path, _, query = target.partition("?")
        if path == "/metrics":
            return HTTPStatus.OK, await self._metrics()
        if path == "/livez":
            return HTTPStatus.OK, b"alive\n"
        if path == "/readyz":
            reasons = self._not_ready(parse_qs(query).get("system"))
            return (HTTPStatus.SERVICE_UNAVAILABLE, reasons.encode()) if reasons else (HTTPStatus.OK, b"ready\n")
        return HTTPStatus.NOT_FOUND, b"not found; the paths are /metrics, /livez and /readyz\n"

    def _not_ready(self, systems: list[str] | None) -> str:
        chosen = [each for each in self._publishers if systems is None or each.system in systems]
        if not chosen or set(systems or ()) - {each.system for each in chosen}:
            return "system not found\n" if self._publishers else "starting\n"
        return "".join(f"{each.system or self._process}: {why}\n" for each in chosen if (why := each.not_ready()))

    async def _metrics(self) -> bytes:
        await load_library()
        samples: defaultdict[Metric, list[Sample]] = defaultdict(list)
        ready = bool(self._publishers)
        for publisher in list(self._publishers):
            system = {"system": publisher.system} if publisher.system else {}
            for metric, value, labels in publisher.samples():
                samples[metric].append(Sample(metric, value, {**system, **labels}))
            ready = ready and not publisher.not_ready()
            await self._clock.sleep(0)
        samples[BUILD].append(BUILD.of(1, process=self._process, version=self._version))
        samples[READY].append(READY.of(ready, process=self._process))
        pieces = []
        for piece in render(samples):
            pieces.append(piece)
            await self._clock.sleep(0)
        return b"".join(pieces)


@asynccontextmanager
async def serve_metrics(process: str, name: str, listen: str | None, report: Report) -> AsyncIterator[Endpoint]:
    """Serve until the block ends. ``name`` distinguishes processes of one kind. Raises BadInput for ``listen``."""
    address, clock = parse_address(listen), SystemClock()
    endpoint = Endpoint(process, clock)
    if address is None:
        yield endpoint
        return
    if os.environ.get(LISTEN_VARIABLE) == f"{address.host}:{address.port}":
        os.environ[LISTEN_VARIABLE] = address.host  # a child process, such as the agent, needs a port of its own
    listener = _Listener(endpoint, address, process, name, report)
    task = asyncio.create_task(listener.start(clock))
    try:
        yield endpoint
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        listener.close()


class _Listener:
    """The socket and the target file of an endpoint."""

    def __init__(self, endpoint: Endpoint, address: MetricsAddress, process: str, name: str, report: Report) -> None:
        self._endpoint = endpoint
        self._address = address
        self._process = process
        self._name = name
        self._report = report
        self._server: asyncio.Server | None = None
        self._target: TargetFile | None = None
        self._port = address.port
        self._warned: set[str] = set()

    async def start(self, clock: Clock) -> None:
        """Returns when the endpoint listens and is announced."""
        folder = os.environ.get(TARGETS_VARIABLE)
        unwritable = ("cannot write the target file for Prometheus", f"make {folder} writable for this user")
        announced = not folder
        while True:
            if folder and self._target is None:
                with self._warning(*unwritable):
                    self._target = TargetFile(Path(folder), f"{self._process}-{self._name}")
            if self._server is None:
                with self._warning("cannot serve metrics; retrying", "choose another address with --metrics-listen"):
                    await self._listen()
            if self._target is not None and self._port is not None and not announced:
                with self._warning(*unwritable):
                    self._target.write(self._address.host, self._port)
                    announced = True
            if announced and self._server is not None:
                return
            await clock.sleep(_RETRY_S)

    async def _listen(self) -> None:
        listening = await asyncio.to_thread(self._bind)  # resolving a host name can take long
        self._port = listening.getsockname()[1]
        self._server = await asyncio.start_server(self._endpoint.handle, sock=listening)
        self._report("metrics available", url=f"http://{self._address.host}:{self._port}/metrics")

    def _bind(self) -> socket.socket:
        target = self._target
        previous, reserved = (target.previous_port(), target.reserved_ports()) if target else (None, set())
        return listen_on_first(self._address.host, self._address.ports(self._process, previous, reserved))

    @contextmanager
    def _warning(self, event: str, hint: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if event not in self._warned:
                self._warned.add(event)
                self._report(event, level="warning", reason=error.strerror, hint=hint)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
        if self._target is not None:
            if self._endpoint.retired:
                with self._warning("cannot remove the target file for Prometheus", f"delete it in ${TARGETS_VARIABLE}"):
                    self._target.remove()
            self._target.close()

"""Serves /metrics, /livez and /readyz for one process.

The server runs in the event loop that does the process's work, so a loop that hangs does not answer /livez. All answers
come from memory. The samples are written in small pieces, so that commits can be handled in between. A busy port or an
unwritable target file is logged and retried; it never ends the process.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import re
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from http import HTTPStatus
from importlib import import_module
from itertools import accumulate, count
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qs

from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.errors import BadInput
from threefold.kernel.installation import TARGETS_VARIABLE
from threefold.kernel.output.metrics import BUCKETS_S, Histogram, Metric, Sample
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.kernel.report import Report
from threefold.kernel.version import version

if TYPE_CHECKING:
    import prometheus_client


DEFAULT_PORTS: Final = {
    "protect": 9780,
    "sentinel": 9781,
    "standby": 9782,
    "storage": 9783,
    "crm": 9784,
    "records-serve": 9785,
    "records-watch": 9786,
    "source": 9787,
    "plan-serve": 9788,
}
SPARE_PORTS: Final = range(11500, 12000)
_ADDRESS: Final = re.compile(r"(\[[0-9a-fA-F:.]+\]|(?:[\w-]{1,63}\.)*[\w-]{1,63})(?::(\d{1,5}))?", re.ASCII)

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_LINES_PER_PIECE: Final = 45
_BOUNDS: Final = (*map(str, BUCKETS_S), "+Inf")

LISTEN_VARIABLE: Final = "THREEFOLD_METRICS_LISTEN"
_RETRY_S: Final = 10.0
_REQUEST_TIMEOUT_S: Final = 10.0
_MAX_CONNECTIONS: Final = 64

BUILD = Metric("threefold_build_info", "Always 1, with the labels `process` and `version`.")
READY = Metric("threefold_ready", "1 if /readyz answers with status 200.")


@dataclass(frozen=True, slots=True)
class MetricsAddress:
    """The address at which a process serves its metrics.

    An IPv6 address in ``host`` is in brackets. A ``port`` of None selects a free one.
    """

    host: str
    port: int | None

    def ports(self, process: str, previous: int | None, reserved: Collection[int]) -> list[int]:
        """The ports to try, in order. ``previous``: of this process before its restart. ``reserved``: of others."""
        if self.port is not None:
            return [self.port]
        return [port for port in (previous, DEFAULT_PORTS[process], *SPARE_PORTS) if port and port not in reserved]


def parse_address(text: str | None) -> MetricsAddress | None:
    """Parse the value of --metrics-listen. Returns None for "off". Raises BadInput."""
    if text == "off":
        return None
    match = _ADDRESS.fullmatch(text or "127.0.0.1")
    if match is None or match[1].isdecimal() or not 0 < int(match[2] or 1) < 2**16:
        raise BadInput(
            f"invalid --metrics-listen {text!r}: it must be HOST:PORT, HOST or off", hint="for example 127.0.0.1:9780"
        )
    return MetricsAddress(match[1], int(match[2]) if match[2] else None)


def listen_on_first(host: str, ports: Iterable[int]) -> socket.socket:
    """Listen on the first free port. Raises OSError."""
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    for port in ports:
        try:
            return socket.create_server((host.strip("[]"), port), family=family)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))


class TargetFile:
    """The file that tells Prometheus where this process serves its metrics (file-based service discovery).

    It is ``NAME.json`` in ``folder``, or ``NAME.2.json`` if a running process has that name. Raises OSError.

    The file stays when the process ends, so that Prometheus reports the process as down. Its port stays reserved:
    otherwise another process could answer in place of the dead one. A process whose work has ended for good removes it.
    """

    def __init__(self, folder: Path, name: str) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for number in count(1):
            self._path = folder / (f"{name}.json" if number == 1 else f"{name}.{number}.json")
            self._lock = os.open(folder / f".{self._path.stem}.lock", os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            if try_lock(self._lock):
                return
            os.close(self._lock)

    def previous_port(self) -> int | None:
        return _port_in(self._path)

    def reserved_ports(self) -> set[int]:
        others = (path for path in self._path.parent.glob("*.json") if path != self._path)
        return {port for path in others if (port := _port_in(path))}

    def write(self, host: str, port: int) -> None:
        """Replace the file atomically. Prometheus runs as another user, so all users may read it."""
        machine = socket.gethostname()
        host = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}.get(host, host)  # noqa: S104 - nothing is bound here
        group = {"targets": [f"{host}:{port}"], "labels": {"instance": f"{machine}/{self._path.stem}"}}
        replace_file(self._path, json.dumps([group]) + "\n", mode=READABLE, durable=False)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)

    def close(self) -> None:
        os.close(self._lock)


def _port_in(path: Path) -> int | None:
    try:
        port = int(json.loads(path.read_bytes())[0]["targets"][0].rpartition(":")[2])
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return None
    return port if 0 < port < 2**16 else None


async def load_library() -> None:
    """Import Prometheus's client in a thread, before the first `render`. A process without scrapes saves its memory."""
    if not _load.cache_info().currsize:
        await asyncio.wrap_future(in_own_thread(_load))


@cache
def _load() -> None:
    import_module("prometheus_client")


def render(samples: Mapping[Metric, Sequence[Sample]]) -> Iterator[bytes]:
    """The process's standard metrics, then ``samples``."""
    import prometheus_client  # noqa: PLC0415 - see `load_library`

    yield prometheus_client.generate_latest(prometheus_client.PROCESS_COLLECTOR)
    for metric, of_metric in samples.items():
        step = _LINES_PER_PIECE // (len(_BOUNDS) if metric.kind == "histogram" else 1)
        for start in range(0, len(of_metric), step):
            text = prometheus_client.generate_latest(_Piece(metric, of_metric[start : start + step]))
            yield text.split(b"\n", 2)[2] if start else text  # HELP and TYPE may appear only once


class _Piece:
    """A collector for some samples of one metric."""

    def __init__(self, metric: Metric, samples: Sequence[Sample]) -> None:
        self._metric = metric
        self._samples = samples

    def collect(self) -> Iterator[prometheus_client.Metric]:
        import prometheus_client  # noqa: PLC0415 - see `load_library`

        name = self._metric.name
        family = prometheus_client.Metric(name.removesuffix("_total"), self._metric.help, self._metric.kind)
        for _, value, labels in self._samples:
            if isinstance(value, Histogram):
                for bound, count in zip(_BOUNDS, accumulate(value.counts), strict=True):
                    family.add_sample(f"{name}_bucket", {**labels, "le": bound}, count)
                family.add_sample(f"{name}_count", dict(labels), sum(value.counts))
                family.add_sample(f"{name}_sum", dict(labels), value.total_s)
            elif value is not None:
                family.add_sample(name, dict(labels), value)
        yield family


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
    address = parse_address(listen)
    clock = SystemClock()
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
        previous = target.previous_port() if target else None
        reserved = target.reserved_ports() if target else set()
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

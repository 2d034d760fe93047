"""Starts the server with its metrics, runs it until a signal arrives, and shuts it down cleanly.

The server is one process, so that a kill -9 or SIGSTOP affects the whole store: an event loop for HTTP, one thread for
the journal, and a few for large files. If the journal fails (failed fdatasync, emptied folder), the requests in
progress get a 5xx response and the process exits, because the state of its disk is unknown.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import ipaddress
import os
import resource
import shutil
import signal
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import uvloop

from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.network.tls import ServerCertificate
from threefold.kernel.output.metrics import Metric, Sample
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.protocols import frames
from threefold.storage.server import access_key_file, s3
from threefold.storage.server.durable_io import free_bytes
from threefold.storage.server.engine import Engine, EngineOptions
from threefold.storage.server.frame_receiver import FrameStreams
from threefold.storage.server.http import HEAD_TIMEOUT_S, HttpConnection, HttpServer
from threefold.storage.server.s3_api import App, AppOptions

FREE = Metric("threefold_storage_free_bytes", "Free space on the disk of the data folder.")
SIZE = Metric("threefold_storage_size_bytes", "Size of the disk of the data folder.")
RESERVE = Metric("threefold_storage_min_free_bytes", "With less free space, the server refuses writes.")
REQUESTS = Metric("threefold_storage_requests_total", "HTTP requests. A frame stream counts once.", "counter")


_DRAIN_S = 5.0
_FAILURE_DRAIN_S = 0.5
_BACKLOG = 512
_GC_THRESHOLD = 50_000
_SWITCH_INTERVAL_S = 0.0005  # the journal's thread waits no longer than this for the interpreter after a sync


class StorageMetrics:
    """Reports the request count, the disk space and the readiness of a running storage server."""

    def __init__(self, engine: Engine, server: HttpServer) -> None:
        self._engine = engine
        self._server = server

    def samples(self) -> Iterator[Sample]:
        """Yield the current values of the server's metrics. Those of the disk are left out if it cannot be read."""
        yield REQUESTS.of(self._server.requests)
        yield RESERVE.of(self._engine.options.min_free_bytes)
        with suppress(OSError):
            disk = shutil.disk_usage(self._engine.data_dir)
            yield FREE.of(disk.free)
            yield SIZE.of(disk.total)

    def not_ready(self) -> str:
        """Return why the server cannot accept writes, such as a full disk, or "" if it is ready."""
        try:
            return "" if free_bytes(self._engine.data_dir) > self._engine.options.min_free_bytes else "the disk is full"
        except OSError as error:
            return f"cannot read the data folder: {error.strerror}"


# Publishes the metrics of the server on this port while the context is open.
PublishMetrics = Callable[[StorageMetrics, int], contextlib.AbstractAsyncContextManager[None]]


@dataclass(frozen=True, slots=True)
class ServeConfig:
    """The configuration of a storage server.

    - ``data_dir`` is created if it is missing. Only one process can use it.
    - A ``port`` of 0 selects a free one.
    - ``credentials_file`` has a line for each key, ``ACCESS_KEY_ID SECRET_ACCESS_KEY``, and the mode 0600. If it is
      None, the key comes from THREEFOLD_STORAGE_ACCESS_KEY_ID and THREEFOLD_STORAGE_SECRET_ACCESS_KEY.
    - ``tls_cert`` and ``tls_key`` are PEM files, given both or neither. They are read again when they change.
    - Without TLS, the server listens only on a loopback address unless ``allow_http`` is set. An attacker on the
      network could answer "stored" in the server's place, and request signatures do not prevent that.
    - With less free space than ``engine.min_free_bytes``, puts get the status 507. Reads and deletes still work.

    Any region is accepted, because the signature covers the one that the client names.
    """

    data_dir: Path
    host: str = "127.0.0.1"
    port: int = 9101
    credentials_file: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    allow_http: bool = False
    engine: EngineOptions = field(default_factory=EngineOptions)
    app: AppOptions = field(default_factory=AppOptions)


def serve(
    config: ServeConfig,
    *,
    environment: Mapping[str, str] | None = None,
    clock: Clock | None = None,
    on_ready: Callable[[str, int], None] = lambda _host, _port: None,
    publish: PublishMetrics = lambda _metrics, _port: contextlib.nullcontext(),
) -> None:
    """Serve until SIGTERM or SIGINT, then shut down cleanly and return.

    ``on_ready(host, port)`` is called with the actual port when the server accepts requests.
    Raises BadInput (credentials, TLS files, address), Refused (another process owns the folder; no TLS), Damaged (the
    journal lost acknowledged records), Unavailable (the disk failed or the folder was emptied while serving). The
    caller reports the error and exits with its code. Logs go to `logging` (never to stdout).
    """
    read_keys = partial(access_key_file.from_environment, os.environ if environment is None else environment)
    if config.credentials_file is not None:
        read_keys = partial(access_key_file.from_file, config.credentials_file)
    keys = access_key_file.AcceptedKeys(read_keys, SystemClock())
    tls = tls_context(config)
    _raise_file_limit()
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    uvloop.run(_serve(config, keys, tls, clock or SystemClock(), on_ready, publish))


def create_bucket(data_dir: Path, bucket: str, *, options: EngineOptions | None = None) -> bool:
    """Create a bucket in a data folder that no server uses (`threefold init`). Creates the folder if it is missing.

    Returns False if the bucket exists already. Raises BadInput (invalid name), Damaged, and Refused if a server uses
    the folder: create the bucket with an S3 request then.
    """
    try:
        s3.check_bucket(bucket)
    except s3.S3Error as error:
        raise BadInput(error.message) from None

    async def make() -> bool:
        """Open the data folder, create the bucket durably, and close the folder again."""
        engine = Engine(data_dir, SystemClock(), options or EngineOptions())
        try:
            return await engine.make_bucket(bucket)
        finally:
            await engine.close()

    return asyncio.run(make())


async def _serve(
    config: ServeConfig,
    keys: access_key_file.AcceptedKeys,
    tls: ServerCertificate | None,
    clock: Clock,
    on_ready: Callable[[str, int], None],
    publish: PublishMetrics,
) -> None:
    """Open the data folder and serve requests until a signal arrives or the journal fails. Then shut down.

    Raises the journal's failure after the shutdown.
    """
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    gc.collect()  # frozen below, the engine of `create_bucket` would keep the room of removed journal files for good
    engine = Engine(config.data_dir, clock, config.engine)
    engine.journal.on_failure = stop.set
    gc.freeze()  # the catalog is long-lived and has no cycles: scanning it repeatedly would delay commits
    gc.set_threshold(_GC_THRESHOLD)
    app = App(engine, keys.by_id, clock, config.app)
    streams = FrameStreams(engine, keys.by_id, clock, config.app.object_bytes_max)
    server = HttpServer(app, clock, app.handle_nowait, streams.upgrade, f"{frames.ANNOUNCEMENT}: {frames.PROTOCOL}\r\n")
    try:
        try:
            listener = await loop.create_server(
                lambda: HttpConnection(server, secure=tls is not None),
                config.host,
                config.port,
                ssl=tls.context if tls else None,
                ssl_handshake_timeout=HEAD_TIMEOUT_S if tls else None,
                backlog=_BACKLOG,
                reuse_address=True,
            )
        except OSError as error:
            raise BadInput(
                f"cannot listen on {config.host}:{config.port}: {error.strerror}", hint="choose another --listen"
            ) from None
        watches = [loop.create_task(each.watch()) for each in (server, tls, keys) if each is not None]
        host, port = listener.sockets[0].getsockname()[:2]
        async with publish(StorageMetrics(engine, server), port):
            on_ready(host, port)
            await stop.wait()
        listener.close()
        await server.close(within_s=_DRAIN_S if engine.journal.failure is None else _FAILURE_DRAIN_S)
        await cancel_and_wait(*watches)
    finally:
        await engine.close()
    if engine.journal.failure is not None:
        raise engine.journal.failure


def tls_context(config: ServeConfig) -> ServerCertificate | None:
    """Load the server's TLS certificate, or return None if the configuration allows plain HTTP.

    Raises BadInput for a missing or unusable certificate or key, and Refused if the address requires TLS.
    """
    if config.tls_cert is None and config.tls_key is None:
        if not config.allow_http and not _is_loopback(config.host):
            raise Refused(
                f"TLS is required to listen on {config.host}, because clients could not authenticate the server",
                hint="add --tls-cert and --tls-key, or --allow-http if a proxy in front of the server terminates TLS",
            )
        return None
    if config.tls_cert is None or config.tls_key is None:
        raise BadInput("TLS requires a certificate and its key", hint="use --tls-cert and --tls-key together")
    hint = "--tls-cert and --tls-key name PEM files that this user can read"
    return ServerCertificate((config.tls_cert, config.tls_key), hint, SystemClock())


def _is_loopback(host: str) -> bool:
    """Return whether ``host`` is localhost or a loopback address, which only this machine can reach."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _raise_file_limit() -> None:
    """Raise the soft limit of open files to the hard limit: each journal file and connection uses a descriptor."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

"""Listens on an address, and runs an application with uvicorn until a signal stops it."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final

import uvicorn
from starlette.types import ASGIApp
from uvicorn.server import ServerState

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.network.loopback import is_loopback
from threefold.kernel.network.tls import ServerCertificate
from threefold.kernel.process.tasks import cancel_and_wait

_SHUTDOWN_TIMEOUT_S: Final = 2
_PUBLIC_SHUTDOWN_TIMEOUT_S: Final = 5
# Longer than load balancers reuse an idle connection (AWS 60 s, Azure 240 s, Google Cloud 600 s). Otherwise one could
# send a request on a connection that the server is closing.
_PUBLIC_KEEP_ALIVE_S: Final = 620

_Serving = Callable[[], AbstractAsyncContextManager[object]]


def check_address(address: str, example: str = "127.0.0.1:8090") -> None:
    """Check that an address to listen on has the form HOST:PORT. Raises BadInput."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise BadInput(f"invalid address {address!r}: it must be HOST:PORT", hint=f"for example {example}")


def listen_on_loopback(address: str, *, or_free_port: bool = False) -> socket.socket:
    """Port 0 selects a free port. Raises BadInput for an address of another interface, Refused if it is in use."""
    check_address(address)
    if not is_loopback(address):
        port = address.rpartition(":")[2]
        raise BadInput(
            f"invalid address {address!r}: it must be a loopback address",
            hint=f"use 127.0.0.1:{port}, and from another machine a tunnel: ssh -L {port}:127.0.0.1:{port} HOST",
        )
    return listen(address, or_free_port=or_free_port)


def listen(address: str, *, or_free_port: bool = False) -> socket.socket:
    """Open a listening socket at ``address``, which has passed `check_address`.

    If that fails, ``or_free_port`` selects a free port; otherwise this raises Refused.
    """
    host, _, port = address.rpartition(":")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host.strip("[]"), int(port)), family=family)
    except OSError as error:
        if or_free_port:
            return listen(f"{host}:0")
        raise Refused(
            f"cannot listen on {address}: {os.strerror(error.errno or 0).lower()}",
            hint="choose another port with --listen; 127.0.0.1:0 selects a free one",
        ) from None


def check_certificate(files: tuple[Path, Path], section: str) -> tuple[Path, Path]:
    """Check that a TLS certificate and its key can be loaded, and return their paths. Raises BadInput.

    ``section`` is the section of the settings that names them.
    """
    _load_certificate(files, f"{section} ")
    return files


def _load_certificate(files: tuple[Path, Path], section: str = "") -> ServerCertificate:
    hint = f"{section}tls_certificate and tls_key name PEM files that this user can read"
    return ServerCertificate(files, hint, SystemClock())


def url_of(listener: socket.socket) -> str:
    host, port = listener.getsockname()[:2]
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


class ServerTraffic(ServerState):
    """The connections and requests of a server, as uvicorn counts them, and whether the server was asked to stop."""

    is_stopping = False

    @property
    def is_quiet(self) -> bool:
        return not (self.connections or self.tasks or self.is_stopping)


class _Server(uvicorn.Server):
    """A uvicorn server that logs no requests, and tells its owner when it serves.

    ``serving`` is entered when the server accepts connections, and left before it closes them.
    """

    def __init__(self, app: ASGIApp, serving: _Serving = nullcontext, **options: Any) -> None:
        super().__init__(
            uvicorn.Config(
                app,
                http="httptools",
                log_config=None,
                access_log=False,  # the paths contain the secrets of links
                server_header=False,
                proxy_headers=False,
                **options,
            )
        )
        self.server_state: ServerTraffic = ServerTraffic()
        self._serving = serving
        self._renewing: _Serving = nullcontext
        self._has_own_signals = False

    def use_tls(self, files: tuple[Path, Path] | None) -> None:
        """Serve TLS if a certificate and its key are given, and take a renewed one without a restart."""
        if files is None:
            return
        certificate = _load_certificate(files)
        self._renewing = partial(_watching, certificate)
        self.config.load()  # it sets `ssl`; older versions of uvicorn have no option for a context
        self.config.ssl = certificate.context

    async def main_loop(self) -> None:
        async with self._renewing(), self._serving():
            await super().main_loop()

    def return_on_signals(self) -> None:
        """By default uvicorn raises the signal again, which ends the process before the caller has cleaned up."""
        self._has_own_signals = True
        under_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
        for number in (signal.SIGTERM, signal.SIGINT, *(() if under_nohup else (signal.SIGHUP,))):
            asyncio.get_running_loop().add_signal_handler(number, self.request_exit)

    def leave_signals(self) -> None:
        self._has_own_signals = True

    def capture_signals(self) -> AbstractContextManager[None]:  # type: ignore[override]
        return nullcontext() if self._has_own_signals else super().capture_signals()

    def request_exit(self) -> None:
        self.should_exit = self.server_state.is_stopping = True


def run_public(
    app: ASGIApp, address: str, serving: _Serving, name: str, certificate: tuple[Path, Path] | None = None
) -> None:
    """Run the application with its lifespan, in a new event loop. Raises Refused if it cannot start.

    A signal lets the running requests finish, and then ends the process. ``name``: the application's, for the error.
    """
    host, _, port = address.rpartition(":")
    server = _Server(
        app,
        serving,
        host=host.strip("[]"),
        port=int(port),
        loop="uvloop",
        timeout_keep_alive=_PUBLIC_KEEP_ALIVE_S,
        timeout_graceful_shutdown=_PUBLIC_SHUTDOWN_TIMEOUT_S,
    )
    server.use_tls(certificate)
    try:
        server.run()
    except SystemExit:  # uvicorn exits if it cannot start, and logs the reason
        raise Refused(
            f"{name} cannot start at {address}", hint="the log has the reason; another program may already listen there"
        ) from None


async def serve_http(
    app: ASGIApp,
    listener: socket.socket,
    on_ready: Callable[[], None],
    background: Callable[[], Coroutine[Any, Any, None]],
    certificate: tuple[Path, Path] | None = None,
    traffic: ServerTraffic | None = None,
) -> None:
    """Serve until SIGTERM, SIGINT or SIGHUP, or until ``background`` raises. ``certificate``: with its key."""
    server = _plain_server(app, certificate)
    server.server_state = traffic or ServerTraffic()
    server.return_on_signals()
    task = asyncio.create_task(background())
    task.add_done_callback(lambda _: server.request_exit())
    try:
        on_ready()
        await server.serve([listener])
    finally:
        task.cancel()
        await asyncio.wait({task})
    if not task.cancelled():
        task.result()


async def serve_until_cancelled(app: ASGIApp, listener: socket.socket, certificate: tuple[Path, Path] | None) -> None:
    """Serve beside the other work of a process, which handles the signals."""
    server = _plain_server(app, certificate)
    server.leave_signals()
    task = asyncio.create_task(server.serve([listener]))
    try:
        await asyncio.shield(task)
    finally:
        server.request_exit()
        await asyncio.wait({task})


def _plain_server(app: ASGIApp, files: tuple[Path, Path] | None) -> _Server:
    """Build an HTTP server for ``app``, without WebSockets and lifespan events. With ``files``, it serves TLS."""
    server = _Server(
        app,
        ws="none",
        lifespan="off",
        log_level="warning",
        timeout_graceful_shutdown=_SHUTDOWN_TIMEOUT_S,
    )
    server.use_tls(files)
    return server


@asynccontextmanager
async def _watching(certificate: ServerCertificate) -> AsyncIterator[None]:
    task = asyncio.create_task(certificate.watch())
    try:
        yield
    finally:
        await cancel_and_wait(task)

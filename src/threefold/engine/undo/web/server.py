"""Runs the HTTP server of `threefold records serve` or `threefold plan serve`, until a signal stops it."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import uvicorn
from starlette.types import ASGIApp

from threefold.engine.undo.web.access import is_loopback
from threefold.engine.undo.web.jobs import JobRunner
from threefold.kernel.errors import BadInput, Refused

_SHUTDOWN_TIMEOUT_S: Final = 2


def check_address(address: str) -> None:
    """Raises BadInput unless it is HOST:PORT."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise BadInput(f"invalid address {address!r}: it must be HOST:PORT", hint="for example 127.0.0.1:8090")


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
    """``address`` has passed `check_address`. Raises Refused if it is in use."""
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


def url_of(listener: socket.socket) -> str:
    host, port = listener.getsockname()[:2]
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


class _HttpServer(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Uvicorn would raise the signal again, which ends the process before the past copy is removed."""
        yield

    def request_exit(self) -> None:
        self.should_exit = True


async def run_server(app: ASGIApp, jobs: JobRunner, listener: socket.socket, on_ready: Callable[[], None]) -> None:
    """Returns after SIGTERM, SIGINT or SIGHUP, when all jobs have ended."""
    try:
        await serve_http(app, listener, on_ready, jobs.run_cleanup)
    finally:
        await jobs.stop()


async def serve_http(
    app: ASGIApp,
    listener: socket.socket,
    on_ready: Callable[[], None],
    background: Callable[[], Coroutine[Any, Any, None]],
    certificate: tuple[Path, Path] | None = None,
) -> None:
    """Serve until SIGTERM, SIGINT or SIGHUP, or until ``background`` raises. ``certificate``: with its key."""
    config = uvicorn.Config(
        app,
        http="httptools",
        ws="none",
        lifespan="off",
        log_config=None,
        log_level="warning",
        access_log=False,  # the paths contain the secret of the access link
        server_header=False,
        proxy_headers=False,
        timeout_graceful_shutdown=_SHUTDOWN_TIMEOUT_S,
        ssl_certfile=certificate[0] if certificate else None,
        ssl_keyfile=certificate[1] if certificate else None,
    )
    server = _HttpServer(config)
    under_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    for number in (signal.SIGTERM, signal.SIGINT, *(() if under_nohup else (signal.SIGHUP,))):
        asyncio.get_running_loop().add_signal_handler(number, server.request_exit)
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

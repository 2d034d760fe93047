"""`threefold storage`: runs a storage server for one disk, or prints the program for an SFTP server."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.resources import files

from threefold.cli.storage.options import SftpProgramOptions, StorageInitOptions, StorageServeOptions
from threefold.health.monitor.endpoint import serve_metrics
from threefold.host.systemd.notify import notify_ready
from threefold.kernel.errors import BadInput
from threefold.kernel.machine.malloc import return_large_blocks
from threefold.kernel.process import log_format
from threefold.kernel.report import log_event
from threefold.storage.server.engine import EngineOptions
from threefold.storage.server.server_process import ServeConfig, StorageMetrics, create_bucket
from threefold.storage.server.server_process import serve as serve_forever


def init(given: StorageInitOptions) -> None:
    created = [name for name in given.bucket if create_bucket(given.data, name)]
    lines = (
        f"bucket {name} {'created' if name in created else 'already exists'} in {given.data}" for name in given.bucket
    )
    given.output.result({"data": given.data, "created": created}, *lines)


def sftp_program(given: SftpProgramOptions) -> None:
    text = files("threefold.storage.stores.sftp").joinpath("sftp_program.py").read_text()
    if given.as_json:
        given.output.result({"program": text})
    else:
        sys.stdout.write(text)


def serve(given: StorageServeOptions) -> None:
    output = given.output
    host, _, port = given.listen.rpartition(":")
    if not host or not port.isdecimal():
        raise BadInput(f"invalid address {given.listen!r}: it must be HOST:PORT", hint="for example 127.0.0.1:9101")
    log_format.configure(quiet=given.quiet)
    return_large_blocks()
    engine = EngineOptions() if given.min_free is None else EngineOptions(min_free_bytes=given.min_free)
    for name in given.bucket or []:
        create_bucket(given.data, name, options=engine)

    def ready(host: str, port: int) -> None:
        notify_ready()
        output.result({"listening": f"{host}:{port}", "data": given.data}, f"serving {given.data} on {host}:{port}")

    @asynccontextmanager
    async def publish(metrics: StorageMetrics, port: int) -> AsyncIterator[None]:
        async with serve_metrics("storage", str(port), given.metrics_listen, log_event) as endpoint:
            with endpoint.publishing(metrics.samples, metrics.not_ready):
                yield

    serve_forever(
        ServeConfig(
            data_dir=given.data,
            host=host.strip("[]"),
            port=int(port),
            credentials_file=given.credentials,
            tls_cert=given.tls_cert,
            tls_key=given.tls_key,
            allow_http=given.allow_http,
            engine=engine,
        ),
        on_ready=ready,
        publish=publish,
    )

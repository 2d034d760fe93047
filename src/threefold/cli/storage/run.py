"""`threefold storage serve`: runs a storage server for one disk."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

import typer

from threefold.assembly import telemetry
from threefold.cli.shared.metrics_option import MetricsListen
from threefold.cli.shared.options import Json, Quiet
from threefold.cli.shared.output import Output
from threefold.kernel.errors import BadInput
from threefold.kernel.malloc import return_large_blocks
from threefold.operations.monitoring.endpoint import serve_metrics
from threefold.service.notify import notify_ready
from threefold.storage.server.engine import EngineOptions
from threefold.storage.server.metrics import StorageMetrics
from threefold.storage.server.serve import ServeConfig, create_bucket
from threefold.storage.server.serve import serve as serve_forever

app = typer.Typer(no_args_is_help=True)


@app.command()
def init(
    data: Annotated[Path, typer.Option(help="The data folder, which is created if it is missing.", metavar="DIR")],
    bucket: Annotated[list[str], typer.Option(help="The bucket to create.", metavar="NAME")],
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Create a bucket in a data folder, while no server uses the folder.

    Run it once before a service or a container starts. These must not create buckets: a disk that lost its data would
    look new.

    [bold]Example:[/] threefold storage init --data /srv/s1 --bucket crm-dr
    """
    created = [name for name in bucket if create_bucket(data, name)]
    lines = (f"bucket {name} {'created' if name in created else 'already exists'} in {data}" for name in bucket)
    Output(as_json, quiet).result({"data": data, "created": created}, *lines)


@app.command()
def serve(
    data: Annotated[Path, typer.Option(help="The data folder, which is created if it is missing.", metavar="DIR")],
    listen: Annotated[str, typer.Option(help="The address to listen at.", metavar="HOST:PORT")] = "127.0.0.1:9101",
    credentials: Annotated[
        Path | None,
        typer.Option(
            help="A file with one line for each key, ACCESS_KEY_ID SECRET_ACCESS_KEY, that only its owner can read. "
            "Default: the THREEFOLD_STORAGE_ACCESS_KEY_ID and THREEFOLD_STORAGE_SECRET_ACCESS_KEY variables.",
            metavar="FILE",
        ),
    ] = None,
    bucket: Annotated[
        list[str] | None,
        typer.Option(
            help="Create this bucket. For the first start only: a disk that lost its data must not look new.",
            metavar="NAME",
        ),
    ] = None,
    tls_cert: Annotated[Path | None, typer.Option(help="Certificate chain, PEM.", metavar="FILE")] = None,
    tls_key: Annotated[
        Path | None, typer.Option(help="The private key of the certificate, PEM.", metavar="FILE")
    ] = None,
    allow_http: Annotated[
        bool, typer.Option("--allow-http", help="Allow other machines to connect without TLS, for example a proxy.")
    ] = False,
    min_free: Annotated[
        int | None,
        typer.Option(help="Refuse writes (status 507) while fewer bytes are free on the disk.", metavar="BYTES"),
    ] = None,
    metrics_listen: MetricsListen = None,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Serve one disk as a store, with the part of the S3 API that Threefold uses.

    Stored objects survive a crash or a kill -9 at any moment. Add --bucket crm-dr for the first start.

    [bold]Example:[/] threefold storage serve --data /srv/s1 --listen 0.0.0.0:9101
    --credentials s1.keys --tls-cert s1.pem --tls-key s1.key
    """
    output = Output(as_json, quiet)
    host, _, port = listen.rpartition(":")
    if not host or not port.isdecimal():
        raise BadInput(f"invalid address {listen!r}: it must be HOST:PORT", hint="for example 127.0.0.1:9101")
    telemetry.configure(quiet=quiet)
    return_large_blocks()
    engine = EngineOptions() if min_free is None else EngineOptions(min_free_bytes=min_free)
    for name in bucket or []:
        create_bucket(data, name, options=engine)

    def ready(host: str, port: int) -> None:
        notify_ready()
        output.result({"listening": f"{host}:{port}", "data": data}, f"serving {data} on {host}:{port}")

    @asynccontextmanager
    async def publish(metrics: StorageMetrics, port: int) -> AsyncIterator[None]:
        async with serve_metrics("storage", str(port), metrics_listen, telemetry.report) as endpoint:
            with endpoint.publishing(metrics.samples, metrics.not_ready):
                yield

    serve_forever(
        ServeConfig(
            data_dir=data,
            host=host.strip("[]"),
            port=int(port),
            credentials_file=credentials,
            tls_cert=tls_cert,
            tls_key=tls_key,
            allow_http=allow_http,
            engine=engine,
        ),
        on_ready=ready,
        publish=publish,
    )

"""The options and the help of `threefold storage`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    MetricsListen,
    Options,
)


class StorageInitOptions(Options, work="run:init"):
    """Create a bucket in a data folder, while no server uses the folder.

    Run it once before a service or a container starts. These must not create buckets: a disk that lost its data would
    look new.

    [bold]Example:[/] threefold storage init --data /srv/s1 --bucket crm-dr
    """

    data: Annotated[Path, typer.Option(help="The data folder, which is created if it is missing.", metavar="DIR")]
    bucket: Annotated[list[str], typer.Option(help="The bucket to create.", metavar="NAME")]


class StorageServeOptions(Options, work="run:serve"):
    """Serve one disk as a store, with the part of the S3 API that Threefold uses.

    Stored objects survive a crash or a kill -9 at any moment. Add --bucket crm-dr for the first start.

    [bold]Example:[/] threefold storage serve --data /srv/s1 --listen 0.0.0.0:9101
    --credentials s1.keys --tls-cert s1.pem --tls-key s1.key
    """

    data: Annotated[Path, typer.Option(help="The data folder, which is created if it is missing.", metavar="DIR")]
    listen: Annotated[str, typer.Option(help="The address to listen at.", metavar="HOST:PORT")] = "127.0.0.1:9101"
    credentials: Annotated[
        Path | None,
        typer.Option(
            help="A file with one line for each key, ACCESS_KEY_ID SECRET_ACCESS_KEY, that only its owner can read. "
            "Default: the THREEFOLD_STORAGE_ACCESS_KEY_ID and THREEFOLD_STORAGE_SECRET_ACCESS_KEY variables.",
            metavar="FILE",
        ),
    ] = None
    bucket: Annotated[
        list[str] | None,
        typer.Option(
            help="Create this bucket. For the first start only: a disk that lost its data must not look new.",
            metavar="NAME",
        ),
    ] = None
    tls_cert: Annotated[
        Path | None, typer.Option(help="Certificate chain, PEM. A renewed one needs no restart.", metavar="FILE")
    ] = None
    tls_key: Annotated[Path | None, typer.Option(help="The private key of the certificate, PEM.", metavar="FILE")] = (
        None
    )
    allow_http: Annotated[
        bool, typer.Option("--allow-http", help="Allow other machines to connect without TLS, for example a proxy.")
    ] = False
    min_free: Annotated[
        int | None,
        typer.Option(help="Refuse writes (status 507) while fewer bytes are free on the disk.", metavar="BYTES"),
    ] = None
    metrics_listen: MetricsListen = None


class SftpProgramOptions(Options, work="run:sftp_program"):
    """Print the program with which a rented server keeps what its key deletes.

    Copy the file to that server, and run there: sudo python3 threefold-sftp install USER --key 'PUBLIC KEY'

    [bold]Example:[/] threefold storage sftp-program > threefold-sftp
    """

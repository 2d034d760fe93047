"""The options and the help of `threefold snapshot`."""

from enum import StrEnum
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    KeyOptions,
)


class SnapshotSource(StrEnum):
    """The server that the database files are read from."""

    AUTO = "auto"
    PRIMARY = "primary"
    STANDBY = "standby"


class SnapshotOptions(KeyOptions, work="run:snapshot"):
    """Write a base backup of the database to the three stores.

    It runs while the database is in use, and reads from a warm standby if there is one. Data that the stores already
    have is not sent again. `threefold protect` must be running, because a recovery also needs the log.
    From PostgreSQL 17 on, with summarize_wal, only the blocks that changed since the last snapshot are read.
    It slows down while the uplink to the stores is full, so that commits go first.
    `threefold protect` runs this itself when the log would take longer to replay than max_replay in the settings.

    [bold]Example:[/] threefold snapshot --pin before-upgrade
    """

    source: Annotated[
        SnapshotSource,
        typer.Option(
            "--from",
            help="The server to read. auto: the warm standby; the primary if the standby lags or stops answering.",
        ),
    ] = SnapshotSource.AUTO
    full: Annotated[
        bool, typer.Option("--full", help="Read the whole database, even if the server can send only the changes.")
    ] = False
    rate: Annotated[
        str | None,
        typer.Option(
            help="The maximum rate to each store, or unlimited. Default: from the settings.", metavar="20MB/s"
        ),
    ] = None
    read_rate: Annotated[
        str | None,
        typer.Option(help="The same for reading from PostgreSQL, to spare its disk.", metavar="100MB/s"),
    ] = None
    allow_damaged_pages: Annotated[
        bool,
        typer.Option("--allow-damaged-pages", help="Store the snapshot even if it has damaged pages, and mark it."),
    ] = False
    pin: Annotated[
        str | None,
        typer.Option(
            help="Keep the snapshot with its files until the pin is removed. `threefold list` shows the pins, and "
            "`threefold recover --to pin:NAME --into DIR` recovers one.",
            metavar="NAME",
        ),
    ] = None
    existing: Annotated[
        str | None, typer.Option(help="With --pin: pin this stored snapshot, and take no new one.", metavar="ID")
    ] = None
    unpin: Annotated[
        str | None, typer.Option(help="Remove a pin, and take no snapshot. Nothing is deleted now.", metavar="NAME")
    ] = None

"""The options and the help of `threefold standby`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    AcceptLoss,
    MetricsListen,
    SystemOptions,
)


class StandbyOptions(SystemOptions, work="run:standby"):
    """Keep a standby ready at a site, monitor the active site, and carry out switches to this site.

    Runs until it receives SIGTERM or Ctrl-C. PostgreSQL keeps running, and the next agent manages it. [failover]
    policy defines whether a switch needs an operator's decision. The settings are reloaded when their file changes.

    With --datadir, it is a method for Patroni's create_replica_methods instead: it creates a replica from the stores,
    and exits.

    [bold]Examples:[/]

    threefold standby --config /etc/threefold.toml

    threefold standby --site karachi-office --rebuild
    """

    site: Annotated[str | None, typer.Option(help="The agent's site. Default: the recovery site.", metavar="NAME")] = (
        None
    )
    rebuild: Annotated[
        bool,
        typer.Option(
            "--rebuild",
            help="Turn the existing data folder, such as an old primary's, into a standby. Only the differences are "
            "fetched from the stores. No server may run on the folder. The application's files become copies too; "
            "those that the stores lack are set aside.",
        ),
    ] = False
    accept_loss: AcceptLoss = False
    datadir: Annotated[Path | None, typer.Option(help="Set by Patroni: the new replica's folder.", metavar="DIR")] = (
        None
    )
    connstring: Annotated[
        str, typer.Option(help="Set by Patroni: the server that the replica must be able to follow.", metavar="DSN")
    ] = ""
    wal_dir: Annotated[
        Path | None,
        typer.Option(help="With --datadir: put the WAL in this new or empty folder.", metavar="DIR"),
    ] = None
    scope: Annotated[str, typer.Option(help="Set by Patroni, and not used.", metavar="NAME")] = ""
    role: Annotated[str, typer.Option(help="Set by Patroni, and not used.", metavar="NAME")] = ""
    metrics_listen: MetricsListen = None

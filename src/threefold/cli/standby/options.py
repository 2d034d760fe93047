"""The options and the help of `threefold standby`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    MetricsListen,
    SystemOptions,
)


class StandbyOptions(SystemOptions, work="run:standby"):
    """Keep a standby ready at a site, monitor the active site, and carry out switches to this site.

    Runs until it receives SIGTERM or Ctrl-C. PostgreSQL keeps running, and the next agent manages it. [failover]
    policy defines whether a switch needs an operator's decision. The settings are reloaded when their file changes.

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
    metrics_listen: MetricsListen = None

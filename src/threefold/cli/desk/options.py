"""The options and the help of `threefold desk`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import SystemOptions


class _FeedingOptions(SystemOptions):
    admin: Annotated[
        str | None,
        typer.Option(
            help="With this superuser, first let Threefold's role read the columns of the queries. The password is "
            "asked for, or read from PGPASSWORD.",
            metavar="LOGIN",
        ),
    ] = None
    yes: Annotated[
        bool,
        typer.Option("--yes", help="Do not ask before the feed removes or blocks many at the desk."),
    ] = False

    advises = False


class ConnectOptions(_FeedingOptions, work="run:connect"):
    """Connect this site to its emergency desk, and send the customers and orders.

    First set the desk up on another machine, with `threefold init --desk URL` and `threefold up`. Its key is asked
    for, or read from DESK_KEY. The running protection then feeds the desk every hour, and sends it a heartbeat.

    [bold]Example:[/] threefold desk connect https://desk.example.com --admin postgres
    """

    url: Annotated[str, typer.Argument(help="The desk's address.", metavar="URL")]


class FeedOptions(_FeedingOptions, work="run:feed"):
    """Send the customers and orders to the emergency desk now, or show what would be sent.

    Exit code 2 for a wrong query; 3 if this is not production, or if a change of many needs your consent.

    [bold]Example:[/] threefold desk feed --dry-run
    """

    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would be sent, and send nothing. It needs no desk.")
    ] = False

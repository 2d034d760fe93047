"""The options and the help of `threefold console`."""

from enum import StrEnum
from typing import Annotated

import typer

from threefold.cli.shared.options import AllSystems, KeyOptions, MetricsListen


class Replaced(StrEnum):
    OPERATOR = "operator"
    VIEWER = "viewer"


class ConsoleOptions(KeyOptions, work="run:console"):
    """Serve the pages that show the protection, and that recover, undo, drill and fail over.

    It reads the stores, so it works when the database and the site are gone. It prints two secret links: the
    operator's link can start actions, and the viewer's link changes nothing. Both stay valid after a restart.

    [bold]Examples:[/]

    threefold console

    threefold console --passphrase-file passphrase.txt

    threefold console --all --link
    """

    all_systems: AllSystems = False
    listen: Annotated[
        str | None, typer.Option(help="Listen at this address instead of [console] listen.", metavar="HOST:PORT")
    ] = None
    link: Annotated[bool, typer.Option("--link", help="Only print the links, also of a running console.")] = False
    replace_link: Annotated[
        Replaced | None,
        typer.Option(help="Create a new link, and print the links. The old one stops working immediately."),
    ] = None
    with_records_api: Annotated[
        str | None,
        typer.Option(help="Also answer the CRM at [records] listen, for this database.", metavar="DATABASE"),
    ] = None
    with_plan: Annotated[
        bool, typer.Option("--with-plan", help="Also do the work of `threefold plan serve`, at [plan] listen.")
    ] = False
    metrics_listen: MetricsListen = None

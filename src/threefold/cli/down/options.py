"""The options and the help of `threefold down`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    CURRENT_FOLDER,
    HomeFolder,
    Options,
)


class DownOptions(Options, work="run:down"):
    """Stop all servers that `threefold up` runs for DIR, from another terminal.

    They stop in order, as with Ctrl-C, and no confirmed change is lost. Servers that are left from a killed `up` are
    stopped as well, and so are the console's copies. The exit code is 0 even if nothing runs.

    An existing database keeps running, and its commits wait for Threefold. --release takes the wait back, also while
    nothing of Threefold runs; other synchronous standbys stay.

    [bold]Examples:[/]

    threefold down crm

    threefold down crm --release
    """

    folder: HomeFolder = CURRENT_FOLDER
    release: Annotated[
        bool, typer.Option("--release", help="First let the primary's commits return without Threefold.")
    ] = False
    admin: Annotated[
        str | None,
        typer.Option(help="The superuser for --release, as for `threefold up`. Default: postgres.", metavar="LOGIN"),
    ] = None

"""The options and the help of `threefold demo`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    Options,
)


class DemoOptions(Options, work="run:demo"):
    """Protect a CRM's PostgreSQL, destroy it, recover it, and prove that nothing was lost.

    Runs real processes in one folder, in six acts. The exit code is 0 only if every confirmed
    change was recovered exactly.

    With --failover: the first site is destroyed while customers send requests. A warm standby at a second site takes
    over automatically; then the first site is rebuilt and becomes active again.

    With --incident: the site fails on a working day. The plan opens at the second site, calls move, customers are told
    in waves, and the review shows times and damage. Calls go through Kamailio if it is installed.

    [bold]Examples:[/]

    threefold demo --keep-running

    threefold demo --failover

    threefold demo --incident --dir day
    """

    folder: Annotated[
        Path | None,
        typer.Option("--dir", help="Run in this new or empty folder, and keep it afterwards.", metavar="DIR"),
    ] = None
    keep: Annotated[bool, typer.Option("--keep", help="Leave everything running at the end.")] = False
    keep_running: Annotated[
        bool,
        typer.Option(
            "--keep-running", help="At the end, protect the recovered CRM again and serve the console, until Ctrl-C."
        ),
    ] = False
    failover: Annotated[
        bool,
        typer.Option("--failover", help="Show an automatic fail-over to a second site while customers use the CRM."),
    ] = False
    incident: Annotated[
        bool,
        typer.Option("--incident", help="Show the whole day of a disaster: drill, plan, calls, e-mail and review."),
    ] = False
    seed: Annotated[int, typer.Option(help="Random seed for the CRM's data and for the simulated users.")] = 1

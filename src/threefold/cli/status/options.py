"""The options and the help of `threefold status`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    AllSystems,
    KeyOptions,
    Verbose,
)

Check = Annotated[
    bool,
    typer.Option(
        "--check",
        help="For monitoring: one line, and the exit code 0 ok, 1 warning, 2 critical or 3 unknown.",
    ),
]
AcceptLoss = Annotated[
    int | None,
    typer.Option(
        help="Go on without the saves that a new primary lacks. This ends the report and the alert about them, and "
        "lets prune delete what recovers them. The report names the ID.",
        metavar="ID",
    ),
]


class StatusOptions(KeyOptions, work="run:status"):
    """Show whether you are protected, what a recovery would lose and take, and what to do.

    This is measured now: whether the primary's commits wait for the stores, whether Threefold runs, and whether each
    store accepts writes. If an answer takes longer than two seconds, the state is shown as unknown. The system is
    protected only if each set of files is. --verbose adds every finding, and tables of the stores and files.

    With --all, one table shows every system of this host, the worst first.

    [bold]Example:[/] watch threefold status
    """

    check: Check = False
    all_systems: AllSystems = False
    accept_loss: AcceptLoss = None
    verbose: Verbose = False

    advises = False  # its report names a store without credentials

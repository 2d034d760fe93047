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

    An existing database keeps running, and its commits wait for Threefold. The guard keeps running too, and ends that
    wait after [system] max_wait. Services are not stopped.

    [bold]To leave Threefold[/], add --release. It first takes the wait back, also while nothing of Threefold runs;
    other synchronous standbys stay. It then removes the folder's services and timers, stops the guard, and drops the
    replication slot. The folder and the stores are kept. See docs/howto/leave.md.

    [bold]On a machine that a recovery has replaced[/], add --retire. Its applications can then save nothing, also
    after a reboot, and the superuser can still read the data. It also removes the services and timers. On any other
    machine, it changes nothing. See docs/howto/old-machine-is-back.md.

    [bold]Examples:[/]

    threefold down crm

    threefold down crm --release

    threefold down crm --release --drop-role

    threefold down crm --retire
    """

    folder: HomeFolder = CURRENT_FOLDER
    release: Annotated[
        bool,
        typer.Option("--release", help="Let the primary's saves return without Threefold, and remove the services."),
    ] = False
    drop_slot: Annotated[
        bool, typer.Option("--drop-slot", help="With --release: also drop the slot in a cluster with a manager.")
    ] = False
    drop_role: Annotated[
        bool, typer.Option("--drop-role", help="With --release: drop Threefold's role and its lines in pg_hba.conf.")
    ] = False
    retire: Annotated[
        bool,
        typer.Option("--retire", help="On a replaced machine: keep applications from saving, and remove the services."),
    ] = False
    unretire: Annotated[
        bool, typer.Option("--unretire", help="Take --retire back: let the applications log in again.")
    ] = False
    admin: Annotated[
        str | None,
        typer.Option(
            help="The superuser for these changes, as for `threefold up`. Default: the one that `init` found.",
            metavar="LOGIN",
        ),
    ] = None

"""The options and the help of `threefold up`."""

from typing import Annotated, Literal

import typer

from threefold.cli.shared.options import (
    CURRENT_FOLDER,
    HomeFolder,
    Options,
    Verbose,
)


class UpOptions(Options, work="run:up"):
    """Protect the database of DIR, and run everything that this needs in the foreground.

    [bold]For an existing database[/] it starts the local storage servers, checks, starts the DRaaS server and the files
    agent, takes the first snapshot, and prints the measured state. It then runs snapshots, prune, scrub and drills on
    schedule, and restarts a server that ends. What the primary needs is shown: a role, lines in pg_hba.conf, and last
    the setting that makes commits wait. --admin applies it. Commits then also wait while `up` is stopped, until:
    threefold down DIR --release

    With [system] max_wait, `up` also starts the guard, which outlives it: commits then wait only that long.

    [bold]To survive a reboot[/], add --service: systemd takes over, and `up` ends. On a terminal, `up` offers this. In
    a folder that the services run, `up` only applies --admin and prints the state.

    [bold]Only production is protected.[/] A recovered database becomes production if the old one has shown no life
    since the recovery. Otherwise, and for a clone or a replaced primary, --admin asks first or ends with exit code 3.

    [bold]After a recovery[/], the protection continues from the stored snapshot, and a new one follows in the
    background. If none leads to the database, as after `recover --to`, `up` waits for one, and says how long that
    takes.

    With Patroni or CloudNativePG, --admin only prepares the role. The rest is shown in their terms.

    [bold]For a trial[/] (`threefold init` without --database) it also runs PostgreSQL, the CRM with a sample company,
    the plan and `records watch`, and prints links that enrol devices. If PostgreSQL ends, the rest keeps running for a
    fail-over or a recovery. If DIR/primary is missing and the stores hold its database, use --recover.

    Both start the console, and print its link to a terminal or with --json. While it runs, `up` says when a fault
    begins and ends. The servers' log is DIR/log/up.log; --verbose prints it too.

    Each server is a separate process, with its process id in DIR/run: kill -9 or kill -STOP simulates a failure. Ctrl-C
    stops all servers in order; so does closing the terminal, or `threefold down` in another one.

    [bold]Examples:[/]

    threefold up crm --admin postgres --service

    threefold init trial && threefold up trial
    """

    folder: HomeFolder = CURRENT_FOLDER
    admin: Annotated[
        str | None,
        typer.Option(
            help="Apply what an existing primary needs as this superuser: a role or a connection string, which is not "
            "stored. The password is read from PGPASSWORD or ~/.pgpass, or asked for; root on the primary's host "
            "needs none.",
            metavar="LOGIN",
        ),
    ] = None
    service: Annotated[
        bool,
        typer.Option("--service", help="Then hand over to systemd with `threefold service install DIR`, and end."),
    ] = False
    take_over: Annotated[
        bool,
        typer.Option(
            "--take-over",
            help="Make this database production, although it is a copy or was replaced, or production is alive. The "
            "other server then stops confirming saves.",
        ),
    ] = False
    unlogged: Annotated[
        Literal["log", "accept"] | None,
        typer.Option(help="At the first start: make all unlogged tables logged, or accept them as caches."),
    ] = None
    agent: Annotated[
        list[str] | None,
        typer.Option(
            help="Run the files agent with this standby name, or none. Can be repeated. Default: threefold_files, "
            "once its files are on this host.",
            metavar="NAME",
        ),
    ] = None
    stores_only: Annotated[
        bool,
        typer.Option("--stores-only", help="Run only the local storage servers, for `threefold recover`."),
    ] = False
    recover: Annotated[
        bool,
        typer.Option(
            "--recover",
            help="If DIR/primary is missing, first recover it from the stores, up to their last save.",
        ),
    ] = False
    stop_on_failure: Annotated[
        bool,
        typer.Option(
            "--stop-on-failure",
            help="For a trial: stop everything if PostgreSQL, the protection service or the CRM ends. This is the "
            "default without a terminal, if the settings have no section for the console.",
        ),
    ] = False
    new_store: Annotated[
        str | None,
        typer.Option(
            help="Create this store again, because its folder in DIR/storage is lost. It is filled from the others.",
            metavar="STORE",
        ),
    ] = None
    # `threefold recover FILE` has asked for the secrets, and lets people in once commits wait.
    for_recover: Annotated[bool, typer.Option("--for-recover", hidden=True)] = False
    verbose: Verbose = False

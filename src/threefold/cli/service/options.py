"""The options and the help of `threefold service`."""

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    DryRun,
    Options,
    SystemOptions,
    Verbose,
)


class LogFormat(StrEnum):
    TEXT = "text"
    JSON = "json"


class UnitOptions(Options):
    """The options of the commands that write units."""

    user: Annotated[
        str | None,
        typer.Option(
            "--user",
            help="The user of the services, created if it is missing. Default: threefold, or the owner of DIR "
            "unless that is root.",
            metavar="NAME",
        ),
    ] = None
    state_dir: Annotated[
        Path | None,
        typer.Option(
            help="The folder that all services may write. Default: /var/lib/threefold, or /var/lib/threefold-USER.",
            metavar="DIR",
        ),
    ] = None
    log: Annotated[LogFormat, typer.Option(help="The format of the lines in the journal.")] = LogFormat.TEXT
    unit_dir: Annotated[
        Path | None,
        typer.Option(
            help="Only write the unit files, into this folder: create, test and start nothing.", metavar="DIR"
        ),
    ] = None
    no_start: Annotated[
        bool, typer.Option("--no-start", help="Enable the services, but start and restart none now.")
    ] = False
    dry_run: DryRun = False
    verbose: Verbose = False


class InstallOptions(UnitOptions, work="run:install"):
    """Let systemd run a system, now and after each reboot.

    With DIR, a folder of `threefold init`, the services run all that `threefold up` would run. The folder stays where
    it is, and they run as its owner, with this installation of Threefold. They take over from a running `up` while
    commits continue. The command uses sudo unless root runs it.

    By default the services are the DRaaS server, the guard, the console, timers for snapshot, prune, scrub and drill,
    and what the settings describe: the files agent if the files are on this host, local stores, a warm standby, a
    managed source, the CRM, the plan. Keys, proxies and PATH from the shell of `up` are kept in DIR/threefold.env; a
    system NAME has its variables in /etc/threefold/NAME.env. A second run restarts only the services whose units
    changed.

    [bold]Examples:[/]

    threefold service install ./dr

    threefold service install crm --role files

    threefold service install crm --role sentinel --dry-run
    """

    name: Annotated[
        str | None,
        typer.Argument(
            help="A folder of `threefold init`, or the system whose settings are /etc/threefold/NAME.toml.",
            metavar="DIR|NAME",
        ),
    ] = None
    every: Annotated[bool, typer.Option("--all", help="All systems, with one protection service and one console.")] = (
        False
    )
    role: Annotated[
        list[str] | None,
        typer.Option(
            help="Only these roles, separated by commas: protect, guard, files, stores, up, standby, sentinel, "
            "source, crm, records, watch, plan, console, snapshot, prune, scrub, drill.",
            metavar="ROLES",
        ),
    ] = None
    site: Annotated[
        str | None, typer.Option(help="This host's site, for the roles standby and sentinel.", metavar="NAME")
    ] = None
    agent: Annotated[
        str | None,
        typer.Option(help="The standby name of this host's files agent, or none.", metavar="NAME"),
    ] = None


class InstallStorageOptions(UnitOptions, work="run:install_storage"):
    """Write the systemd unit of a storage server, and enable and start it.

    [bold]Example:[/] threefold service install-storage s1 --data /srv/s1 --bucket crm-dr --credentials s1.keys
    """

    name: Annotated[str, typer.Argument(help="A name for the service, such as s1.", metavar="NAME")]
    data: Annotated[Path, typer.Option(help="The data folder, which is created if it is missing.", metavar="DIR")]
    credentials: Annotated[
        Path, typer.Option(help="A file with lines ACCESS_KEY_ID SECRET_ACCESS_KEY.", metavar="FILE")
    ]
    listen: Annotated[str, typer.Option(help="The address to listen at.", metavar="HOST:PORT")] = "127.0.0.1:9101"
    bucket: Annotated[
        list[str] | None, typer.Option(help="Create this bucket now. The service never creates one.", metavar="NAME")
    ] = None
    tls_cert: Annotated[Path | None, typer.Option(help="Certificate chain, PEM.", metavar="FILE")] = None
    tls_key: Annotated[Path | None, typer.Option(help="The certificate's private key, PEM.", metavar="FILE")] = None
    allow_http: Annotated[
        bool, typer.Option("--allow-http", help="Allow other machines to connect without TLS, for example a proxy.")
    ] = False
    min_free: Annotated[
        int | None, typer.Option(help="Refuse writes while fewer bytes are free on the disk.", metavar="BYTES")
    ] = None


class InstallDatabaseOptions(SystemOptions, work="install_database:install_database"):
    """Let systemd run a recovered PostgreSQL, now and after each reboot.

    As root, `recover --start --production` does this by itself. A running server is restarted once, and runs as before
    if that fails. A unit or a Debian cluster that has this folder is used. Otherwise the server becomes a cluster on
    Debian, and elsewhere gets the unit postgresql-SYSTEM.service. The command uses sudo unless root runs it.

    [bold]Example:[/] threefold service install-database /srv/crm
    """

    data_dir: Annotated[Path, typer.Argument(help="The folder of `recover --into`.", metavar="DATA_DIR")]
    keep_config: Annotated[
        bool,
        typer.Option(
            "--keep-config",
            help="If a Debian cluster has this folder: keep its files in /etc/postgresql in force, instead of the "
            "recovered settings and access rules.",
        ),
    ] = False
    dry_run: DryRun = False


class RestartOptions(Options, work="run:restart"):
    """Restart the running services one at a time, after an upgrade or a change of the settings.

    Commits continue: second processes do the work of the DRaaS server and the files agent meanwhile, and two local
    stores always answer. The command restarts nothing if it finds that the settings or a key cannot be read, and
    stops at a service that does not start again. It also corrects the units of an earlier release.

    [bold]Example:[/] threefold service restart ./dr
    """

    name: Annotated[str | None, typer.Argument(help="A folder, a system or a storage server.", metavar="DIR|NAME")] = (
        None
    )
    every: Annotated[bool, typer.Option("--all", help="All services of this machine.")] = False


class UninstallOptions(Options, work="run:uninstall"):
    """Stop services and timers, and remove their units.

    Settings, keys, data and the user are kept, and a PostgreSQL that a service started keeps running. Commits wait
    while no DRaaS server runs. To leave Threefold, and let commits return: threefold down DIR --release

    [bold]Example:[/] threefold service uninstall crm --role sentinel
    """

    name: Annotated[str | None, typer.Argument(help="A folder, a system or a storage server.", metavar="DIR|NAME")] = (
        None
    )
    every: Annotated[
        bool, typer.Option("--all", help="The units of all systems. Storage servers only with --role storage.")
    ] = False
    role: Annotated[list[str] | None, typer.Option(help="Only these roles, separated by commas.", metavar="ROLES")] = (
        None
    )
    dry_run: DryRun = False


class ServiceListOptions(Options, work="run:list_units"):
    """Show the installed units, their state, and how often systemd has restarted them.

    A running service does not prove that commits are protected: threefold status measures that.

    [bold]Example:[/] threefold service list
    """

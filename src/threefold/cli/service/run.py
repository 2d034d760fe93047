"""`threefold service`: installs, lists and removes systemd units."""

from __future__ import annotations

import shlex
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from threefold.cli.service.install import InstallOptions, install_services
from threefold.cli.shared.find_settings import all_systems, system_file
from threefold.cli.shared.options import DryRun, Json, Quiet
from threefold.cli.shared.output import Output
from threefold.kernel.errors import BadInput
from threefold.service.install import remove_units, require_root
from threefold.service.roles import Role, parse_roles
from threefold.service.storage_service import storage_service
from threefold.service.system_services import shared_services, system_services
from threefold.service.system_settings import read_system
from threefold.service.systemctl import unit_states
from threefold.service.unit_folder import SYSTEM_UNITS, installed_units

app = typer.Typer(no_args_is_help=True)


class LogFormat(StrEnum):
    TEXT = "text"
    JSON = "json"


User = Annotated[
    str, typer.Option("--user", help="The user of the services, which is created if it is missing.", metavar="NAME")
]
StateDir = Annotated[
    Path | None,
    typer.Option(
        help="The folder that all services may write. Default: /var/lib/threefold, or /var/lib/threefold-USER.",
        metavar="DIR",
    ),
]
Log = Annotated[LogFormat, typer.Option(help="The format of the lines in the journal.")]
UnitDir = Annotated[
    Path | None,
    typer.Option(help="Only write the unit files, into this folder: create, test and start nothing.", metavar="DIR"),
]
NoStart = Annotated[bool, typer.Option("--no-start", help="Enable the services, but start and restart none now.")]


@app.command()
def install(
    name: Annotated[
        str | None, typer.Argument(help="The system whose settings are /etc/threefold/NAME.toml.", metavar="NAME")
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="All systems, with one DRaaS server process for them.")] = False,
    role: Annotated[
        list[str] | None,
        typer.Option(
            help="Only these roles, separated by commas: protect, standby, sentinel, source, crm, records, watch, "
            "plan, snapshot, prune, scrub, drill.",
            metavar="ROLES",
        ),
    ] = None,
    site: Annotated[
        str | None, typer.Option(help="This host's site, for the roles standby and sentinel.", metavar="NAME")
    ] = None,
    user: User = "threefold",
    state_dir: StateDir = None,
    log: Log = LogFormat.TEXT,
    unit_dir: UnitDir = None,
    no_start: NoStart = False,
    dry_run: DryRun = False,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Write the systemd units of a system, and enable and start them.

    By default these are the DRaaS server, timers for snapshot, prune, scrub and drill, and what the settings describe:
    a warm standby, a managed source, the CRM, the plan. Variables for env: secrets come from /etc/threefold/NAME.env. A
    second run restarts only the services whose units changed.

    [bold]Examples:[/]

    threefold service install crm

    threefold service install crm --role sentinel --dry-run
    """
    _require_one(name, every, "install")
    roles = parse_roles(role)
    if name is None:
        systems = [read_system(each, file) for each, file in all_systems(with_crm_only=True).items()]
        services, selection = shared_services(systems, roles, site), "--all"
    else:
        file = system_file(name)
        services, selection = system_services(read_system(file.stem, file), roles, site), f"--system {file.stem}"
    options = InstallOptions(user, state_dir, log.value, unit_dir, no_start, dry_run)
    protects = any(service.arguments[0] == "protect" for service in services)
    check = f"threefold status {selection}" if protects else "threefold service list"
    variables = sorted({str(path) for each in services for path in each.environment_files if path.exists()})
    if protects and len(variables) == 1:
        check = f"set -a; . {shlex.quote(variables[0])}; {check}"
    install_services(services, options, Output(as_json, quiet), check=check)


@app.command("install-storage")
def install_storage(
    name: Annotated[str, typer.Argument(help="A name for the service, such as s1.", metavar="NAME")],
    data: Annotated[Path, typer.Option(help="The data folder, which is created if it is missing.", metavar="DIR")],
    credentials: Annotated[
        Path, typer.Option(help="A file with lines ACCESS_KEY_ID SECRET_ACCESS_KEY.", metavar="FILE")
    ],
    listen: Annotated[str, typer.Option(help="The address to listen at.", metavar="HOST:PORT")] = "127.0.0.1:9101",
    bucket: Annotated[
        list[str] | None, typer.Option(help="Create this bucket now. The service never creates one.", metavar="NAME")
    ] = None,
    tls_cert: Annotated[Path | None, typer.Option(help="Certificate chain, PEM.", metavar="FILE")] = None,
    tls_key: Annotated[Path | None, typer.Option(help="The certificate's private key, PEM.", metavar="FILE")] = None,
    allow_http: Annotated[
        bool, typer.Option("--allow-http", help="Allow other machines to connect without TLS, for example a proxy.")
    ] = False,
    min_free: Annotated[
        int | None, typer.Option(help="Refuse writes while fewer bytes are free on the disk.", metavar="BYTES")
    ] = None,
    user: User = "threefold",
    state_dir: StateDir = None,
    log: Log = LogFormat.TEXT,
    unit_dir: UnitDir = None,
    no_start: NoStart = False,
    dry_run: DryRun = False,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Write the systemd unit of a storage server, and enable and start it.

    [bold]Example:[/] threefold service install-storage s1 --data /srv/s1 --bucket crm-dr --credentials s1.keys
    """
    if bucket and unit_dir:
        raise BadInput("--unit-dir creates no bucket", hint="omit --bucket, and see threefold storage init --help")
    data = data.resolve()
    service = storage_service(name, data, listen, credentials, tls_cert, tls_key, allow_http, min_free)
    first = ["storage", "init", "--data", str(data), *(f"--bucket={each}" for each in bucket)] if bucket else []
    options = InstallOptions(user, state_dir, log.value, unit_dir, no_start, dry_run)
    install_services([service], options, Output(as_json, quiet), first=first, check="threefold service list")


@app.command()
def uninstall(
    name: Annotated[str | None, typer.Argument(help="A system or a storage server.", metavar="NAME")] = None,
    every: Annotated[
        bool, typer.Option("--all", help="The units of all systems. Storage servers only with --role storage.")
    ] = False,
    role: Annotated[
        list[str] | None, typer.Option(help="Only these roles, separated by commas.", metavar="ROLES")
    ] = None,
    dry_run: DryRun = False,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Stop services and timers, and remove their units.

    Settings, keys, data and the user are kept, and a PostgreSQL that a service started keeps running. Commits wait
    while no DRaaS server runs.

    [bold]Example:[/] threefold service uninstall crm --role sentinel
    """
    _require_one(name, every, "uninstall")
    output = Output(as_json, quiet)
    roles = parse_roles(role) or [each for each in Role if name or each is not Role.STORAGE]
    installed = [unit for unit in installed_units(SYSTEM_UNITS) if unit.role in roles]
    units = [unit for unit in installed if every or unit.system == name]
    names, removed_roles = [unit.name for unit in units], {unit.role for unit in units}
    if units and not dry_run:
        require_root()
        remove_units(names)
    if Role.PROTECT in removed_roles:
        output.warn("commits wait until a DRaaS server runs, or synchronous_standby_names is reset on the primary")
    if Role.STANDBY in removed_roles:
        output.warn("a PostgreSQL that the services started keeps running, but does not start after a reboot")
    for unit in installed:
        if name and unit.system is None and Role.STORAGE not in removed_roles:
            output.warn(f"{unit.name} serves {name} until you remove {name}.toml and reload that unit")
    lines = [f"{'would remove' if dry_run else 'removed'} {each}" for each in names]
    empty = "No such unit is installed. See:  threefold service list"
    output.result({"removed": names, "dry_run": dry_run}, *(lines or [empty]))


@app.command("list")
def list_units(as_json: Json = False, quiet: Quiet = False) -> None:
    """Show the installed units, their state, and how often systemd has restarted them.

    A running service does not prove that commits are protected: threefold status measures that.

    [bold]Example:[/] threefold service list
    """
    units = installed_units(SYSTEM_UNITS)
    states = unit_states([unit.name for unit in units])
    table, rows = Table("unit", "state", "restarts", box=None, pad_edge=False), []
    for unit in units:
        state = states[unit.name]
        facts = {"unit": unit.name, "role": unit.role, "system": unit.system}
        rows.append({**facts, "state": state.word, "restarts": state.restarts})
        has_timer = unit.name.endswith(".service") and f"{unit.name.removesuffix('.service')}.timer" in states
        if not has_timer or state.word not in {"stopped", "unknown"}:  # a job is stopped between two runs
            table.add_row(unit.name, state.word, "" if state.restarts is None else str(state.restarts))
    empty = "No service is installed. Begin with:  threefold service install NAME"
    Output(as_json, quiet).result({"units": rows}, table if units else empty)


def _require_one(name: str | None, every: bool, verb: str) -> None:
    if (name is not None) == every:
        raise BadInput("either NAME or --all is required", hint=f"for example: threefold service {verb} crm")

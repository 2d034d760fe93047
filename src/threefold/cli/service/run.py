"""`threefold service`: installs, lists and removes systemd units."""

from __future__ import annotations

import shlex
from contextlib import suppress
from pathlib import Path

from rich.table import Table

from threefold.cli.service.install_services import folder_named, install_folder, install_services
from threefold.cli.service.options import (
    InstallOptions,
    InstallStorageOptions,
    RestartOptions,
    ServiceListOptions,
    UninstallOptions,
)
from threefold.cli.shared.common import execute
from threefold.cli.shared.find_settings import all_systems, system_file
from threefold.cli.shared.past_folder import refuse_past
from threefold.host.process_table import ProcessRole
from threefold.host.systemd.install import refuse_name_of_another, remove_units, restart_in_turn
from threefold.host.systemd.restart_check import refuse_unusable_settings
from threefold.host.systemd.sudo import become_root
from threefold.host.systemd.system_services import shared_services, storage_service, system_services
from threefold.host.systemd.system_settings import read_system
from threefold.host.systemd.systemctl import unit_states
from threefold.host.systemd.take_over import up_to_replace
from threefold.host.systemd.unit_folder import SYSTEM_UNITS, correct_units, installed_units, units_of
from threefold.host.systemd.units import is_bridge, parse_roles
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.output.user_shell import calling_shell
from threefold.kernel.output.words import plural
from threefold.protect.guard.guard_wiring import guard_files
from threefold.settings.sections.sections import load


def install(given: InstallOptions) -> None:
    _require_one(given.name, given.every, "install")
    roles, of_up = parse_roles(given.role), None
    if given.name is None and given.agent:
        raise BadInput(
            "--agent applies to one system", hint="run: threefold service install NAME --role files --agent ..."
        )
    named = given.name and folder_named(given.name)
    if isinstance(named, Path):
        refuse_past(named / local_files.SETTINGS)
        install_folder(named, roles, given)
        return
    if named is None:
        systems = [read_system(each, file) for each, file in all_systems(with_crm_only=True).items()]
        services, selection = shared_services(systems, roles, given.site), "--all"
    else:
        file = system_file(named)
        refuse_past(file)
        system = read_system(file.stem, file)
        refuse_name_of_another(system, given.unit_dir or SYSTEM_UNITS)
        of_up, agent = up_to_replace(system, roles, given.agent)
        services, selection = system_services(system, roles, given.site, agent), f"--system {file.stem}"
    protects = any(service.arguments[0] in {"protect", "files"} for service in services)
    check = f"threefold status {selection}" if protects else "threefold service list"
    variables = sorted({str(path) for each in services for path in each.environment_files if path.exists()})
    if protects and len(variables) == 1:
        check = _with_variables(variables[0], f"status {selection}")
    install_services(services, given, check=check, of_up=of_up)


def _with_variables(file: str, arguments: str) -> str:
    """Spell a command that needs the variables in ``file``. sudo would drop them, so its own shell reads the file."""
    shell = calling_shell()
    read = f"set -a; . {shlex.quote(file)}"
    if not shell.sudo:
        return f"{read}; threefold {arguments}"
    return shell.sudo + shlex.join(["sh", "-c", f"{read}; exec {shell.program} {arguments}"])


def install_storage(given: InstallStorageOptions) -> None:
    if given.bucket and given.unit_dir:
        raise BadInput("--unit-dir creates no bucket", hint="omit --bucket, and see threefold storage init --help")
    data, tls = given.data.resolve(), (given.tls_cert, given.tls_key)
    service = storage_service(
        given.name, data, given.listen, given.credentials, *tls, allow_http=given.allow_http, min_free=given.min_free
    )
    buckets = [f"--bucket={each}" for each in given.bucket or ()]
    first = ["storage", "init", "--data", str(data), *buckets] if buckets else []
    install_services([service], given, first=first, check="threefold service list")


def restart(given: RestartOptions) -> None:
    _require_one(given.name, given.every, "restart")
    output, name = given.output, _system_named(given.name)
    units = [unit for unit in installed_units(SYSTEM_UNITS) if given.every or unit.system == name]
    states = unit_states([unit.name for unit in units if unit.is_server])
    running = [unit for unit, state in states.items() if state.runs]
    if not (running or any(unit.is_outdated for unit in units)):
        raise BadInput(f"no service of {given.name or 'Threefold'} runs", hint="see: threefold service list")
    become_root()
    refuse_unusable_settings(unit for unit in units if unit.name in running)
    correct_units(SYSTEM_UNITS, units, output.note)
    names = execute(restart_in_turn(running, SystemClock(), output.note), output)
    for shared in (unit for unit in installed_units(SYSTEM_UNITS) if name and unit.system is None):
        output.warn(f"{shared.name} serves all systems, and is restarted only with --all")
    output.result({"restarted": names}, f"Restarted {plural(len(names), 'service')}.")


def _is_replaced(folder: Path) -> bool:
    """Decide whether a folder remembers that its primary has a successor."""
    with suppress(ThreefoldError):
        return guard_files(load(folder / local_files.SETTINGS)).successor() is not None
    return False


def uninstall(given: UninstallOptions) -> None:
    _require_one(given.name, given.every, "uninstall")
    output, name = given.output, _system_named(given.name)
    roles = parse_roles(given.role) or [each for each in ProcessRole if given.name or each is not ProcessRole.STORAGE]
    installed = [unit for unit in installed_units(SYSTEM_UNITS) if unit.role in roles]
    units = [unit for unit in installed if given.every or unit.system == name]
    names, removed_roles = [unit.name for unit in units], {unit.role for unit in units}
    if units and not given.dry_run:
        become_root()
        remove_units(names)
    if units and (folder := units[0].folder) and name and _is_replaced(folder):
        retire = f"threefold down {shlex.quote(str(folder))} --retire"
        output.warn(f"this primary was replaced; to keep its application from saving: {retire}")
        removed_roles.clear()  # the other warnings say how to end the wait of commits
    if ProcessRole.PROTECT in removed_roles:
        output.warn("saves wait until a protection service runs, or synchronous_standby_names is reset on the primary")
        if (folder := units[0].folder) and name and (folder / local_files.SETTINGS).exists():
            output.warn(f"to reset it: threefold down {shlex.quote(str(folder))} --release")
        output.warn("if Patroni or CloudNativePG manages it, reset it there, and remove the catch-up hook")
    if ProcessRole.GUARD in removed_roles and ProcessRole.UP not in removed_roles:
        output.warn("without the guard, max_wait does not limit the wait of saves")
    if ProcessRole.FILES in removed_roles:
        output.warn("saves wait until the files agent runs, or its name is removed from synchronous_standby_names")
    if ProcessRole.STANDBY in removed_roles:
        output.warn("a PostgreSQL that the services started keeps running, but does not start after a reboot")
    for unit in installed:
        if given.name and unit.system is None and ProcessRole.STORAGE not in removed_roles:
            output.warn(f"{unit.name} serves {name} until you remove {name}.toml and reload that unit")
    lines = [f"{'would remove' if given.dry_run else 'removed'} {each}" for each in names]
    empty = "No such unit is installed. See:  threefold service list"
    output.result({"removed": names, "dry_run": given.dry_run}, *(lines or [empty]))


def list_units(given: ServiceListOptions) -> None:
    units = installed_units(SYSTEM_UNITS)
    states = unit_states([unit.name for unit in units])
    table, rows = Table("unit", "state", "restarts", box=None, pad_edge=False), []
    for unit in units:
        state = states[unit.name]
        facts = {"unit": unit.name, "role": unit.role, "system": unit.system}
        rows.append({**facts, "state": state.word, "restarts": state.restarts})
        has_timer = unit.name.endswith(".service") and f"{unit.name.removesuffix('.service')}.timer" in states
        runs_rarely = has_timer or is_bridge(unit.name)
        if not runs_rarely or state.word not in {"stopped", "unknown"}:
            table.add_row(unit.name, state.word, "" if state.restarts is None else str(state.restarts))
    empty = "No service is installed. Begin with:  threefold service install DIR"
    given.output.result({"units": rows}, table if units else empty)


def _system_named(name: str | None) -> str | None:
    """The system of the installed units that a NAME or a DIR means."""
    if name is None or any(unit.system == name for unit in installed_units(SYSTEM_UNITS)):
        return name
    return next((unit.system for unit in units_of(Path(name))), name)


def _require_one(name: str | None, every: bool, verb: str) -> None:
    if (name is not None) == every:
        hint = f"name the folder of `threefold init`, or a system: threefold service {verb} crm"
        raise BadInput("either NAME or --all is required", hint=hint)

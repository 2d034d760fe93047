"""Runs and prints the installation of services, for `threefold service install` and `install-storage`.

With DIR, systemd runs a folder of `threefold init` where it is.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from threefold.cli.service.options import InstallOptions, UnitOptions
from threefold.cli.shared.common import execute
from threefold.cli.shared.find_settings import system_files
from threefold.cli.shared.invocation import use_settings
from threefold.cli.shared.output import Output
from threefold.host.init.known_systems import note_in_use
from threefold.host.postgres_setup.existing_primary import configured_primary
from threefold.host.process_table import ProcessRole
from threefold.host.systemd import install
from threefold.host.systemd.account import run_threefold
from threefold.host.systemd.folder_services import user_for
from threefold.host.systemd.install import Installation, obsolete_units, refuse_name_of_another
from threefold.host.systemd.least_rights import divided, stands_in_for_root
from threefold.host.systemd.shell_variables import keep_variables, key_warnings, missing_variables
from threefold.host.systemd.sudo import become_root
from threefold.host.systemd.system_services import system_services
from threefold.host.systemd.system_settings import SystemSettings, read_folder
from threefold.host.systemd.take_over import (
    await_firewalls,
    check_hand_over,
    check_new_user,
    start_services,
    up_to_replace,
)
from threefold.host.systemd.unit_folder import SYSTEM_UNITS, installed_units
from threefold.host.systemd.units import SERVICE_USER, Runtime, Service
from threefold.host.up.file_agents import agent_names, local_agents
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, NoSettings, Refused, ThreefoldError
from threefold.kernel.installation import lasting_python, systemd_runs
from threefold.settings.console_folder import STATE_DIR
from threefold.settings.home import Home, admin_option
from threefold.settings.sections import IF_LOST
from threefold.settings.sections.sections import Settings


def folder_named(text: str) -> Path | str:
    """Find what the argument of `install` means: a folder, or the name of a system in /etc/threefold."""
    systems = {}
    with suppress(BadInput):  # only root may be able to read that folder
        systems = system_files()
    if text.removesuffix(".toml") in systems:
        return text
    path = Path(text)
    config = path if path.name == local_files.SETTINGS else path / local_files.SETTINGS
    if os.path.lexists(config):
        linked = (name for name, file in systems.items() if file.resolve() == config.resolve())
        return next(linked, config.parent.resolve())
    if "/" in text or os.path.isdir(text):  # noqa: PTH112 - `Path.is_dir` raises PermissionError
        raise NoSettings(
            f"there is no {local_files.SETTINGS} in {text}",
            hint=f"name the folder that `threefold init` has created; {IF_LOST}",
        )
    installed = (unit.folder for unit in installed_units(SYSTEM_UNITS) if unit.system == text and unit.folder)
    return next((folder for folder in installed if os.path.lexists(folder / local_files.SETTINGS)), text)


def install_folder(folder: Path, roles: Sequence[ProcessRole], given: InstallOptions) -> None:
    """Install the systemd services for a folder of `threefold init`. Raises BadInput or Refused."""
    use_settings(folder / local_files.SETTINGS)
    if not (given.dry_run or given.unit_dir or os.geteuid() == 0):
        with suppress(ThreefoldError):  # root reports it, or has the missing right
            _with_shell_variables(folder, given)  # sudo does not pass them on
        become_root()
    system = _with_shell_variables(folder, given)
    assert isinstance(system.settings, Settings)  # noqa: S101 - `read_folder` reads no other kind
    home = Home(folder, system.settings)
    refuse_name_of_another(system, given.unit_dir or SYSTEM_UNITS)
    of_up, agent = up_to_replace(system, roles, given.agent)
    services = system_services(system, roles, given.site, agent)
    here = local_agents(home.settings, [agent] if agent else [])
    for name in (each for each in agent_names(home.settings) if each not in here and not roles):
        given.output.warn(f"the files agent {name} gets no service here. If its files are on this host: --agent {name}")
    for warning in key_warnings(system):
        given.output.warn(warning)
    obsolete = obsolete_units(home, given.unit_dir or SYSTEM_UNITS)
    check = _next_command(home, given)
    if not (given.dry_run or given.unit_dir):
        note_in_use(home.config)  # the services cannot write to a home folder
    runtime = _runtime(given, given.user or user_for(home))
    if stands_in_for_root(home, runtime.user):
        runtime = replace(runtime, for_root=True)
        services = list(divided(services, runtime, home))
    install_services(services, given, check=check, runtime=runtime, of_up=of_up, obsolete=obsolete)


def _with_shell_variables(folder: Path, given: InstallOptions) -> SystemSettings:
    """Keep the variables that the services need from the shell, and return the settings as they will read them."""
    missing = missing_variables(folder)
    system = read_folder(folder, missing)
    assert isinstance(system.settings, Settings)  # noqa: S101 - `read_folder` reads no other kind
    if missing and not given.dry_run:
        home = Home(folder, system.settings)
        user = given.user or user_for(home)
        keep_variables(system.environment_file, missing, "root" if stands_in_for_root(home, user) else user)
    if missing:
        verb = "would keep" if given.dry_run else "kept"
        given.output.note(f"{verb} for the services, in {system.environment_file}: {', '.join(sorted(missing))}")
    return system


def _next_command(home: Home, given: InstallOptions) -> str:
    """The services do not prepare the primary. So unless its commits already wait, that comes next."""
    status = f"threefold status --config {shlex.quote(str(home.config))}"
    if home.owns_primary or given.dry_run or given.unit_dir:
        return status
    with suppress(ThreefoldError):
        if execute(configured_primary(home).waits_for_us(), given.output):
            return status
    command = f"threefold up {shlex.quote(str(home.folder))} {admin_option(home.folder)}"
    return f"{command}    # saves do not wait for the stores yet"


def install_services(
    services: Sequence[Service],
    given: UnitOptions,
    *,
    check: str,
    first: Sequence[str] = (),
    runtime: Runtime | None = None,
    of_up: Path | None = None,
    obsolete: Sequence[str] = (),
) -> None:
    """Install the services, and print the result, which ends with the command ``check``.

    ``first``: a command that the user of the services runs before they start.
    ``of_up``: the folder whose running `threefold up` the services replace. ``obsolete``: units to remove.
    """
    runtime = runtime or _runtime(given, given.user or SERVICE_USER)
    output, plan = given.output, install.plan_installation(services, runtime, given.unit_dir or SYSTEM_UNITS, obsolete)
    started = False
    if given.dry_run:
        if not given.unit_dir and not install.check_installation(plan):
            output.warn(f"the rights of the user {runtime.user} were not tested: that needs root and an existing user")
        texts = [f"[bold]# {plan.folder / name}[/]\n{text}" for name, text in plan.files.items()]
        lines = [*texts, *_summary(plan, "would create", "would remove"), "Nothing was changed."]
    elif given.unit_dir:
        install.write_units(plan)
        lines = [
            *_summary(plan, "to create:", "to remove:"),
            f"The units were written to {plan.folder}, and are not installed.",
        ]
    else:
        started = _install(plan, output, first, of_up, start=not given.no_start)
        follows_report = bool(of_up and started) and not output.verbose  # `up` has printed the commands
        end = f"The services run as {runtime.user}, and start at each boot."
        end += "" if follows_report and check.startswith("threefold status") else f" Next:\n  {check}"
        end = end if started else "The services start at the next boot."
        summary = _summary(plan, "created", "removed", with_details=output.verbose)
        lines = [*(_limits(plan) if follows_report else summary), end]
    show = output.result if given.dry_run else output.report  # the lines of a unit must stay whole
    show({**_facts(plan), "dry_run": given.dry_run, "started": started}, *lines)


def _runtime(given: UnitOptions, user: str) -> Runtime:
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_.-]{0,30}", user):
        raise BadInput(f"invalid user name {user!r}", hint="use letters, digits and hyphens: --user threefold")
    default = Path("/var/lib", "threefold" if user == SERVICE_USER else f"threefold-{user}")
    return Runtime(lasting_python(), user, (given.state_dir or default).resolve(), given.log.value)


def _install(plan: Installation, output: Output, first: Sequence[str], of_up: Path | None, *, start: bool) -> bool:
    """Returns whether the services were started."""
    if plan.replaced and not start and systemd_runs():
        raise Refused(f"--no-start would remove {plan.replaced[0]} without a successor", hint="omit --no-start")
    account = install.prepare_host(plan)
    if first and (problem := run_threefold(plan.runtime, account, *first)):
        raise BadInput(f"cannot create the bucket: {problem}", hint="--bucket is for the first installation only")
    if of_up and start and systemd_runs():
        execute(await_firewalls(of_up), output)
        check_hand_over(of_up, plan)
    check_new_user(plan)
    install.write_units(plan)
    if start and not systemd_runs():
        output.warn("systemd is not running: the services are enabled, but not started")
        start = False
    install.enable(plan)
    if start:
        execute(start_services(plan, of_up, SystemClock(), output.note), output)
    return start


def _summary(plan: Installation, create: str, remove: str, *, with_details: bool = True) -> Iterator[str]:
    yield from (f"{change:<10} {name}" for name, change in plan.changes.items())
    yield from (f"{remove:<10} {name}" for name in plan.replaced)
    if plan.account is None:
        yield f"{create:<10} the user {plan.runtime.user}"
    yield from (f"{create:<10} {path}{'/' if is_folder else ''}" for path, is_folder in plan.new_paths.items())
    yield ""
    for service in plan.services:
        if service.arguments[0] == "console":
            yield f"For the console's links:  {_link_command(service, plan.runtime)}"
    yield from _limits(plan)
    yield from _details(plan) if with_details else ()


def _limits(plan: Installation) -> Iterator[str]:
    for service in (each for each in plan.services if each.data_dirs):
        yield (
            f"After a switch, the PostgreSQL of {service.name} can write only to the unit's ReadWritePaths=. Add the "
            f"folders of archive_command and of new tablespaces:  systemctl edit {service.name}"
        )


def _details(plan: Installation) -> Iterator[str]:
    for service in (each for each in plan.services if each.watches):
        yield f"Each start of {service.name} raises fs.inotify.max_user_watches to {service.watches}, if it is lower."
    if any(service.schedule is None for service in plan.services):
        yield f"For Prometheus, list in file_sd_configs:  {plan.runtime.targets_dir}/*.json"


def _link_command(console: Service, runtime: Runtime) -> str:
    moved = console.in_state_dir.items() if runtime.state_dir != STATE_DIR else ()
    variables = [f"{name}={shlex.quote(str(runtime.state_dir / folder))}" for name, folder in moved]
    return " ".join([*variables, shlex.join(["threefold", *console.arguments, "--link"])])


def _facts(plan: Installation) -> dict[str, Any]:
    return {
        "units": [
            {"unit": name, "file": plan.folder / name, "change": plan.changes[name], "text": text}
            for name, text in plan.files.items()
        ],
        "replaced": plan.replaced,
        "user": plan.runtime.user,
        "new_user": plan.account is None,
        "new_folders": [path for path, is_folder in plan.new_paths.items() if is_folder],
        "new_files": [path for path, is_folder in plan.new_paths.items() if not is_folder],
    }

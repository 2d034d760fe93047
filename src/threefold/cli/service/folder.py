"""`threefold service install DIR`: lets systemd run a folder of `threefold init` where it is."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from threefold.cli.service.install import install_services
from threefold.cli.service.options import InstallOptions
from threefold.cli.shared.common import execute
from threefold.cli.shared.find_settings import system_files
from threefold.cli.shared.invocation import use_settings
from threefold.host.init.existing_primary import configured_primary
from threefold.host.init.known_systems import note_in_use
from threefold.host.process_table import Role
from threefold.host.systemd.folder_services import user_for
from threefold.host.systemd.install import obsolete_units, refuse_name_of_another
from threefold.host.systemd.shell_variables import keep_variables, key_warnings, missing_variables
from threefold.host.systemd.sudo import become_root
from threefold.host.systemd.system_services import system_services
from threefold.host.systemd.system_settings import SystemSettings, read_folder
from threefold.host.systemd.take_over import up_to_replace
from threefold.host.systemd.unit_folder import SYSTEM_UNITS, installed_units
from threefold.host.up.file_agents import agent_names, local_agents
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, ThreefoldError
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
        raise BadInput(
            f"there is no {local_files.SETTINGS} in {text}",
            hint=f"name the folder that `threefold init` has created; {IF_LOST}",
        )
    installed = (unit.folder for unit in installed_units(SYSTEM_UNITS) if unit.system == text and unit.folder)
    return next((folder for folder in installed if os.path.lexists(folder / local_files.SETTINGS)), text)


def install_folder(folder: Path, roles: Sequence[Role], given: InstallOptions) -> None:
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
    install_services(services, given, check=check, user=user_for(home), of_up=of_up, obsolete=obsolete)


def _with_shell_variables(folder: Path, given: InstallOptions) -> SystemSettings:
    """Keep the variables that the services need from the shell, and return the settings as they will read them."""
    missing = missing_variables(folder)
    system = read_folder(folder, missing)
    assert isinstance(system.settings, Settings)  # noqa: S101 - `read_folder` reads no other kind
    if missing and not given.dry_run:
        keep_variables(system.environment_file, missing, given.user or user_for(Home(folder, system.settings)))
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
    return f"{command}    # commits do not wait for the stores yet"

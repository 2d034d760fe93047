"""Answers what systemd does for a folder of `threefold init`, and as which user its services have to run."""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.host.process_table import ProcessRole
from threefold.host.systemd.least_rights import can_leave_root
from threefold.host.systemd.systemctl import unit_states
from threefold.host.systemd.unit_folder import units_of
from threefold.host.systemd.units import SERVICE_USER
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.settings.home import Home

_WRITTEN_FOLDERS: Final = (
    local_files.KEYS,
    local_files.SECRETS,
    local_files.RUN,
    local_files.LOGS,
    local_files.GUARD,
    local_files.CONSOLE,
    local_files.DRILLS,
)


def running_services(folder: Path) -> list[str]:
    """The servers that systemd runs for the folder; empty unless they include its DRaaS server."""
    units = [unit for unit in units_of(folder) if unit.is_server]
    states = unit_states([unit.name for unit in units])
    active = [unit for unit in units if states[unit.name].runs]
    return (
        [unit.name for unit in active]
        if any(unit.role in {ProcessRole.PROTECT, ProcessRole.UP} for unit in active)
        else []
    )


def stopped_services(folder: Path) -> list[str]:
    """The folder's servers and timers that do not run, as after an interrupted installation."""
    names = [unit.name for unit in units_of(folder) if unit.is_server or unit.name.endswith(".timer")]
    return [name for name, state in unit_states(names).items() if not state.runs]


def user_for(home: Home) -> str:
    """Choose the user of the folder's services. Raises BadInput.

    That is the user of the installed services, or else the folder's owner. If root has made the folder or has run
    `threefold up` there, the user threefold stands in for root.
    """
    if users := [unit.user for unit in units_of(home.folder) if unit.user]:
        return next((user for user in users if user != "root"), "root")
    uid = home.config.stat().st_uid
    if 0 in {uid, *_owners(home)}:
        return SERVICE_USER if can_leave_root(home) else "root"
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        raise BadInput(
            f"{home.config} belongs to the user id {uid}, which has no name", hint="name a user with --user"
        ) from None


def _owners(home: Home) -> Iterator[int]:
    """The owners of what the services write or keep secret. Mount points and their lost+found belong to root."""
    written = [home.folder / name for name in _WRITTEN_FOLDERS]
    for folder in (*written, *map(home.disk, home.local_stores)):
        with suppress(OSError), os.scandir(folder) as entries:
            yield from (each.stat(follow_symlinks=False).st_uid for each in entries if each.name != "lost+found")
    for name in (local_files.UP_LOCK, local_files.SCHEDULE):
        with suppress(OSError):
            yield (home.folder / name).stat().st_uid

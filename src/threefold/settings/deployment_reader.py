"""Reads from a system's settings, its folder and systemd's units how it is run. deployment.py decides."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.installation import systemd_runs, systems_folder
from threefold.settings.deployment import SHARED_UNIT, Deployment, Ownership
from threefold.settings.sections.sections import Settings

_STARTED_AT_BOOT: Final = Path("/etc/systemd/system/multi-user.target.wants")


def deployment_of(settings: Settings) -> Deployment:
    """Find out how the system of these settings is run. A file that this user cannot see counts as missing."""
    folder = settings.folder
    is_system_of_host = _is_system_of_host(settings)
    usual_files = (folder / f"{settings.system.name}.toml", folder / local_files.SETTINGS)
    return Deployment(
        system=settings.system.name,
        folder=folder,
        ownership=ownership_of(settings),
        units=_enabled_units(settings, is_system_of_host=is_system_of_host) if systemd_runs() else {},
        settings_file=next(filter(os.path.exists, usual_files), None),
        has_folder_settings=os.path.lexists(folder / local_files.SETTINGS),
        is_system_of_host=is_system_of_host,
        has_key_of_init=settings.keys.master == local_files.reference(local_files.MASTER_KEY),
        up_has_started=os.path.lexists(folder / local_files.UP_LOCK),
        up_has_protected=os.path.lexists(folder / local_files.SCHEDULE),
    )


def ownership_of(settings: Settings, folder: Path | None = None) -> Ownership:
    """Read only who owns the database. ``folder`` is by default that of the settings."""
    folder = folder or settings.folder
    return Ownership(
        is_declared=settings.system.data_dir == Path(local_files.PRIMARY),
        has_folder=os.path.lexists(folder / local_files.PRIMARY),
        has_password=os.path.lexists(folder / local_files.POSTGRES_PASSWORD),
    )


def _enabled_units(settings: Settings, *, is_system_of_host: bool) -> dict[str, str]:
    """Find the units that start at boot, by their roles. A unit of the same name may belong to another folder."""
    units: dict[str, str] = {}
    for role in ("protect", "files", "up", "guard"):
        unit = f"threefold-{role}@{settings.system.name}"
        try:
            text = (_STARTED_AT_BOOT / f"{unit}.service").read_text(encoding="utf-8")
        except (OSError, UnicodeError):
            continue
        if is_system_of_host or _runs_folder(text, settings.folder.resolve()):
            units[role] = unit
    if is_system_of_host and os.path.lexists(_STARTED_AT_BOOT / f"{SHARED_UNIT}.service"):
        units.setdefault("protect", SHARED_UNIT)
    return units


def _runs_folder(unit: str, folder: Path) -> bool:
    command = next((line for line in unit.split("\n") if line.startswith("ExecStart=")), "")
    with suppress(ValueError):
        return bool({str(folder), str(folder / local_files.SETTINGS)} & set(shlex.split(command.replace("%%", "%"))))
    return False


def _is_system_of_host(settings: Settings) -> bool:
    file = systems_folder() / f"{settings.system.name}.toml"
    return os.path.lexists(file) and file.resolve().parent == settings.folder.resolve()

"""Answers whether Threefold itself starts the PostgreSQL of a data folder, which then needs no service of its own."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from threefold.host.process_table import Role
from threefold.host.systemd.unit_folder import SYSTEM_UNITS, installed_units
from threefold.kernel import local_files
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.sections.sections import Settings


def run_by(settings: Settings, folder: Path) -> Literal["up", "standby"] | None:
    """The command that starts this folder's server. The primary's site has a standby agent only for a fail-back."""
    units = installed_units(SYSTEM_UNITS)
    has_agent = any(unit.role is Role.STANDBY and unit.system == settings.system.name for unit in units)
    folders = (settings.recovery.data_dir, settings.system.data_dir if has_agent else None)
    sites = [settings.path(each).resolve() for each in folders if each]
    is_primary_folder = folder.resolve() == (settings.folder / local_files.PRIMARY).resolve()
    if is_primary_folder and ownership_of(settings).owns_primary:
        return "up"
    return "standby" if settings.recovery.standby == "warm" and folder.resolve() in sites else None

"""Finds the units that systemd starts at boot for a system, and says how to restart it."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.assembly.settings.sections import Settings
from threefold.kernel import local_files

RESTART_UP: Final = "stop `threefold up` and start it again"
_SHARED: Final = "threefold-protect-all"
_STARTED_AT_BOOT: Final = Path("/etc/systemd/system/multi-user.target.wants")
_SYSTEMD_RUNS: Final = Path("/run/systemd/system")


def enabled_units(settings: Settings) -> dict[str, str]:
    """Find the units that start at boot, by their roles. A unit of the same name may belong to another folder."""
    units: dict[str, str] = {}
    if not _SYSTEMD_RUNS.is_dir():
        return units
    for role in ("protect", "files", "up", "guard"):
        unit = f"threefold-{role}@{settings.system.name}"
        try:
            text = (_STARTED_AT_BOOT / f"{unit}.service").read_text(encoding="utf-8")
        except (OSError, UnicodeError):
            continue
        if _runs_folder(text, settings.folder.resolve()) or _is_system_of_host(settings):
            units[role] = unit
    if os.path.lexists(_STARTED_AT_BOOT / f"{_SHARED}.service") and _is_system_of_host(settings):
        units.setdefault("protect", _SHARED)
    return units


def service_restart(settings: Settings) -> str:
    """Spell the command that restarts the services of a system that has some."""
    if enabled_units(settings).get("protect") == _SHARED:
        return "threefold service restart --all"
    has_folder = os.path.lexists(settings.folder / local_files.SETTINGS)
    target = settings.system.name if _is_system_of_host(settings) and not has_folder else str(settings.folder)
    return f"threefold service restart {shlex.quote(target)}"


def restart_advice(settings: Settings, verb: str = "protect") -> str:
    """Say in a clause how the running `threefold VERB` gets changed settings."""
    if enabled_units(settings).keys() & {"protect", "up"}:
        return f"run `{service_restart(settings)}`"
    if os.path.lexists(settings.folder / local_files.UP_LOCK) and verb not in {"sentinel", "standby"}:
        return RESTART_UP
    return f"restart `threefold {verb}`"


def _runs_folder(unit: str, folder: Path) -> bool:
    command = next((line for line in unit.split("\n") if line.startswith("ExecStart=")), "")
    with suppress(ValueError):
        return bool({str(folder), str(folder / local_files.SETTINGS)} & set(shlex.split(command.replace("%%", "%"))))
    return False


def _is_system_of_host(settings: Settings) -> bool:
    file = Path(os.environ.get("THREEFOLD_SYSTEMS_DIR") or "/etc/threefold", f"{settings.system.name}.toml")
    return os.path.lexists(file) and file.resolve().parent == settings.folder.resolve()


def has_systemd() -> bool:
    return _SYSTEMD_RUNS.is_dir()

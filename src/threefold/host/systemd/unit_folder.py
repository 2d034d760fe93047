"""Reads and writes Threefold's unit files in one folder. Files without `HEADER` belong to the administrator."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.host.process_table import ProcessRole
from threefold.host.systemd.systemctl import systemctl, unit_states
from threefold.host.systemd.units import (
    FOR_ROOT,
    STORE_PORT,
    is_bridge,
    parse_unit,
    targets_dir_of,
    values_of,
    variables_of,
)
from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.installation import lasting_python, systemd_runs
from threefold.kernel.process.unit_rights import HEADER, corrected, has_other_user

SYSTEM_UNITS: Final = Path("/etc/systemd/system")


@dataclass(frozen=True, slots=True)
class InstalledUnit:
    name: str
    role: ProcessRole
    system: str | None  # None: all systems
    text: str

    @property
    def config(self) -> Path | None:
        """Its settings file; None for a unit without settings of its own."""
        words = values_of(self.text, "ExecStart")
        if "--config" in words:
            return Path(words[words.index("--config") + 1])
        runs_up = self.role in {ProcessRole.STORES, ProcessRole.UP} and "up" in words
        return Path(words[words.index("up") + 1], local_files.SETTINGS) if runs_up else None

    @property
    def folder(self) -> Path | None:
        """The folder of its settings, if it has any."""
        return config.resolve().parent if (config := self.config) else None

    @property
    def user(self) -> str:
        return "".join(values_of(self.text, "User"))

    @property
    def folder_user(self) -> str:
        """The user who can use its settings and keys without capabilities."""
        return "root" if FOR_ROOT in self.text else self.user

    @property
    def is_server(self) -> bool:
        """Whether it runs all the time, unlike a job, its timer and a bridge."""
        return "WantedBy=multi-user.target" in self.text

    @property
    def is_outdated(self) -> bool:
        """Whether an earlier release has written it without a right that it needs."""
        return corrected(self.text) != self.text


def installed_units(folder: Path) -> list[InstalledUnit]:
    units = []
    for path in sorted(folder.glob("threefold-*")):
        with suppress(OSError, UnicodeError):
            if (parsed := parse_unit(path.name)) and (text := path.read_text(encoding="utf-8")).startswith(HEADER):
                units.append(InstalledUnit(path.name, *parsed, text))
    return units


def units_of(folder: Path) -> list[InstalledUnit]:
    """The units of this machine that run a folder of `threefold init`. Several systems can share another folder."""
    units = [unit for unit in installed_units(SYSTEM_UNITS) if unit.folder == folder.resolve()]
    return units if (folder / local_files.SETTINGS).exists() and len({unit.system for unit in units}) == 1 else []


def served_settings() -> list[Path]:
    """List the threefold.toml of each folder that a service of this installation runs.

    The list is empty on a host that also serves systems by name: a command there has to say which one it means.
    """
    found = set()
    for unit in installed_units(SYSTEM_UNITS):
        if unit.is_server and unit.role is not ProcessRole.STORAGE and str(lasting_python()) in unit.text:
            if unit.config is None or unit.config.resolve().name != local_files.SETTINGS:
                return []
            found.add(unit.config.resolve())
    return sorted(found)


def compare(folder: Path, files: Mapping[str, str]) -> dict[str, str]:
    """Tell for each unit file whether it is new, changed or unchanged, compared with those in ``folder``.

    Raises Refused if it would replace a file of the administrator.
    """
    before = {unit.name: unit.text for unit in installed_units(folder)}
    for name in files:
        if name not in before and os.path.lexists(folder / name):
            raise Refused(
                f"{folder / name} was not written by Threefold",
                hint=f"remove the file; if the unit is masked: systemctl unmask {name}",
            )
    return {
        name: "new" if name not in before else "unchanged" if before[name] == text else "changed"
        for name, text in files.items()
    }


def replaced_units(folder: Path, files: Mapping[str, str]) -> list[str]:
    """Find the units that the new ones replace: a single system's by a shared one, and that of a former store.

    Raises Refused if a shared service already does the work of a new unit.
    """
    wanted = {parsed for name in files if (parsed := parse_unit(name))}
    installed = installed_units(folder)
    for unit in installed:
        if unit.system is None and any(role is unit.role and system for role, system in wanted):
            option = "" if unit.role is ProcessRole.PROTECT else f" --role {unit.role}"
            raise Refused(
                f"{unit.name} already has the role {unit.role} for all systems",
                hint=f"to add a system: threefold service install --all{option}",
            )
    return [
        unit.name
        for unit in installed
        if unit.system and unit.name not in files and wanted & {(unit.role, None), (unit.role, unit.system)}
    ]


def delete_units(folder: Path, names: Sequence[str]) -> None:
    """Delete these installed unit files and their metrics targets.

    With its target left, Prometheus would report a removed service as down.
    """
    for unit in installed_units(folder):
        if unit.name in names:
            if (targets := targets_dir_of(unit.text)) and not is_bridge(unit.name):
                (targets / f"{_target_name(unit)}.json").unlink(missing_ok=True)
            (folder / unit.name).unlink()


def _target_name(unit: InstalledUnit) -> str:
    if unit.role is ProcessRole.STORAGE:
        command = values_of(unit.text, "ExecStart")
        return f"storage-{command[command.index('--listen') + 1].rpartition(':')[2]}"
    if unit.role is ProcessRole.STORES and (port := variables_of(unit.text).get(STORE_PORT)):
        return f"storage-{port}"
    processes = {
        ProcessRole.RECORDS: "records-serve",
        ProcessRole.WATCH: "records-watch",
        ProcessRole.PLAN: "plan-serve",
    }
    process = processes.get(unit.role, unit.role)
    return f"{process}-{unit.system or 'all'}"


def write_unit(path: Path, text: str) -> None:
    """Replace a file atomically: systemd treats an empty unit as masked. Raises BadInput."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, text, mode=READABLE)
    except OSError as error:
        raise BadInput(f"cannot write {path}: {error.strerror}", hint="correct that, and run this again") from None


def correct_units(folder: Path, units: Sequence[InstalledUnit], note: Callable[[str], None]) -> None:
    """Correct the outdated ones of these units. That takes effect at their next start. Raises ThreefoldError."""
    outdated = [unit for unit in units if unit.is_outdated and not has_other_user(folder / unit.name)]
    for unit in outdated:
        note(f"correcting {unit.name}")
        write_unit(folder / unit.name, corrected(unit.text))
    if outdated and systemd_runs():
        systemctl("daemon-reload")


def has_guard_service(folder: Path) -> bool:
    """Whether systemd runs the folder's guard, or is about to start it again."""
    names = [unit.name for unit in units_of(folder) if unit.role is ProcessRole.GUARD]
    return any(state.runs for state in unit_states(names).values())

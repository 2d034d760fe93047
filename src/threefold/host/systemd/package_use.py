"""Finds the units and the processes that use an installed package. kernel/installation.py describes its ``home``."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from threefold.host.systemd.unit_folder import SYSTEM_UNITS, InstalledUnit, installed_units


@dataclass(frozen=True, slots=True)
class PackageProcess:
    """A process that runs a program of the package. ``unit``: the last part of its control group."""

    pid: int
    program: Path
    words: tuple[str, ...]
    unit: str


def package_units(home: Path) -> list[InstalledUnit]:
    """List Threefold's services that run this package, and their timers."""
    units = installed_units(SYSTEM_UNITS)
    services = {Path(unit.name).stem for unit in units if f"{home}/" in unit.text}
    return [unit for unit in units if Path(unit.name).stem in services]


def other_units(folder: Path) -> list[str]:
    """Name the other units that use a file below ``folder``, such as that of a database on the bundled PostgreSQL."""
    ours = {unit.name for unit in installed_units(SYSTEM_UNITS)}
    found = []
    for path in sorted(SYSTEM_UNITS.glob("*.service")):
        with suppress(OSError):
            if path.name not in ours and bytes(folder) + b"/" in path.read_bytes():
                found.append(path.name)
    return found


def package_processes(home: Path) -> list[PackageProcess]:
    """List the package's processes, apart from this one and those of containers."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            program = Path(process.exe())  # if that is hidden, psutil takes the first word of the command line
            is_ours = program.is_relative_to(home) and program.exists()  # a version's folder has a unique name
            if is_ours and process.pid != os.getpid():
                found.append(PackageProcess(process.pid, program, tuple(process.cmdline()), _unit_of(process.pid)))
    return found


def _unit_of(pid: int) -> str:
    """Name the service of systemd that a process belongs to; "" if there is none."""
    groups = Path(f"/proc/{pid}/cgroup").read_text().split()
    return next((Path(group).name for group in groups if group.endswith(".service")), "")


def unused_versions(home: Path) -> list[Path]:
    """List the folders of the earlier versions that neither a process nor a unit needs."""
    programs = [process.program for process in package_processes(home)]
    if any(program.is_relative_to(home / "current") for program in programs):
        return []  # its version is unknown
    needed = [(home / "current").resolve(), *programs]
    return [
        folder
        for folder in sorted((home / "versions").iterdir())
        if not any(path.is_relative_to(folder) for path in needed) and not other_units(folder)
    ]

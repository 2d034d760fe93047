"""Finds what still needs an installed package: commits that wait for it, a store, a database, or a process.

Each primary is asked by a child, ``python -m MODULE SETTINGS``, which prints its `Answer`. The child runs as the user
of those settings, so that root does not read files or open connections of that user's choice.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

from threefold.cli.shared.find_settings import system_files
from threefold.host.init.known_systems import noted_systems, was_released
from threefold.host.postgres_setup.existing_primary import active_primary, configured_primary
from threefold.host.process_table import ProcessRole
from threefold.host.systemd.account import find_account
from threefold.host.systemd.package_use import other_units, package_processes, package_units
from threefold.host.systemd.unit_folder import InstalledUnit
from threefold.host.systemd.units import values_of
from threefold.kernel import local_files
from threefold.kernel.disk.variables_file import usable_variables
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output.user_shell import SYSTEM_PATH
from threefold.kernel.process.child_process import python_command, start_child
from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.primary.manager_advice import released_names
from threefold.settings.home import Home
from threefold.settings.sections.sections import load
from threefold.settings.sections.system_files import is_crm_only

_AWAITED_ROLES: Final = frozenset({ProcessRole.PROTECT, ProcessRole.FILES, ProcessRole.GUARD, ProcessRole.STORES})
_STORES_TIMEOUT_S: Final = 5.0
_CHILD_TIMEOUT_S: Final = 90.0
# A RESET would leave a value of postgresql.conf in force.
_RELEASE_BY_SQL: Final = "ALTER SYSTEM SET synchronous_standby_names = ''; SELECT pg_reload_conf();"


class Answer(StrEnum):
    """Whether a primary's commits wait for Threefold. Any other output of the child says why that is unknown."""

    WAITS = "waits"
    FREE = "free"
    REPLACED = "replaced"  # they wait, and must never return


def obstacles(home: Path) -> list[Refused]:
    """List the reasons against removing the package, each with the command that ends it."""
    units = package_units(home)
    waits = (_wait_obstacle(config, _ask_as(user, config)) for config, user in _systems(units).items())
    found = [*filter(None, waits), *_unit_obstacles(home, units)]
    return found or _process_obstacles(home, units)  # the hints of the others also end processes


def resumed_waits(units: Sequence[InstalledUnit]) -> list[Refused]:
    """Ask the primaries again after ``units`` have stopped. Until then, a guard could bring back a suspended wait."""
    waiting = (config for config, user in _systems(units).items() if _ask_as(user, config) == Answer.WAITS)
    return [found for config in waiting if (found := _wait_obstacle(config, Answer.WAITS))]


def _systems(units: Sequence[InstalledUnit]) -> dict[Path, str]:
    """Collect the settings files of the systems that the package has run, each with its user."""
    found = dict(noted_systems())
    for unit in (each for each in units if each.role in _AWAITED_ROLES):
        words = values_of(unit.text, "ExecStart")
        if "--config" in words:
            files = [Path(words[words.index("--config") + 1])]
        else:
            files = [file for name, file in system_files().items() if unit.system in {name, None}]
        found |= {file.resolve(): unit.folder_user for file in files}
    return found


def _wait_obstacle(config: Path, answer: str) -> Refused | None:
    """Explain the answer of these settings' primary. Returns None if its commits do not wait for Threefold."""
    if answer == Answer.FREE:
        return None
    if config.name == local_files.SETTINGS and config.exists():
        name = config.parent
        command = f"sudo threefold down {shlex.quote(str(name))} --release --drop-slot"
        hint = f"end the protection first:\n  {command}"
        if answer == Answer.REPLACED:
            hint = f"retire it first:\n  sudo threefold down {shlex.quote(str(name))} --retire"
            return Refused(f"the database of {name} was replaced, and is not retired", hint=hint)
    else:
        name = config
        hint = f"release them first, on the primary:\n  {_RELEASE_BY_SQL}"
    if answer == Answer.WAITS:
        return Refused(f"the saves of {name} wait for Threefold", hint=hint)
    reason = "\n  ".join(textwrap.wrap(answer, 78, break_long_words=False, break_on_hyphens=False))
    return Refused(f"the saves of {name} may wait for Threefold:\n  {reason}", hint=hint)


def _ask_as(user: str, config: Path) -> str:
    """Run the child, and return its output."""
    with suppress(OSError, KeyError):
        user = config.owner() if user == "root" else user
    if (account := find_account(user)) is None:
        return f"the user {user} not found"
    command = python_command("threefold.cli.service.package_removal", str(config))
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with start_child(command, cwd="/", env={"PATH": SYSTEM_PATH}, **streams, **account.popen()) as child:
        try:
            output, _ = child.communicate(timeout=_CHILD_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            child.kill()
            return "the primary does not answer"
    return output.decode(errors="replace").rpartition("\n")[2] or f"the check ended with code {child.returncode}"


def _unit_obstacles(home: Path, units: Sequence[InstalledUnit]) -> Iterator[Refused]:
    """List the units that hold data which others use. The removal deletes all other units of Threefold."""
    for unit in units:
        hint = f"if it is no longer needed:\n  sudo threefold service uninstall {unit.system}"
        if unit.role is ProcessRole.STORAGE:
            yield Refused(f"{unit.name} is a store, for which saves may wait", hint=f"{hint} --role storage")
        elif unit.role is ProcessRole.UP:
            yield Refused(f"{unit.name} runs a database", hint=hint)
    for name in other_units(home):
        yield Refused(
            f"{name} runs a program of this package",
            hint="for a database, install the same major version of PostgreSQL, and name it:\n"
            f"  sudo systemctl edit --full {name} && sudo systemctl restart {name}",
        )


def _process_obstacles(home: Path, units: Sequence[InstalledUnit]) -> list[Refused]:
    """Name the first process that would lose its files. A database counts even if a unit has started it."""
    names = {unit.name for unit in units}
    for process in package_processes(home):
        is_database = process.program.name == "postgres"
        if is_database or process.unit not in names:
            what = "a database runs on the bundled PostgreSQL" if is_database else "Threefold still runs"
            hint = f"if it is no longer needed: sudo kill {process.pid}"
            return [Refused(f"{what}:\n  {shlex.join([process.program.name, *process.words[1:]])}", hint=hint)]
    return []


async def _ask_primary(config: Path) -> Answer:
    """Ask over a replication connection, because waiting commits can have taken all others. Raises ThreefoldError."""
    if is_crm_only(config):
        return Answer.FREE
    home = Home(config.parent, load(config))
    if home.owns_primary:
        return Answer.FREE  # it runs only with `up`, which is an obstacle of its own
    if guard_files(home.settings).is_retired():
        return Answer.FREE  # its applications are meant to stay closed out
    _, active = await active_primary(home, _STORES_TIMEOUT_S)
    primary = active or configured_primary(home)
    async with await ReplicationLink.connect(primary.dsn, application_name="threefold package") as link:
        names = await link.show("synchronous_standby_names")
    if released_names(names) is None:
        return Answer.FREE
    is_replaced = config.name == local_files.SETTINGS and guard_files(home.settings).successor() is not None
    return Answer.REPLACED if is_replaced else Answer.WAITS


def _answer(config: Path) -> str:
    """Return the child's output, as one line."""
    try:
        os.environ.update(usable_variables(config.with_suffix(local_files.VARIABLES_SUFFIX)))
        return asyncio.run(_ask_primary(config))
    except ThreefoldError as error:
        return Answer.FREE if was_released(config) else " ".join(error.message.split())


if __name__ == "__main__":
    sys.stdout.write(_answer(Path(sys.argv[1])))

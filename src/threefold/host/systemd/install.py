"""Installs and removes services. All checks come before the first unit is changed, and each step can be repeated."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.host.process_table import PROCESSES, ProcessRole, RestartStage
from threefold.host.systemd import account as accounts
from threefold.host.systemd.system_settings import SystemSettings
from threefold.host.systemd.systemctl import systemctl, unit_states
from threefold.host.systemd.unit_folder import (
    SYSTEM_UNITS,
    compare,
    delete_units,
    installed_units,
    replaced_units,
    write_unit,
)
from threefold.host.systemd.units import Runtime, Service, parse_unit, unit_files
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.installation import systemd_runs
from threefold.postgres.binaries import ServerAccount
from threefold.settings.home import Home

_POLL_S: Final = 0.25
_STABLE_S: Final = 3.0  # a wrong key or password ends a process soon after its start
_START_TIMEOUT_S: Final = 90.0


@dataclass(frozen=True, slots=True)
class Installation:
    """What an installation changes. ``files`` and ``changes`` are by the unit's name."""

    services: Sequence[Service]
    runtime: Runtime
    folder: Path
    files: dict[str, str]
    changes: dict[str, str]
    replaced: list[str]
    new_paths: dict[Path, bool]
    account: ServerAccount | None  # None: the user does not exist yet


def plan_installation(
    services: Sequence[Service], runtime: Runtime, folder: Path, obsolete: Sequence[str] = ()
) -> Installation:
    """Changes nothing. ``obsolete``: installed units that the settings no longer allow. Raises BadInput, Refused."""
    files = {name: text for service in services for name, text in unit_files(service, runtime).items()}
    changes, replaced = compare(folder, files), [*replaced_units(folder, files), *obsolete]
    missing = [path for service in services for path in accounts.missing_paths([service], runtime.of(service)).items()]
    account = accounts.find_account(runtime.user)
    return Installation(services, runtime, folder, files, changes, replaced, dict(sorted(missing)), account)


def obsolete_units(home: Home, unit_dir: Path) -> list[str]:
    """Find the units that cannot start, because the last local store or set of files has left the settings."""
    gone = [
        role
        for role, need in ((ProcessRole.STORES, home.local_stores), (ProcessRole.FILES, home.settings.files))
        if not need
    ]
    return [
        unit.name
        for unit in installed_units(unit_dir)
        if unit.system == home.settings.system.name and unit.role in gone
    ]


def refuse_name_of_another(system: SystemSettings, unit_dir: Path) -> None:
    """Raise Refused if another folder has the same system's name: its units would be overwritten."""
    for unit in installed_units(unit_dir):
        other = unit.folder if unit.system == system.name else None
        if (
            other
            and other != system.file.resolve().parent
            and os.path.lexists(other if system.in_folder else other / local_files.SETTINGS)
        ):
            raise Refused(
                f"the services of the system {system.name} already run {other}",
                hint=f"if that is no longer needed: threefold down {shlex.quote(str(other))} --release",
            )


def check_installation(plan: Installation) -> bool:
    """Test the user's rights. False: the user does not exist, or this process cannot become it. Raises BadInput."""
    account = plan.account or accounts.find_account("nobody")  # a new user has the same rights
    if account is None or os.geteuid() not in {0, 0 if plan.runtime.for_root else account.uid}:
        return False
    accounts.check_program(plan.runtime, account)
    if plan.account:
        accounts.check_access(plan.services, plan.runtime, plan.account)
    return plan.account is not None


def prepare_host(plan: Installation) -> ServerAccount:
    """Create the user and its folders. Raises BadInput if the services could not work as that user."""
    require_root()
    if shutil.which("systemctl") is None:
        raise BadInput("this machine has no systemd", hint="--unit-dir DIR only writes the unit files")
    check_installation(plan)
    account = plan.account
    if account is None:
        account = accounts.create_account(plan.runtime)
        accounts.check_access(plan.services, plan.runtime, account)
    for service in sorted(plan.services, key=lambda service: service.as_root):
        owner = ServerAccount("root", 0, 0) if service.as_root else account
        accounts.create_paths(accounts.missing_paths([service], plan.runtime.of(service)), plan.runtime, owner)
    return account


def require_root() -> None:
    if os.geteuid() != 0:
        raise BadInput(f"only root can change {SYSTEM_UNITS}", hint="use sudo; --dry-run shows what would be done")


def write_units(plan: Installation) -> None:
    for name, text in plan.files.items():
        if plan.changes[name] != "unchanged":
            write_unit(plan.folder / name, text)


def enable(plan: Installation) -> None:
    """Let the units start at boot, and remove those that they replace. Raises ThreefoldError."""
    systemctl("enable", *(service.enabled_unit for service in plan.services))  # also reads the files again
    remove_units(plan.replaced)


async def start(plan: Installation, running: Collection[str], clock: Clock, note: Callable[[str], None]) -> None:
    """Start the units, and restart those that changed, unless they are ``running`` anew. Raises ThreefoldError."""
    services = [each for each in plan.services if each.enabled_unit not in running]
    changed = [each.enabled_unit for each in services if plan.changes[each.enabled_unit] != "unchanged"]
    restarting = [unit for unit, state in unit_states(changed).items() if state.runs]
    in_turn = [unit for unit in restarting if _restart_stage(unit) is not RestartStage.NOT_AWAITED]
    commands: dict[str, list[str]] = {}
    for service in (each for each in services if each.enabled_unit not in in_turn):
        command = "restart" if service.enabled_unit in changed else "reload-or-restart" if service.reloads else "start"
        commands.setdefault(command, []).append(service.enabled_unit)
    for command, units in commands.items():
        systemctl(command, "--no-block", *units)
    await restart_in_turn(in_turn, clock, note)


async def restart_in_turn(units: Collection[str], clock: Clock, note: Callable[[str], None]) -> list[str]:
    """Restart one unit at a time, so that commits continue, and return the order. Raises ThreefoldError."""
    ordered = sorted(units, key=_restart_stage)
    for unit in ordered:
        note(f"restarting {unit}")
        systemctl("restart", "--no-block", unit)
        await wait_until_started([unit], clock)
    return ordered


def awaited_units(units: Sequence[str]) -> list[str]:
    """Select the units for which commits can wait."""
    return [unit for unit in units if _restart_stage(unit) is not RestartStage.NOT_AWAITED]


def _restart_stage(unit: str) -> RestartStage:
    parsed = parse_unit(unit)
    return PROCESSES[parsed[0]].restart_stage if parsed else RestartStage.NOT_AWAITED


async def wait_until_started(units: Sequence[str], clock: Clock) -> None:
    """Wait until all units have run for some seconds. Raises ThreefoldError if one fails or does not start."""
    fewest: dict[str, int] = {}  # a manual restart resets systemd's counter
    began = stable_since = clock.monotonic()
    while clock.monotonic() - stable_since < _STABLE_S:
        await clock.sleep(_POLL_S)
        for unit, state in unit_states(units).items():
            count = state.restarts or 0
            fewest[unit] = min(count, fewest.get(unit, count))
            restarts = count - fewest[unit]
            if state.word in {"running", "waiting"} and restarts < 2:  # one restart may follow an earlier failure
                continue
            stable_since = clock.monotonic()
            if restarts >= 2 or stable_since - began > _START_TIMEOUT_S:
                raise ThreefoldError(
                    f"the units are installed, but {unit} {'fails' if restarts > 0 else 'has not started yet'}",
                    hint=f"the reason is in: journalctl -e -u {unit}",
                )


def remove_units(units: Sequence[str]) -> None:
    """Stop, disable and delete units of this machine. Raises ThreefoldError."""
    if not units:
        return
    if systemd_runs():
        stores = [unit for unit in units if unit.startswith(f"threefold-{ProcessRole.STORES}")]
        others = [unit for unit in units if unit not in stores]
        for group in filter(None, (others, stores)):  # the last changes need the stores
            systemctl("stop", *group)
    systemctl("disable", "--no-reload", *units)
    delete_units(SYSTEM_UNITS, units)
    if systemd_runs():
        systemctl("daemon-reload")

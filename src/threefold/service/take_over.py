"""Moves the work of a running `threefold up` to the services, while commits continue.

1. The guard, the DRaaS server and the files agent start. The last two wait behind those of `up`.
2. Each local store stops in `up` and starts as a service, while the other two confirm commits.
3. `up` ends, and the waiting processes take over.

A failure before the third step leaves `up` running, and the installation can be repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.service.install import wait_until_started
from threefold.service.roles import Role
from threefold.service.systemctl import systemctl, systemd_runs
from threefold.service.unit_folder import units_of
from threefold.service.units import Service
from threefold.supervisor import hand_over
from threefold.supervisor.shutdown import servers, stop_up
from threefold.supervisor.up_lock import is_free, read_holder

_POLL_S: Final = 0.05
_RELEASE_TIMEOUT_S: Final = 20.0


def up_runs(folder: Path) -> bool:
    """Whether a `threefold up` that is not a service runs the folder."""
    return not is_free(folder) and not is_up_a_service(folder)


def is_up_a_service(folder: Path) -> bool:
    """Whether one of the folder's units runs `threefold up`, and holds its lock."""
    holder = read_holder(folder).pid
    units = [unit.name for unit in units_of(folder) if unit.role in {Role.UP, Role.STORES}]
    return (
        bool(units) and systemd_runs() and str(holder) in systemctl("show", "--value", "-p", "MainPID", *units).split()
    )


async def take_over(folder: Path, services: Sequence[Service], clock: Clock, note: Callable[[str], None]) -> list[str]:
    """Return when `up` has ended, with the units that were started. Raises ThreefoldError."""
    guard = f"threefold-{Role.GUARD}@"
    started = [each.enabled_unit for each in services if each.bridged or each.name.startswith(guard)]
    note("starting the services beside `threefold up`")
    await _start(started, clock)
    taken: list[str] = []
    for store in (each for each in services if each.turns and each.disks):
        name = store.arguments[0]
        note(f"moving store {name} to its service")
        taken.append(name)
        hand_over.request(folder, taken)
        if not await _has_stopped(folder, name, clock):
            break  # an `up` of an earlier release: its stores start when it has ended
        if store.disks[0].is_dir():
            await _start([store.enabled_unit], clock)
            started.append(store.enabled_unit)
    hand_over.request(folder, [*taken, hand_over.UP])
    await stop_up(folder, clock, note)
    hand_over.clear(folder)
    return started


async def _start(units: Sequence[str], clock: Clock) -> None:
    if units:
        systemctl("restart", "--no-block", *units)
        await wait_until_started(units, clock)


async def _has_stopped(folder: Path, name: str, clock: Clock) -> bool:
    deadline = clock.monotonic() + _RELEASE_TIMEOUT_S
    while any(each.name == name for each in servers(folder)):
        if clock.monotonic() > deadline:
            return False
        await clock.sleep(_POLL_S)
    return True

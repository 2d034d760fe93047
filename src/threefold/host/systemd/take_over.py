"""Moves the work of a running `threefold up` to the services, while commits continue.

1. A trial shows that the services' user and variables open the stores and the primary.
2. The guard, the DRaaS server and the files agent start. The last two wait behind those of `up`.
3. Each local store stops in `up` and starts as a service, while the other two confirm commits.
4. `up` stops its DRaaS server and files agent, and the waiting ones take over.
5. `up` ends when the primary shows that these confirm.

After a failure, `up` starts again what no service has taken, and the installation can be repeated. An `up` that runs
its own PostgreSQL has to end before its service starts, so only the trial precedes that, and
`wait_for_successor` follows.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from threefold.host.process_table import ProcessRole
from threefold.host.systemd.account import run_trial
from threefold.host.systemd.install import Installation, start, wait_until_started
from threefold.host.systemd.system_settings import SystemSettings
from threefold.host.systemd.systemctl import systemctl
from threefold.host.systemd.unit_folder import installed_units, units_of
from threefold.host.systemd.units import Service
from threefold.host.up import hand_over
from threefold.host.up.file_agents import NONE, agent_names
from threefold.host.up.shutdown import servers, stop_up
from threefold.host.up.up_lock import is_free, read_holder
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.installation import systemd_runs
from threefold.kernel.output.notes import Detail
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.home import Home
from threefold.settings.sections.sections import Settings
from threefold.storage.stores.connecting import connection_policy
from threefold.storage.stores.open_store import await_room

_POLL_S: Final = 0.05
_RELEASE_TIMEOUT_S: Final = 20.0


def up_runs(folder: Path) -> bool:
    """Whether a `threefold up` that is not a service runs the folder."""
    return not is_free(folder) and not is_up_a_service(folder)


def is_up_a_service(folder: Path) -> bool:
    """Whether one of the folder's units runs `threefold up`, and holds its lock."""
    holder = read_holder(folder).pid
    units = [unit.name for unit in units_of(folder) if unit.role in {ProcessRole.UP, ProcessRole.STORES}]
    return (
        bool(units) and systemd_runs() and str(holder) in systemctl("show", "--value", "-p", "MainPID", *units).split()
    )


def up_to_replace(
    system: SystemSettings, roles: Sequence[ProcessRole], chosen_agent: str | None
) -> tuple[Path | None, str | None]:
    """Return the folder if its `threefold up` runs and has to end, and the files agent that the services need.

    Raises Refused if `up` runs an agent that no service would replace: commits would wait for it.
    """
    settings = system.settings
    if roles or not isinstance(settings, Settings) or system.file.resolve().name != local_files.SETTINGS:
        return None, chosen_agent
    # The services of NAME would not replace the PostgreSQL and the stores of a folder with its own primary.
    if not up_runs(settings.folder) or (ownership_of(settings).has_password and not system.in_folder):
        return None, chosen_agent
    running = {each.name for each in servers(settings.folder)}
    agents = [name for name in agent_names(settings) if name.removeprefix("threefold_") in running]
    # If `up` protects without an agent, it was told so: the files of the same path may be on another host.
    agent = chosen_agent or next(iter(agents), NONE if ProcessRole.PROTECT in running else None)
    if left := [name for name in agents if name != agent]:
        raise Refused(
            f"`threefold up` runs the files agent {left[0]}, which would get no service",
            hint="the services of a host include one agent: give its [[files]] one standby name",
        )
    return settings.folder, agent


def check_hand_over(folder: Path, plan: Installation) -> None:
    """Raise Refused if the services could not continue a protection that `up` gives."""
    if _confirming_servers(folder):
        _require_trial(folder, plan)


def check_new_user(plan: Installation) -> None:
    """Raise Refused if the planned user could not continue a protection that the services of root give."""
    for unit in installed_units(plan.folder) if plan.runtime.for_root else ():
        if unit.name in _units(plan, ProcessRole.PROTECT, ProcessRole.UP) and unit.user == "root" and unit.folder:
            _require_trial(unit.folder, plan)


def _require_trial(folder: Path, plan: Installation) -> None:
    if problem := _trial(folder, plan):
        raise Refused(
            f"the services could not protect as the user {plan.runtime.user}: {problem}",
            hint="no unit was changed, and the protection goes on; see docs/howto/run-as-a-service.md#variables",
        )


async def await_firewalls(
    folder: Path, role: connection_policy.CallerRole = connection_policy.CallerRole.COMMAND
) -> None:
    """Wait until the firewalls of the SFTP stores leave room for a process in that role; by default for a trial."""
    stores = Home.at(folder).settings.store
    await await_room({store.name: store.url for store in stores if not store.kind.is_bucket}, role)


async def start_services(plan: Installation, of_up: Path | None, clock: Clock, note: Callable[[str], None]) -> None:
    """Start the installed services, in place of the `up` that runs the folder ``of_up``. Raises ThreefoldError."""

    def detail(text: str) -> None:
        note(Detail(text))

    if of_up is None:
        await start(plan, [], clock, note)
        note("waiting for the services to start")
    else:
        note("handing over to the services")
        running = await take_over(of_up, plan, clock, detail)
        await start(plan, running, clock, detail)
        await wait_for_successor(plan, clock, detail)
        detail("waiting for the services to start")
    await wait_until_started([each.enabled_unit for each in plan.services], clock)


async def take_over(folder: Path, plan: Installation, clock: Clock, note: Callable[[str], None]) -> list[str]:
    """Return when `up` has ended, with the units that were started. Raises ThreefoldError."""
    started = [*_units(plan, ProcessRole.GUARD), *(each.enabled_unit for each in plan.services if each.bridged)]
    await await_firewalls(folder, connection_policy.CallerRole.HAND_OVER)
    note("starting the services beside `threefold up`")
    try:
        await _start(started, clock)
        started += await _move_stores(folder, plan.services, clock, note)
        await await_firewalls(folder)  # the services have to be connected before commits wait for them
        started += await _move_protection(folder, plan, started, clock, note)
    except ThreefoldError as error:
        raise ThreefoldError(f"{error.message}; `threefold up` keeps running", hint=error.hint) from None
    hand_over.request(folder, [*hand_over.requested(folder), hand_over.UP])
    await stop_up(folder, clock, note)
    hand_over.clear(folder)
    return started


async def wait_for_successor(plan: Installation, clock: Clock, note: Callable[[str], None]) -> None:
    """Wait until the service that runs `up` itself protects, if there is one. Raises ThreefoldError.

    It tells systemd that it has started only after its DRaaS server and files agent confirm (host/up/own_steps.py).
    """
    for unit in _units(plan, ProcessRole.UP):
        note("waiting until the service has started PostgreSQL and protects it")
        try:
            await wait_until_started([unit], clock)
        except ThreefoldError as error:
            raise ThreefoldError(
                f"{error.message}; `threefold up` has ended, so the database and the CRM may be down",
                hint=f"see `journalctl -e -u {unit}`; to go back, run `systemctl stop {unit}`, and `threefold up`",
            ) from None
        note("the service protects the database")


async def _move_stores(
    folder: Path, services: Sequence[Service], clock: Clock, note: Callable[[str], None]
) -> list[str]:
    """Move the local stores to their services, one at a time, and return the started units."""
    started = []
    for store in (each for each in services if each.turns and each.disks):
        name = store.arguments[0]
        note(f"moving store {name} to its service")
        async with _taken(folder, [name], [store.enabled_unit], clock):
            if not await _has_stopped(folder, name, clock):
                break  # an `up` of an earlier release: its stores start when it has ended
            if store.disks[0].is_dir():
                await _start([store.enabled_unit], clock)
                started.append(store.enabled_unit)
    return started


async def _move_protection(
    folder: Path, plan: Installation, running: Sequence[str], clock: Clock, note: Callable[[str], None]
) -> list[str]:
    """Let the services confirm commits in place of the servers of `up`, and return the further units that started."""
    units = _units(plan, ProcessRole.PROTECT, ProcessRole.FILES)
    standbys = _confirming_servers(folder)
    if not (units and standbys):
        return []
    note("waiting until the services confirm saves")
    late = [each for each in units if each not in running]  # a spool has one writer
    async with _taken(folder, list(standbys), units, clock):
        for name in standbys:
            if not await _has_stopped(folder, name, clock):
                return []  # an `up` of an earlier release gives up no server
        await _start(late, clock)
        if problem := await asyncio.to_thread(_trial, folder, plan, *standbys.values()):
            journals = " ".join(f"-u {each}" for each in units)
            raise ThreefoldError(f"the services do not protect: {problem}", hint=f"see journalctl -e {journals}")
    return late


@asynccontextmanager
async def _taken(folder: Path, names: Sequence[str], units: Sequence[str], clock: Clock) -> AsyncIterator[None]:
    """Ask `up` to stop these servers. After an error or Ctrl-C, it runs them again in place of ``units``."""
    ran = _running(folder).intersection(names)
    others = [name for name in hand_over.requested(folder) if name not in names]
    hand_over.request(folder, [*others, *names])
    try:
        yield
    except BaseException:
        hand_over.request(folder, others)
        if ProcessRole.PROTECT in ran and not await _happens(lambda: ran <= _running(folder), clock):
            # An `up` of an earlier release takes no server back, so the units keep trying.
            raise ThreefoldError(
                f"the hand-over has failed, and `threefold up` has not started {' and '.join(sorted(ran))} again",
                hint=f"saves may be waiting: run `systemctl stop {' '.join(units)}`, and restart `threefold up`",
            ) from None
        systemctl("stop", "--no-block", *units)
        raise


def _confirming_servers(folder: Path) -> dict[str, str]:
    """Return the standby name of each server of `up` for which commits wait, the DRaaS server first."""
    names = sorted(_running(folder))
    agents = {name: f"{APPLICATION_NAME}_{name}" for name in names if name.partition("_")[0] == ProcessRole.FILES}
    return {ProcessRole.PROTECT: APPLICATION_NAME, **agents} if ProcessRole.PROTECT in names else {}


def _units(plan: Installation, *roles: ProcessRole) -> list[str]:
    """Return the installation's units of these roles."""
    prefixes = tuple(f"threefold-{role}@" for role in roles)
    return [each.enabled_unit for each in plan.services if each.name.startswith(prefixes)]


def _trial(folder: Path, plan: Installation, *standbys: str) -> str:
    """Run trial.py for the folder, and return why it failed, or ""."""
    return run_trial(plan.services, plan.runtime, str(folder.absolute() / local_files.SETTINGS), *standbys)


async def _start(units: Sequence[str], clock: Clock) -> None:
    if units:
        systemctl("restart", "--no-block", *units)
        await wait_until_started(units, clock)


async def _has_stopped(folder: Path, name: str, clock: Clock) -> bool:
    """Wait for a server's end. Returns False if `up` does not know the request. Raises ThreefoldError."""
    if await _happens(lambda: name not in _running(folder), clock):
        return True
    if read_holder(folder).hands_over:
        raise ThreefoldError(f"{name} has not stopped within {_RELEASE_TIMEOUT_S:g} s", hint="run this command again")
    return False


def _running(folder: Path) -> set[str]:
    """Return the names of the servers that `up` runs."""
    return {each.name for each in servers(folder)}


async def _happens(condition: Callable[[], bool], clock: Clock) -> bool:
    """Wait for `up` to follow a request, and return whether it has done so in time."""
    deadline = clock.monotonic() + _RELEASE_TIMEOUT_S
    while not condition():
        if clock.monotonic() > deadline:
            return False
        await clock.sleep(_POLL_S)
    return True

"""The steps of `threefold up` in their order, for a PostgreSQL in the folder and for an existing one.

`bring_up` is the only flow. What differs between the two kinds of primary is behind `PrimarySteps`, which
own_steps.py and existing_steps.py implement. They print nothing themselves: the verb hands them an `UpDialogue`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

from threefold.health.health_feature import HealthFeatures
from threefold.health.status.collector import read_status
from threefold.health.status.status_lines import SetupItem
from threefold.health.status.system_status import SystemStatus
from threefold.host.process_table import PROCESSES, ProcessRole, roles_under_up
from threefold.host.systemd.unit_folder import has_guard_service
from threefold.host.up.file_agents import agent_names, local_agents, local_paths, unasked_agents
from threefold.host.up.guard import GuardDuty, GuardKeeper
from threefold.host.up.job_schedule import Schedule
from threefold.host.up.lifetime import run_until_stopped
from threefold.host.up.restarts import RestartCallbacks, beside
from threefold.host.up.stack import Stack
from threefold.host.up.up_lock import up_is_service
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.installation import CRM_INSTALL_HINT
from threefold.kernel.output.notes import Detail
from threefold.kernel.process.planned import SetUpMark
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.components import open_unchecked
from threefold.protect.guard.guard_wiring import guard_files
from threefold.recover.sheet.recovery_sheet import facts_of_primary, refresh_sheet
from threefold.settings.home import Home
from threefold.settings.no_credentials import lacks_credentials
from threefold.settings.silent_stores import silent_stores

_SETTLE_S: Final = 20.0  # the DRaaS server reports a changed setting within seconds
_DEGRADED_MEASUREMENTS: Final = 3
_POLL_S: Final = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class UpRequest:
    """What the user has asked of `threefold up`."""

    agents: Sequence[str] = ()  # the values of --agent
    new_store: str | None = None  # a local store that has lost its disk
    stores_only: bool = False
    take_over: bool = False  # make the database production, even if it is a copy or was replaced
    recover: bool = False  # recover the folder's own database if it is lost
    must_protect: bool = False  # end with an error, instead of a warning, if no snapshot leads here or no commit waits
    stops_on_failure: bool = False  # end when the folder's own PostgreSQL, the DRaaS server or the CRM ends


class UpDialogue(Protocol):
    """What the steps for both kinds of primary need from the verb. All texts are plain."""

    @property
    def reports(self) -> RestartCallbacks:
        """Where notes and warnings go."""

    @property
    def features(self) -> HealthFeatures:
        """The optional features, for the status."""

    async def confirms_take_over(self, situation: str) -> bool:
        """Describe the situation, and ask whether the database is to become production. False if no person answers."""

    async def start_console(self, stack: Stack) -> None:
        """Start the console unless it runs, and do not wait for it. It is an optional feature."""


class PrimarySteps(Protocol):
    """The steps of `bring_up` that depend on the kind of primary."""

    def announce_stores(self, stack: Stack) -> None:
        """Say which storage servers start now."""

    async def reach(self, stack: Stack) -> None:
        """Make the primary usable: recover a lost one, or wait for an existing one and prepare its role."""

    async def protect(self, stack: Stack) -> None:
        """Start the DRaaS server and the files agents, and return when the DRaaS server receives the WAL."""

    async def take_first_snapshot(self, stack: Stack, schedule: Schedule | None) -> None:
        """Take a snapshot if a recovery would have none to begin with."""

    async def start_application(self, stack: Stack) -> None:
        """Start what needs a protected database and does not run yet, such as the included CRM."""

    async def finish(self, stack: Stack, due: dict[str, datetime]) -> list[SetupItem]:
        """Take the last steps and print the state. Returns what the system needs before it can be left alone."""

    async def watch(self, stack: Stack) -> None:
        """Run until cancelled, or raise Unavailable when `up` has to end."""


async def bring_up(
    stack: Stack,
    primary: PrimarySteps,
    reports: RestartCallbacks,
    *,
    new_store: str | None,
    offer_services: Callable[[list[SetupItem]], Coroutine[Any, Any, None]] | None = None,
    shrink: Callable[[Stack, Schedule], Coroutine[Any, Any, None]] | None = None,
) -> None:
    """Start all servers of a folder, and then run the regular jobs until this is cancelled.

    ``new_store`` names a local store that has lost its disk. ``shrink`` continues in a smaller program.
    """
    primary.announce_stores(stack)
    await stack.start_stores(but=new_store)
    stack.restart_stores(reports)
    await primary.reach(stack)
    if new_store is not None:  # only now: a recovery must not read an empty store
        await _begin_store(stack, new_store, reports)
    settings = stack.home.settings
    if settings.crm is not None and not settings.runs_crm:
        reports.warn(
            f"the settings have [crm], but the CRM is not installed, so it is not started (hint: {CRM_INSTALL_HINT})"
        )
    SetUpMark(stack.home.folder, SystemClock()).begin()
    await primary.protect(stack)
    schedule = None
    if not (up_is_service() and stack.home.owns_primary):  # the services have timers
        schedule = Schedule(stack.home.schedule_file, settings.system.name, SystemClock(), reports)
    await primary.take_first_snapshot(stack, schedule)
    await primary.start_application(stack)
    background = []
    try:
        if schedule:
            background.append(beside(schedule.run(stack.run_job), "the regular jobs", reports))
        missing = await primary.finish(stack, schedule.due if schedule else {})
        if offer_services:
            background.append(beside(offer_services(missing), "the installation of the services", reports))
            if shrink and schedule:
                await asyncio.wait(background[-1:])  # a question or an installation needs this program
                background.append(beside(shrink(stack, schedule), "the release of unused memory", reports))
        await primary.watch(stack)
    finally:
        await cancel_and_wait(*background)


async def run_with_guard(
    home: Home,
    stack: Stack,
    work: Callable[[], Coroutine[Any, Any, None]],
    reports: RestartCallbacks,
    duty: GuardDuty | None,
) -> None:
    """Start the guard, and run ``work``, which starts the servers, until a signal or a failure stops them."""
    guard = GuardKeeper(duty, reports, SystemClock()) if duty else None
    if guard:
        guard.start()  # first: commits may be waiting already, and the stores may be away
    try:
        await run_until_stopped(home, stack, work, reports, guard)
    finally:
        if guard and home.owns_primary:  # its PostgreSQL has stopped too
            await guard.stop()


def guard_duty(home: Home) -> GuardDuty | None:
    """Describe the folder's guard, or return None if its commits may wait without a limit."""
    settings = home.settings
    if ProcessRole.GUARD not in roles_under_up(home):
        return None
    return GuardDuty(
        guard_files(settings),
        home.config,
        settings.folder / local_files.FROM_STORES,
        partial(has_guard_service, home.folder),
    )


async def _begin_store(stack: Stack, name: str, reports: RestartCallbacks) -> None:
    is_empty = await stack.begin_store(name)
    stack.restart_stores(reports)
    reports.note(
        f"{name} is empty: it is filled from the other stores, and then counts again"
        if is_empty
        else f"{name} still has its objects: nothing was changed"
    )


async def keep_children(
    stack: Stack, request: UpRequest, dialogue: UpDialogue, *, started: Collection[ProcessRole] = ()
) -> None:
    """Start each child that the settings need, apart from those ``started``, and restart it whenever it ends."""
    for role in roles_under_up(stack.home):
        if role in started or role is ProcessRole.PLAN:  # the console serves the plan
            continue
        if role is ProcessRole.FILES:
            await start_agents(stack, request.agents, dialogue.reports)
        elif role is ProcessRole.CONSOLE:
            await dialogue.start_console(stack)
        elif PROCESSES[role].child:
            await stack.keep_role(role, dialogue.reports)


async def start_agents(stack: Stack, chosen: Sequence[str], reports: RestartCallbacks) -> list[str]:
    """Start the files agents of this host, and return their standby names. ``chosen``: the values of --agent."""
    settings = stack.home.settings
    here = local_agents(settings, chosen)
    for name in agent_names(settings):
        paths = ", ".join(map(str, local_paths(settings, name)))
        if name in here:
            reports.note(Detail(f"starting the files agent {name}"))
        elif not chosen and name in unasked_agents(settings):
            reports.warn(
                f"the files agent {name} is not started here until one of its paths exists: {paths}. "
                f"If another host has them, run there: threefold files run --standby {name}"
            )
            stack.start_agent_later(name, reports)
        else:
            reports.warn(
                f"the files agent {name} is not started here. On the host that has {paths or 'its bucket'}, run: "
                f"threefold files run --standby {name}. If that is this host, start `up` with --agent {name}"
            )
    await stack.start_agents(here, reports)
    return here


async def measure(home: Home, features: HealthFeatures, *, settle: bool) -> SystemStatus:
    """Measure the state. With ``settle``, repeat that while it may only show that the servers have just started."""
    clock = SystemClock()
    deadline = clock.monotonic() + _SETTLE_S
    protected = 0
    lacks_store = any(lacks_credentials(home.settings, store) for store in home.settings.store)
    stays_degraded = lacks_store or silent_stores(home.folder, clock)
    enough = 1 if stays_degraded else _DEGRADED_MEASUREMENTS
    while True:
        async with open_unchecked(home.settings) as parts:
            status = await read_status(parts, features, used_s=0)
        assessment, of_database = status.protection.assessment, status.protection.database
        if of_database and of_database.protected and all(each.is_settled for each in status.protection.files):
            protected += 1  # also if degraded, as by a store that is a moment late, or by a gap in the files
        is_settled = protected >= enough or (assessment.protected and not assessment.reasons)
        if not settle or is_settled or clock.monotonic() > deadline:
            return status
        await clock.sleep(_POLL_S)


async def renew_sheet(home: Home, dsn: str, reports: RestartCallbacks) -> Path | None:
    """Write the recovery sheet again, with what the server needs today. A failure is a warning."""
    try:
        facts = await facts_of_primary(dsn)
        return refresh_sheet(home.settings, facts, SystemClock().now()) if facts else None
    except ThreefoldError as error:
        reports.warn(error.message)
        return None

"""The steps of `threefold up` for a PostgreSQL that runs in the folder.

When that PostgreSQL ends, `up` can keep running and adopt the server that replaces it. PostgreSQL is not restarted: a
fail-over or a recovery may have begun. The DRaaS server decides which server continues the log, so the primary is the
server of this folder from which it streams.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

import psycopg

from threefold.health.status.setup_list import setup_list
from threefold.health.status.status_lines import SetupItem
from threefold.health.status.system_status import SystemStatus
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.host.process_table import ProcessRole
from threefold.host.systemd.notify import notify_ready
from threefold.host.up.first_snapshot import SnapshotSituation, read_situation, take_snapshot
from threefold.host.up.flow import (
    UpDialogue,
    UpRequest,
    keep_children,
    measure,
    renew_sheet,
    start_agents,
)
from threefold.host.up.job_schedule import Schedule
from threefold.host.up.lifetime import STOPPED_HINT
from threefold.host.up.local_primary import PrimaryPlace, places_of
from threefold.host.up.lost_primary import FolderContents, check_primary_folder
from threefold.host.up.production_check import ProductionCheck
from threefold.host.up.restarts import RestartCallbacks, report, with_hint
from threefold.host.up.stack import Stack
from threefold.host.up.up_lock import up_is_service
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.errors import Refused, ThreefoldError, Unavailable
from threefold.kernel.output.notes import Detail
from threefold.protect.components import primary_of
from threefold.recover.plan.stored_base import StoredBase

_POLL_S: Final = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnPrimaryState:
    """What the steps have reached. ``people`` are the CRM's users, with links that enrol devices."""

    status: SystemStatus | None
    setup: list[SetupItem] | None  # None: the system is a demo
    sheet: Path | None
    people: dict[str, Any]


class OwnPrimaryDialogue(UpDialogue, Protocol):
    """What only the steps for the folder's own primary show."""

    def note_of_recovery(self, text: str) -> None:
        """Pass on a note of `threefold recover`."""

    async def report_own(self, stack: Stack, state: OwnPrimaryState) -> None:
        """Print the report."""


class OwnPrimarySteps:
    """The steps of flow.py for the folder's own PostgreSQL, and for the CRM on it."""

    def __init__(
        self,
        request: UpRequest,
        dialogue: OwnPrimaryDialogue,
        *,
        prepare_demo: Callable[[Stack], Awaitable[None]] | None = None,
    ) -> None:
        """Prepare the steps. A demo has a last one, ``prepare_demo``, and its state is not measured."""
        self._request = request
        self._dialogue = dialogue
        self._reports = dialogue.reports
        self._prepare_demo = prepare_demo
        self._people: dict[str, Any] = {}

    def announce_stores(self, stack: Stack) -> None:
        if count := len(stack.home.local_stores):
            self._reports.note(Detail(f"starting {'three' if count == 3 else 'the local'} storage servers"))

    async def reach(self, stack: Stack) -> None:
        await stack.recover_primary(self._request.recover, self._dialogue.note_of_recovery)

    async def protect(self, stack: Stack) -> None:
        note = self._reports.note
        is_new = check_primary_folder(stack.primary.place.folder) is FolderContents.NOTHING
        note("starting PostgreSQL" + (" (first start: creating the database)" if is_new else ""))
        await stack.start_primary()
        dsn = next(each.dsn for each in stack.home.settings.sites() if each.name == stack.primary.place.site)
        primary = primary_of(stack.home.settings, dsn)
        async with ProductionCheck(
            stack.home, primary.dsn, self._dialogue, take_over=self._request.take_over, stays=False
        ) as production:
            if not is_new:
                await production.look()
            note("starting the protection")
            await stack.start_standby()
            await production.during(stack.start_protect())
        if started := await start_agents(stack, self._request.agents, self._reports):
            awaited = [name for name in started if name in stack.home.settings.files_standbys]
            await ExistingPrimary(stack.primary.conninfo()).until_confirming(awaited, SystemClock(), note)
            await stack.primary.make_synchronous()

    async def take_first_snapshot(self, stack: Stack, schedule: Schedule | None) -> None:
        """Take a snapshot if the stores have none. Only after `--recover` does the CRM wait for a later one."""
        dsn = stack.primary.conninfo()
        try:
            situation = await read_situation(stack.home, dsn)
        except ThreefoldError as error:  # the nightly snapshot follows
            self._reports.warn(with_hint(error))
            return
        if not (situation.is_first or self._request.recover):
            return
        if situation.base is StoredBase.ONE_COPY:  # the CRM need not wait
            situation = SnapshotSituation(StoredBase.INHERITED)
        if situation.note:
            self._reports.note(situation.note)
        if not situation.base.protects:
            await take_snapshot(stack, dsn, situation, self._reports.note)
            if schedule:
                schedule.done("snapshot")

    async def start_application(self, stack: Stack) -> None:
        self._people = await _start_crm(stack, self._reports)
        started = {ProcessRole.PROTECT, ProcessRole.FILES, ProcessRole.STANDBY, ProcessRole.CRM}
        await keep_children(stack, self._request, self._dialogue, started=started)  # the plan needs the CRM's tables
        if self._prepare_demo is not None:
            await self._prepare_demo(stack)

    async def finish(self, stack: Stack, due: dict[str, datetime]) -> list[SetupItem]:  # noqa: ARG002 - not shown
        home = stack.home
        status = setup = None
        if self._prepare_demo is None:
            with suppress(ThreefoldError):
                status = await measure(home, self._dialogue.features, settle=True)
            setup = setup_list(home.settings, status.protection if status else None, self._dialogue.features)
        sheet = await renew_sheet(home, stack.primary.conninfo(), self._reports)
        state = OwnPrimaryState(status=status, setup=setup, sheet=sheet, people=self._people)
        await self._dialogue.report_own(stack, state)
        notify_ready()
        return setup or []

    async def watch(self, stack: Stack) -> None:
        if not self._request.stops_on_failure:
            await _watch_primary(stack, SystemClock(), self._reports, partial(_after_the_primary, stack))
        raise Unavailable(await stack.wait_for_failure(), hint=STOPPED_HINT)


def _after_the_primary(stack: Stack) -> str:
    home, place = stack.home, stack.primary.place
    folder, config = shlex.quote(str(home.folder)), shlex.quote(str(home.config))
    lines = [
        "The stores, the console and the other servers keep running.",
        f"  To start PostgreSQL again: Ctrl-C, then: threefold up {folder}",
    ]
    if not stack.primary.failed_over:
        lines += [f"  If {place.folder} is lost, add --recover."]
        if len(places_of(home)) > 1:
            lines += [f"  Or fail over, in the console or with: threefold failover --here --config {config}"]
    return "\n".join(lines)


async def _start_crm(stack: Stack, reports: RestartCallbacks) -> dict[str, Any]:
    """Start the CRM, with a sample company if it is empty. Returns new links that enrol devices, and their users."""
    home = stack.home
    if not home.settings.runs_crm:
        return {}
    if home.settings.desk.here:
        reports.note("starting the emergency desk")
        await stack.start_crm()
        return await _invite_administrator(stack, reports)
    if await asyncio.to_thread(stack.primary.crm_is_empty):
        reports.note("creating the CRM's tables and a sample company")
        people = await stack.run("crm sample")
        reports.note(Detail("starting the CRM"))
        await stack.start_crm()
        return {} if up_is_service() else people  # the links would stay in the journal
    reports.note(Detail("starting the CRM"))
    await stack.start_crm()
    try:
        return {} if up_is_service() else await stack.run("crm links")
    except ThreefoldError as error:  # the CRM works without them
        reports.warn(f"cannot create new links for the CRM: {error.message}")
        return {}


async def _invite_administrator(stack: Stack, reports: RestartCallbacks) -> dict[str, Any]:
    """Create a link until an administrator has a device. Returns it as `threefold crm links` would."""
    address = stack.home.settings.desk.administrator
    if address is None or up_is_service():  # the link would stay in the journal
        return {}
    try:
        invited = await stack.run("crm invite", address)
    except Refused:
        return {}
    except ThreefoldError as error:  # the desk works without it
        reports.warn(f"cannot invite {address}: {error.message}")
        return {}
    return {"links": {"administrator": invited["link"]}, "people": {"administrator": address}}


async def _watch_primary(stack: Stack, clock: Clock, reports: RestartCallbacks, advice: Callable[[], str]) -> None:
    """Runs until cancelled, and sets `Stack.failure`. ``advice``: what the user can do after the end of PostgreSQL."""
    primary = stack.primary
    await stack.keep_role(ProcessRole.PROTECT, reports)
    await _keep_crm(stack, reports)
    pid = primary.pid
    while True:
        await clock.sleep(_POLL_S)
        if not stack.failure and (pid is None or primary.pid != pid):
            stack.failure = f"PostgreSQL ended: {primary.server.log_tail()}"
            report(reports.warn, f"{stack.failure}\n{advice()}")
        stack.restore_pid_files()
        if stack.failure and _is_being_recovered(stack) and ProcessRole.CRM in stack.children:
            report(reports.note, "a recovery has begun: the CRM is stopped until saves wait for the stores again")
            await stack.stop_process(ProcessRole.CRM)
            del stack.children[ProcessRole.CRM]
        for place in places_of(stack.home):
            is_new = stack.failure or place != primary.place
            if is_new and await asyncio.to_thread(primary.is_protected_at, place):
                pid = await _adopt(stack, place, reports)


def _is_being_recovered(stack: Stack) -> bool:
    """Commits of a recovered server do not wait for the stores at first. Those of a promoted standby do."""
    with suppress(ThreefoldError):
        return check_primary_folder(stack.primary.place.folder) is FolderContents.UNFINISHED
    return False


async def _adopt(stack: Stack, place: PrimaryPlace, reports: RestartCallbacks) -> int | None:
    """Returns the server's process id; None if it has ended again."""
    is_switch = place != stack.primary.place
    try:
        stack.adopt_primary(place)
        if not is_switch:  # a switch sets this itself
            await stack.primary.make_synchronous()
    except (ThreefoldError, psycopg.OperationalError):
        return None
    stack.failure = ""
    if ProcessRole.CRM not in stack.children:
        await _keep_crm(stack, reports)
    report(
        reports.note, f"PostgreSQL runs again, at site {place.site} on port {place.port}, with the protection service"
    )
    return stack.primary.pid


async def _keep_crm(stack: Stack, reports: RestartCallbacks) -> None:
    if stack.home.settings.runs_crm:
        await stack.keep_role(ProcessRole.CRM, reports)

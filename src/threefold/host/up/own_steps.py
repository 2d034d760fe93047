"""The steps of `threefold up` for a PostgreSQL that runs in the folder, and their report (host/up/flow.py)."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from rich.markup import escape

from threefold.cli.shared.output import Output
from threefold.cli.up.console import UpConsole
from threefold.cli.up.desk import desk_lines, invite_administrator
from threefold.cli.up.foreground import renew_sheet
from threefold.cli.up.production import ProductionCheck
from threefold.cli.up.report import measure, state_lines
from threefold.cli.up.services import missing_lines
from threefold.health.rules.cause_words import plain
from threefold.health.status.setup_list import SetupItem, setup_list
from threefold.health.status.system_status import SystemStatus
from threefold.host.init.existing_primary import ExistingPrimary
from threefold.host.systemd.notify import notify_ready
from threefold.host.up.flow import snapshots_and_timeline, start_agents
from threefold.host.up.lifetime import STOPPED_HINT
from threefold.host.up.lost_primary import FolderContents, check_primary_folder
from threefold.host.up.primary import places_of
from threefold.host.up.primary_watch import watch_primary
from threefold.host.up.restarts import RestartCallbacks
from threefold.host.up.schedule import Schedule
from threefold.host.up.stack import Stack
from threefold.host.up.up_lock import up_is_service
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.settings.components import primary_of
from threefold.settings.home import Home


@dataclass(frozen=True, slots=True)
class OwnPrimary:
    """Starts the folder's own PostgreSQL, and the CRM on it."""

    output: Output
    recover: bool = False  # recover the database if its folder is lost
    agents: Sequence[str] = ()  # the values of --agent
    stays: bool = True  # keep running when PostgreSQL, the DRaaS server or the CRM ends
    lists_setup: bool = True  # end the report with what the system still needs
    prepare: Callable[[Stack], Awaitable[None]] | None = None  # a last step before the report
    take_over: bool = False  # make the database production, even if it is a copy or was replaced
    installs: bool = False  # the services are installed after the report
    _people: dict[str, Any] = field(default_factory=dict, init=False)  # the CRM's users, with links that enrol devices

    @property
    def reports(self) -> RestartCallbacks:
        return RestartCallbacks(self.output.warn, self.output.note)

    def announce_stores(self, stack: Stack) -> None:
        if count := len(stack.home.local_stores):
            self.output.detail(f"starting {'three' if count == 3 else 'the local'} storage servers")

    async def reach(self, stack: Stack) -> None:
        await stack.recover_primary(self.recover, self._note_of_recovery)

    def _note_of_recovery(self, text: str) -> None:
        if self.output.shows_details:
            self.output.note(text)
        elif self.output.is_news(text):
            self.output.note(plain(str(text)))

    async def protect(self, stack: Stack) -> None:
        note = self.output.note
        is_new = check_primary_folder(stack.primary.place.folder) is FolderContents.NOTHING
        note("starting PostgreSQL" + (" (first start: creating the database)" if is_new else ""))
        await stack.start_primary()
        dsn = next(each.dsn for each in stack.home.settings.sites() if each.name == stack.primary.place.site)
        primary = primary_of(stack.home.settings, dsn)
        async with ProductionCheck(
            stack.home, primary.dsn, self.output, take_over=self.take_over, stays=False
        ) as production:
            if not is_new:
                await production.look()
            note("starting the protection")
            await stack.start_standby()
            await production.during(stack.start_protect())
        if started := await start_agents(stack, self.agents, self.reports):
            awaited = [name for name in started if name in stack.home.settings.files_standbys]
            await ExistingPrimary(stack.primary.conninfo()).until_confirming(awaited, SystemClock(), note)
            await stack.primary.make_synchronous()

    async def take_first_snapshot(self, stack: Stack, schedule: Schedule | None) -> None:
        snapshots, _ = await snapshots_and_timeline(stack)
        if not snapshots:
            self.output.note("taking the first snapshot")
            await stack.run("snapshot")
            if schedule:
                schedule.done("snapshot")

    async def start_application(self, stack: Stack) -> None:
        self._people.update(await _start_crm(stack, self.output))
        await UpConsole(stack, self.output).start()  # its plan needs the CRM's tables
        await stack.start_alerts(self.reports)
        if self.prepare is not None:
            await self.prepare(stack)

    async def finish(self, stack: Stack, due: dict[str, datetime]) -> list[SetupItem]:  # noqa: ARG002 - not shown
        home, output, people = stack.home, self.output, self._people
        console = UpConsole(stack, output)
        links = await console.facts()
        port = stack.primary.place.port
        crm = home.settings.crm if home.settings.runs_crm else None
        status = await _status(home) if self.lists_setup else None
        setup = setup_list(home.settings, status.protection if status else None) if self.lists_setup else []
        facts = {
            "primary": {"port": port, "user": "postgres", "password_file": home.folder / local_files.POSTGRES_PASSWORD},
            "stores": {store.name: store.endpoint for store in home.settings.store},
            "processes": {name: child.pid for name, child in stack.children.items()},
            "crm": {"url": crm.public_url, **people} if crm else None,
            "plan": {"url": home.settings.plan.url()} if home.serves_plan else None,
            "console": links,
            "sheet": await renew_sheet(home, stack.primary.conninfo(), output),
            "setup": [item.record() for item in setup],
        }
        notify_ready()
        output.report(
            facts,
            "",
            "[bold green]Everything is running.[/]",
            *(state_lines(status, output) if status else ()),
            *map(escape, console.lines(links)),
            *_crm_lines(home, people),
            *([*_plan_lines(home), *_psql_lines(home, port)] if output.verbose or not self.lists_setup else ()),
            "To see the state: threefold status" + ("" if self.lists_setup else f" --config {quoted(home.config)}"),
            f"To stop, press Ctrl-C or run: threefold down {quoted(home.folder)}",
            *missing_lines([item for item in setup if not (item.key == "reboot" and self.installs)]),
        )
        return setup

    async def watch(self, stack: Stack) -> None:
        if self.stays:
            await watch_primary(stack, SystemClock(), self.reports, partial(_after_the_primary, stack))
        raise Unavailable(await stack.wait_for_failure(), hint=STOPPED_HINT)


def _psql_lines(home: Home, port: int) -> list[str]:
    password = quoted(home.folder / local_files.POSTGRES_PASSWORD)
    return [
        f"To connect to PostgreSQL, on port {port}:",
        f"  PGPASSWORD=$(cat {password}) psql -h 127.0.0.1 -p {port} -U postgres",
    ]


async def _status(home: Home) -> SystemStatus | None:
    with suppress(ThreefoldError):
        return await measure(home, settle=True)
    return None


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


async def _start_crm(stack: Stack, output: Output) -> dict[str, Any]:
    """Start the CRM, with a sample company if it is empty. Returns new links that enrol devices, and their users."""
    home = stack.home
    if not home.settings.runs_crm:
        return {}
    if home.settings.desk.here:
        output.note("starting the emergency desk")
        await stack.start_crm()
        return await invite_administrator(stack, output)
    if await asyncio.to_thread(stack.primary.crm_is_empty):
        output.note("creating the CRM's tables and a sample company")
        people = await stack.run("crm sample")
        output.detail("starting the CRM")
        await stack.start_crm()
        return {} if up_is_service() else people  # the links would stay in the journal
    output.detail("starting the CRM")
    await stack.start_crm()
    try:
        return {} if up_is_service() else await stack.run("crm links")
    except ThreefoldError as error:  # the CRM works without them
        output.warn(f"cannot create new links for the CRM: {error.message}")
        return {}


def quoted(path: Path) -> str:
    """Quote a path for the shell, and escape it for Rich's markup."""
    return escape(shlex.quote(str(path)))


def _crm_lines(home: Home, people: dict[str, Any]) -> list[str]:
    crm = home.settings.crm
    if crm is None or not home.settings.runs_crm:
        return []
    if home.settings.desk.here:
        return desk_lines(home, crm.public_url, people)
    links = people.get("links", {})
    if not links:
        invite = f"threefold crm invite YOUR@ADDRESS --again --config {quoted(home.config)}"
        return [f"The CRM is at [bold]{crm.public_url}[/]. To enrol a device: {invite}"]
    lines = [
        f"The CRM is at [bold]{crm.public_url}[/].",
        "Each link enrols one device, within three days:",
    ]
    for role, link in links.items():
        lines += [f"  {people['people'][role]}, {role}:", f"    {link}"]
    return lines


def _plan_lines(home: Home) -> list[str]:
    """The link itself is not shown: it never expires, and this output may go to a log."""
    if not home.serves_plan:
        return []
    return [
        f"The disaster plan is at [bold]{escape(home.settings.plan.url())}[/]. To get its secret link:",
        f"  threefold plan link --config {quoted(home.config)}",
    ]

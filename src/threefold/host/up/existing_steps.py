"""`threefold up` for an existing database: from the check to the measured state, and then the regular jobs.

Commits may be waiting for this process. So once they do, only a signal stops it: a failed check, job or change of the
primary is a warning, and every server is restarted.
"""

from __future__ import annotations

import asyncio
import os
import pwd
import shlex
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

from rich.markup import escape

from threefold.cli.check.view import OF_A_SWITCH
from threefold.cli.shared import existing_database as database
from threefold.cli.shared.common import execute
from threefold.cli.up import existing_text as text
from threefold.cli.up.check_findings import CheckFindings
from threefold.cli.up.console import UpConsole
from threefold.cli.up.foreground import renew_sheet, run
from threefold.cli.up.log_printer import append_to_log
from threefold.cli.up.options import UpOptions
from threefold.cli.up.production import ProductionCheck
from threefold.cli.up.report import measure, state_lines
from threefold.cli.up.services import Installer, missing_lines
from threefold.cli.up.shrink import Shrinker
from threefold.cli.up.stopped import stop_report
from threefold.health.checks import site_stores
from threefold.health.checks.subjects import OF_A_STORE
from threefold.health.requirements.cluster_rules import SLOT
from threefold.health.status.json_form import status_json
from threefold.health.status.setup_list import SetupItem, setup_list
from threefold.host.init import primary_steps
from threefold.host.init.administrator import Administrator
from threefold.host.init.existing_primary import RoleAccess
from threefold.host.init.from_stores import successor
from threefold.host.init.from_stores.first_login import first_login
from threefold.host.init.primary_steps import setting_statements, wait_settings
from threefold.host.systemd.folder_services import user_for
from threefold.host.up import hand_over
from threefold.host.up.flow import bring_up, snapshots_and_timeline, start_agents
from threefold.host.up.restarts import RestartCallbacks, with_hint
from threefold.host.up.schedule import Schedule
from threefold.host.up.servers import CRM, PROTECT, SOURCE
from threefold.host.up.stack import Stack
from threefold.host.up.up_lock import HeldLock
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused, ThreefoldError, Unavailable
from threefold.kernel.installation import systemd_runs
from threefold.kernel.process.planned import SetUpMark
from threefold.protect.applications.recognition import recognise
from threefold.protect.files.wiring.files_rows import references_by_database
from threefold.protect.primary import manager_advice as advice
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.recover.before.lone_store import lone_store_refusal
from threefold.recover.folder.running_mark import is_present
from threefold.settings.components import primary_of
from threefold.settings.home import Home
from threefold.storage.server.serve import create_bucket

_LAST_STEP: Final = frozenset({"synchronous_standby_names", "synchronous_commit", "standby"})  # findings of `check`
_PRIMARY_POLL_S: Final = 2.0
_ACTIVE_SITE_TIMEOUT_S: Final = 15.0
_RELOAD_S: Final = 5.0
_POLL_S: Final = 0.5


def protect(home: Home, given: UpOptions, installer: Installer, lock: HeldLock) -> None:
    output = given.output
    administrator = _administrator(home, given)
    protection = ExistingPrimarySteps(home, given, administrator)
    flow = partial(
        bring_up,
        primary=protection,
        reports=protection.reports,
        new_store=given.new_store,
        offer_services=installer.offer,
        shrink=Shrinker(lock, output, lambda: protection.primary.dsn).run,
    )
    work = run(home, output, flow, with_guard=not given.stores_only)
    execute(work, output, logs=given.stores_only)  # which is also a service
    if hand_over.is_complete(home.folder):
        return
    facts, lines = stop_report(home, protection.primary if protection.began else None, output)
    output.report(facts, *lines)


def beside_services(home: Home, given: UpOptions, services: Sequence[str]) -> None:
    """Do what the services cannot: prepare the primary, as after a recovery. Starts no server, and returns."""
    given.output.note(f"systemd already runs {home.folder}, so `threefold up` starts no server")
    if given.new_store is not None:
        _create_store(home, given.new_store)
    administrator = _administrator(home, given)
    execute(ExistingPrimarySteps(home, given, administrator).complete(services), given.output)


def take_over_beside(home: Home, given: UpOptions) -> None:
    """Make the primary production while another `threefold up` runs its servers, and wait until those protect it."""
    execute(_take_over(home, given), given.output)
    config = escape(shlex.quote(str(home.config)))
    lines = "This database is production. To follow its protection:", f"  threefold status --config {config}"
    given.output.report({"standing": {"state": "production"}}, *lines)


async def _take_over(home: Home, given: UpOptions) -> None:
    """Choose the active site's primary as production, and wait for its DRaaS server."""
    _, active = await database.active_primary(home, _ACTIVE_SITE_TIMEOUT_S)
    primary = active or database.configured_primary(home)
    async with ProductionCheck(home, primary.dsn, given.output, take_over=True, stays=False) as production:
        await production.look()
        await production.during(primary.until_confirming([APPLICATION_NAME], SystemClock(), given.output.note))
    if administrator := _administrator(home, given):
        await ExistingPrimarySteps(home, given, administrator).last_step()


def _administrator(home: Home, given: UpOptions) -> Administrator | None:
    """Return the login of --admin. Its changes go to the log, and with --verbose to the terminal."""

    def show(change: str) -> None:
        append_to_log(home, "admin", change)
        given.output.detail(f"  {change}")

    return database.administrator(given.admin, home, given.output, show) if given.admin else None


def _create_store(home: Home, name: str) -> None:
    """Create the bucket of a store that lost its disk. Its service keeps trying to start, and then succeeds."""
    (store,) = (each for each in home.local_stores if each.name == name)
    home.link_stores()
    if not home.has_storage(name):
        user = pwd.getpwnam(user_for(home))
        create_bucket(disk := home.disk(store), urlsplit(store.url).netloc)
        for path in (disk, *disk.rglob("*")) if os.geteuid() == 0 else ():
            os.lchown(path, user.pw_uid, user.pw_gid)


class ExistingPrimarySteps:
    """The steps of host/up/flow.py for a primary that Threefold does not run."""

    def __init__(self, home: Home, given: UpOptions, administrator: Administrator | None) -> None:
        self.primary = database.configured_primary(home)
        self.began = False
        self._home = home
        self._given = given
        self._output = given.output
        self._administrator = administrator
        self._clock = SystemClock()
        self._findings = CheckFindings(given.output)
        self.reports = RestartCallbacks(given.output.warn, given.output.note)

    def announce_stores(self, stack: Stack) -> None:
        home = stack.home
        for store in home.local_stores:
            if store.name != self._given.new_store and not home.has_storage(store.name):
                self._output.warn(text.lost_store(home, store.name))
        if home.local_stores:
            self._output.detail("starting the local storage servers")

    async def reach(self, stack: Stack) -> None:
        """Wait for the primary, and prepare its role. With --stores-only, `up` stays in this step."""
        if self._given.stores_only:
            stores = {store.name: store.endpoint for store in self._home.local_stores if store.name in stack.children}
            self._output.report({"stores": stores}, *text.stores_only(self._home, self.primary, list(stack.children)))
            await asyncio.Event().wait()
        if successor.is_new(self._home.settings):  # before anything is changed
            await self._refuse_lone_store()
        await self._prepare(await self._reach_primary(stack))
        stack.home = self._home

    async def protect(self, stack: Stack) -> None:
        """Check the system and start its servers. A failed check refuses only the first start."""
        slot = primary_of(self._home.settings).slot
        is_first = not (self.began or await self.primary.waits_for_us() or await self.primary.has_slot(slot))
        async with self._production_check() as production:
            if self._given.take_over or self._administrator is not None:  # a boot starts its servers first
                await production.look()
            if is_first:
                await self._refuse_lone_store()
                await self._check(stack, refuse=True)
            await self._start_servers(stack)
            if not is_first:
                await self._check(stack, refuse=False)
            await self._until_led(production)

    async def start_application(self, stack: Stack) -> None:
        """Start nothing: the application of an existing database runs already."""

    async def finish(self, stack: Stack, due: dict[str, datetime]) -> list[SetupItem]:
        return await self._show(stack, due, await self.last_step())

    async def watch(self, stack: Stack) -> None:  # noqa: ARG002 - every server is restarted, so nothing ends `up`
        await asyncio.Event().wait()

    async def complete(self, services: Sequence[str]) -> None:
        """Take the steps of `bring_up` that need no server of its own, if --admin or --take-over asks for them."""
        stack = Stack(self._home, self._clock, lambda *_: None)
        last = text.LastStep()
        if self._administrator is not None:
            await self._refuse_lone_store()
        await self._follow_active_site()
        if self._administrator is not None:
            await self._prepare(await self.primary.access())
        if self._administrator is not None or self._given.take_over:
            async with self._production_check() as production:
                await production.look()
                await self._until_led(production)
            await self.take_first_snapshot(stack, None)
            last = await self.last_step()
        await self._show(stack, {}, last, services)

    def _production_check(self) -> ProductionCheck:
        """Prepare the check of the primary's standing. Without --admin, a boot may have started `up`."""
        stays = self._administrator is None
        return ProductionCheck(self._home, self.primary.dsn, self._output, take_over=self._given.take_over, stays=stays)

    async def _until_led(self, production: ProductionCheck) -> None:
        """Wait until the DRaaS server confirms. Raises Refused if the primary is not to become production."""
        await production.during(self.primary.until_confirming([APPLICATION_NAME], self._clock, production.note_wait))

    async def _refuse_lone_store(self) -> None:
        settings = self._home.settings
        if refusal := await lone_store_refusal(settings, may_release=successor.has_own_database(settings)):
            raise refusal

    async def _reach_primary(self, stack: Stack) -> RoleAccess:
        """Wait until the active site's primary answers. Until then the stores can serve a recovery.

        Waiting commits can have taken all its connections. Only our servers end that, so they then start first.
        They also do if a promotion may be waiting for their answer to its catch-up.
        """
        settings, reported = self._home.settings, False
        while True:
            if successor.is_new(settings):  # `recover` may have changed the dsn
                stack.home = self._home = Home.at(self._home.folder)
                self.primary = database.configured_primary(self._home)
            system = await self._follow_active_site()
            try:
                access = await self.primary.access()
                if isinstance(access.error, Unavailable) and await self.primary.waits_for_us():
                    raise access.error  # a server in another language: this may be "too many clients"
                # The recovered server answers before `recover` has ended. A copy next to a primary delays nothing.
                if not (reported and is_present("recover", system)):
                    return access
            except Unavailable as error:
                if not self.began and await self.primary.waits_for_us():
                    self._output.warn(f"{error.message}. Its commits wait for Threefold, so the servers start now")
                    await self._start_servers(stack)
                elif not (reported or self.began):
                    self._output.warn(text.primary_away(self._home, self.primary, error))
                    reported = True
                    if settings.catch_up.token is not None and await _has_log(stack):
                        await self._start_servers(stack)
                    console = UpConsole(stack, self._output)
                    await console.start()
                    self._output.note("\n".join(console.lines(await console.facts())))
            await self._clock.sleep(_PRIMARY_POLL_S)

    async def _follow_active_site(self) -> str:
        """Use the primary of the active site. Returns the system's id; empty if the stores do not answer."""
        system, active = await database.active_primary(self._home, _ACTIVE_SITE_TIMEOUT_S)
        self.primary = active or self.primary
        return system

    async def _prepare(self, access: RoleAccess) -> None:
        """Apply or show what the role needs. Raises Refused if it cannot work."""
        if successor.is_new(self._home.settings):
            self._home, self.primary = await first_login(self._home, self.primary, access, self._administrator)
            access = await self.primary.access()
        elif access.error and self._administrator is not None and successor.may_lack_password(self._home.settings):
            if not await self._administrator.renew_password(self.primary):
                why = "it is a superuser, owns objects or serves a standby"
                self._output.warn(escape(f"the password of the role {self.primary.role} is not renewed: {why}"))
            access = await self.primary.access()
        if self._administrator is not None and not access.complete:
            self._output.note(f"preparing the primary as {self._administrator.name}")
            try:
                access = await self._apply(self._administrator)
            except ThreefoldError as error:
                if not access.sufficient:
                    raise
                self._output.warn(with_hint(error))
        if not access.sufficient:
            raise text.not_prepared(self._home, self.primary, access, applied=self._administrator is not None)
        successor.remove_mark(self._home.settings)
        if self._administrator is not None:
            await self._allow_lookups(self._administrator)

    async def _allow_lookups(self, administrator: Administrator) -> None:
        """Let the role read which files the rows refer to. The protection does not depend on that."""
        queries = await references_by_database(self._home.settings, self.primary.dsn)
        with suppress(ThreefoldError):  # `status` says what is not checked
            found = await recognise(self.primary.dsn)
            names = [*(each.database for each in found.applications if each.has_providers), *found.unseen]
            queries = {name: [] for name in names} | queries
        for name, references in queries.items():
            try:
                await administrator.allow_lookup(self.primary, name, references)
            except ThreefoldError as error:
                self._output.warn(
                    f"the files that the rows of database {name} refer to may go unchecked: {error.message}"
                )

    async def _apply(self, administrator: Administrator) -> RoleAccess:
        await administrator.prepare_role(self.primary)
        access = await self.primary.access(password_is_right=successor.is_new(self._home.settings))
        if access.lines:
            await administrator.admit(self.primary, access.lines)
            deadline = self._clock.monotonic() + _RELOAD_S
            while (access := await self.primary.access()).error and self._clock.monotonic() < deadline:
                await self._clock.sleep(_POLL_S)
        if access.sufficient and not access.complete:
            try:
                await administrator.place_rule_grant(self.primary)
            except ThreefoldError as error:  # the protection does not depend on it
                self._output.warn(with_hint(error))
        return access

    async def _check(self, stack: Stack, *, refuse: bool) -> None:
        self._output.note("checking the primary, the stores and the keys")
        try:
            findings = (await stack.run("check", despite_error=True))["findings"]
        except ThreefoldError as error:
            if refuse:
                raise
            self._output.warn(with_hint(error))
            return
        ignored = _LAST_STEP if "recovery" in self._home.settings.model_fields_set else {*_LAST_STEP, *OF_A_SWITCH}
        ignored = {*ignored, site_stores.SUBJECT}  # the list of what is still to do has it
        if not await self.primary.waits_for_us():  # the last step includes the slot
            ignored = {*ignored, SLOT}
        if self._home.settings.system.max_wait is not None and await self._is_plain_and_unlimited():
            ignored = {*ignored, primary_steps.NAME}  # the last step sets it, or shows how
        findings = [each for each in findings if each["level"] != "fine" and each["name"] not in ignored]
        failed = [each["name"] for each in findings if each["level"] == "failed" and each["required"]]
        # A disaster may have taken a store with the primary. Two stores continue a log, but a new one needs three.
        if any(name.startswith(OF_A_STORE) for name in failed) and refuse and await _has_log(stack):
            failed = [name for name in failed if not name.startswith(OF_A_STORE)]
        self._findings.add(findings, refuses=refuse and bool(failed))
        if refuse and failed:
            raise Refused(
                f"not ready to protect; failed checks: {', '.join(failed)}",
                hint="follow the instructions above, then start `threefold up` again",
            )

    async def _is_plain_and_unlimited(self) -> bool:
        with suppress(ThreefoldError):
            return await self.primary.manager() is None and await self.primary.proposed_slot_limit() is not None
        return False

    async def _start_servers(self, stack: Stack) -> None:
        if self.began:
            return
        settings = self._home.settings
        self._output.note("starting the protection")
        self.began = True
        await stack.keep(PROTECT, [PROTECT, "--wait"], self.reports)
        await start_agents(stack, self._given.agent or (), self.reports)
        if settings.source is not None:
            await stack.keep(SOURCE, [SOURCE, "run"], self.reports)
        if settings.runs_crm:
            await stack.keep(CRM, [CRM, "serve"], self.reports)
        await stack.start_alerts(self.reports)
        await UpConsole(stack, self._output).start()

    async def take_first_snapshot(self, stack: Stack, schedule: Schedule | None) -> None:
        """Take a snapshot unless this timeline has one: a recovery then need not replay an earlier timeline."""
        try:
            snapshots, timeline = await snapshots_and_timeline(stack)
            if any(not each["unusable"] and each["timeline"] == timeline for each in snapshots):
                return
            self._output.note(f"taking {'a' if snapshots else 'the first'} snapshot")
            await stack.run("snapshot")
            if schedule:
                schedule.done("snapshot")
        except ThreefoldError as error:
            SetUpMark(self._home.folder, self._clock).remove()
            if schedule:
                schedule.failed("snapshot", error)
            else:
                self._output.warn(with_hint(error))

    async def last_step(self) -> text.LastStep:
        """Make commits wait, if that was requested and the server has no manager. Returns what is left."""
        settings = self._home.settings
        agents, sync = settings.files_standbys, settings.system.durability == "sync"
        standbys = (APPLICATION_NAME, *agents)
        if agents:
            self._output.detail(f"waiting until {' and '.join(standbys)} confirm")
        commits = await self.primary.until_confirming(standbys, self._clock, self._output.note)
        changes, manager = {}, None
        try:
            manager = await self.primary.manager()
            changes = wait_settings(commits, agents, sync=sync, manager=manager)
            if changes and self._administrator is not None and manager is None:
                self._output.note("making commits wait")
                await self._administrator.make_commits_wait(self.primary, standbys, agents, sync=sync)
                changes = {}
        except ThreefoldError as error:
            self._output.warn(with_hint(error))
        limit = await self._limit_slots() if manager is None else None
        self._administrator = None
        if manager is None:
            return text.LastStep(setting_statements(changes) if changes else (), slot_limit=limit)
        if not changes:
            return text.LastStep(manager=manager)
        steps = advice.change(manager, changes, slot=primary_of(settings).slot)
        note = advice.replaced_standbys(manager, commits.names, changes.get(advice.NAMES, commits.names))
        return text.LastStep(manager=manager, steps=steps.splitlines(), note=note)

    async def _limit_slots(self) -> str | None:
        """Limit the WAL that the slot keeps while commits go on without the stores. Returns a proposal that is left."""
        if self._home.settings.system.max_wait is None:
            return None
        proposal = None
        try:
            proposal = await self.primary.proposed_slot_limit()
            if proposal is not None and self._administrator is not None:
                self._output.detail("limiting the WAL that the primary keeps during an outage")
                await self._administrator.limit_slots(self.primary)
                return None
        except ThreefoldError as error:
            self._output.warn(with_hint(error))
        return proposal

    async def _show(
        self, stack: Stack, due: dict[str, datetime], last: text.LastStep, services: Sequence[str] = ()
    ) -> list[SetupItem]:
        """Print the report, and return its last part: what the system needs before it is left alone."""
        facts: dict[str, Any] = {"status": None, "sheet": await renew_sheet(self._home, self.primary.dsn, self._output)}
        status = None
        try:
            waits = bool((await self.primary.commits()).awaited)
            status = await measure(self._home, settle=waits and not last.is_open)
            facts["status"] = status_json(status)
            state = state_lines(status, self._output)
        except ThreefoldError as error:
            waits, state = False, [f"[yellow]The state is unknown:[/] {escape(with_hint(error))}"]
        processes = {name: child.pid for name, child in stack.children.items()}
        facts |= {"processes": processes, "schedule": due, "statements": list(last.statements)}
        facts |= {"manager": last.manager.record() if last.manager else None, "manager_steps": list(last.steps)}
        console = UpConsole(stack, self._output)
        facts["console"] = await console.facts()
        state += map(escape, console.lines(facts["console"]))
        setup = setup_list(self._home.settings, status.protection if status else None)
        facts |= {"setup": [item.record() for item in setup], "services": list(services)}
        facts["slot_statements"] = last.slot_statements
        state += text.details(self._home, due) if self._output.verbose else ()
        end = text.running(self._home, last, waits=waits, as_services=bool(services))
        installs = self._given.service and systemd_runs() and not services
        missing = [item for item in setup if not (item.key == "reboot" and installs)]
        self._findings.show_rest(status.protection if status else None, setup)
        self._output.report(facts, "", *state, text.undo_line(self._home), *end, *missing_lines(missing))
        return setup


async def _has_log(stack: Stack) -> bool:
    """Decide whether the stores have a log, by running `threefold list`. Returns False if that is unknown.

    `status` would not do: on a busy machine, it ends before the stores answer.
    """
    try:
        return bool((await stack.run("list"))["log"])
    except ThreefoldError:
        return False

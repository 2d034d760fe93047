"""The steps of `threefold up` for an existing database, from the check to the measured state.

Commits may be waiting for this process. So once they do, only a signal stops it: a failed check, job or change of the
primary is a warning, and every server is restarted.
"""

from __future__ import annotations

import asyncio
import os
import pwd
import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final, Protocol
from urllib.parse import urlsplit

from threefold.health.checks import site_stores
from threefold.health.checks.subjects import OF_A_STORE, OF_A_SWITCH
from threefold.health.requirements.cluster_rules import SLOT
from threefold.health.status.status_lines import SetupItem
from threefold.health.status.system_status import SystemStatus
from threefold.host.init.from_stores import successor
from threefold.host.init.from_stores.first_login import first_login
from threefold.host.postgres_setup import primary_steps
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import (
    ExistingPrimary,
    RoleAccess,
    active_primary,
    configured_primary,
)
from threefold.host.postgres_setup.primary_steps import Rights, role_statements, setting_statements, wait_settings
from threefold.host.systemd.folder_services import user_for
from threefold.host.up.first_snapshot import read_situation, take_snapshot
from threefold.host.up.flow import (
    UpDialogue,
    UpRequest,
    keep_children,
    measure,
    renew_sheet,
)
from threefold.host.up.job_schedule import Schedule
from threefold.host.up.production_check import ProductionCheck
from threefold.host.up.restarts import beside, with_hint
from threefold.host.up.stack import Stack
from threefold.host.up.unlogged_choice import decide_tables, undecided_tables
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused, ThreefoldError, Unavailable
from threefold.kernel.output.notes import Detail
from threefold.kernel.output.sql_text import identifier
from threefold.kernel.process.planned import SetUpMark
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.hosts import has_several
from threefold.protect.applications.recognition import recognise
from threefold.protect.applications.unlogged_table import UnloggedTable
from threefold.protect.components import primary_of
from threefold.protect.files.wiring.files_rows import references_by_database
from threefold.protect.primary import manager_advice as advice
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.primary.cluster_manager import Manager
from threefold.recover.before.lone_store import lone_store_refusal
from threefold.recover.folder.running_mark import is_present
from threefold.recover.plan.stored_base import StoredBase
from threefold.settings.home import Home, admin_option
from threefold.storage.server.server_process import create_bucket

_LAST_STEP: Final = frozenset({"synchronous_standby_names", "synchronous_commit", "standby"})  # findings of `check`
_PRIMARY_POLL_S: Final = 2.0
_ACTIVE_SITE_TIMEOUT_S: Final = 15.0
_LATE_S: Final = 30.0  # longer than the wait for an idle leader
_RELOAD_S: Final = 5.0
_POLL_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class LastStep:
    """What is left to make commits wait: ``statements`` for a superuser, or ``steps`` in the ``manager``."""

    statements: Sequence[str] = ()
    manager: Manager | None = None
    steps: Sequence[str] = ()
    note: str = ""
    slot_statements: Sequence[str] = ()  # what `check` has advised for max_slot_wal_keep_size

    @property
    def is_open(self) -> bool:
        return bool(self.statements or self.steps)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExistingPrimaryState:
    """What the steps have reached. ``status`` is the error if it could not be measured."""

    home: Home
    status: SystemStatus | ThreefoldError
    commits_wait: bool
    last: LastStep
    sheet: Path | None
    due: dict[str, datetime]
    services: Sequence[str]  # the units that run the folder in place of `up`


class ExistingPrimaryDialogue(UpDialogue, Protocol):
    """What only the steps for an existing primary show."""

    def show_stores(self, stack: Stack, primary: ExistingPrimary) -> None:
        """Report the storage servers that --stores-only has started."""

    def add_findings(self, findings: Sequence[Mapping[str, Any]], *, refuses: bool) -> None:
        """Take the faults of `threefold check --json`. With ``refuses``, no report follows."""

    async def choose_for(self, table: UnloggedTable) -> str | None:
        """Return the person's choice for an unlogged table, "log" or "accept". None if nobody chooses."""

    async def show_console(self, stack: Stack) -> None:
        """Wait for the console, and say how to open it."""

    async def report_existing(self, stack: Stack, state: ExistingPrimaryState) -> list[SetupItem]:
        """Print the report, and return its last part: what the system needs before it is left alone."""


class ExistingPrimarySteps:
    """The steps of flow.py for a primary that Threefold does not run."""

    def __init__(
        self, home: Home, request: UpRequest, dialogue: ExistingPrimaryDialogue, administrator: Administrator | None
    ) -> None:
        self.primary = configured_primary(home)
        self.began = False
        self._home = home
        self._request = request
        self._dialogue = dialogue
        self._reports = dialogue.reports
        self._administrator = administrator
        self._clock = SystemClock()
        self._has_two_stores = False
        self._slot_statements: list[str] = []

    def announce_stores(self, stack: Stack) -> None:
        home = stack.home
        for store in home.local_stores:
            if store.name != self._request.new_store and not home.has_storage(store.name):
                self._reports.warn(_lost_store(home, store.name))
        if home.local_stores:
            self._reports.note(Detail("starting the local storage servers"))

    async def reach(self, stack: Stack) -> None:
        """Wait for the primary, and prepare its role. With --stores-only, `up` stays in this step."""
        if self._request.stores_only:
            self._dialogue.show_stores(stack, self.primary)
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
            if self._request.take_over or self._administrator is not None:  # a boot starts its servers first
                await production.look()
            if is_first:
                await self._refuse_lone_store()
            if production.finds_successor:
                await self._start_servers(stack)
                await self._until_successor_is_led(stack, production)
                return
            if is_first:
                await self._decide_unlogged(stack)
                await self._check(stack, refuse=True)
            await self._start_servers(stack)
            if not is_first:
                await self._check(stack, refuse=False)
            await self._until_led(production)

    async def start_application(self, stack: Stack) -> None:
        """Start nothing: the application of an existing database runs already."""

    async def finish(self, stack: Stack, due: dict[str, datetime]) -> list[SetupItem]:
        return await self._report(stack, due, await self._last_step())

    async def watch(self, stack: Stack) -> None:  # noqa: ARG002 - every server is restarted, so nothing ends `up`
        await asyncio.Event().wait()

    async def complete(self, services: Sequence[str]) -> None:
        """Take the steps of `bring_up` that need no server of its own, if --admin or --take-over asks for them."""
        stack = Stack(self._home, self._clock, lambda *_: None)
        last = LastStep()
        if self._administrator is not None:
            await self._refuse_lone_store()
        await self._follow_active_site()
        if self._administrator is not None:
            await self._prepare(await self.primary.access())
        if self._administrator is not None or self._request.take_over:
            async with self._production_check() as production:
                await production.look()
                await self._until_led(production)
            await self.take_first_snapshot(stack, None)
            last = await self._last_step()
        await self._report(stack, {}, last, services)

    async def protect_by_services(self, install: Callable[[], Awaitable[Sequence[str]]]) -> bool:
        """Prepare a recovered primary, and let the services protect it from the start. Its commits wait for none yet.

        That saves the start of `up`'s own servers, and the hand-over. ``install`` returns the units that run. Returns
        False if none does.
        """
        stack = Stack(self._home, self._clock, lambda *_: None)
        await asyncio.gather(self._refuse_lone_store(), self._follow_active_site())
        await self._prepare(await self.primary.access())
        stack.home = self._home
        async with self._production_check() as production:
            await production.look()
            SetUpMark(self._home.folder, self._clock).begin()
            self._reports.note("starting the protection")
            if not (services := await install()):
                return False
            await self._until_successor_is_led(stack, production)
        await self.take_first_snapshot(stack, None)
        await self._report(stack, {}, await self._last_step(), services)
        return True

    async def take_over_beside(self) -> None:
        """Make the primary production while another `threefold up` runs, and wait until its servers protect it."""
        await self._follow_active_site()
        async with ProductionCheck(self._home, self.primary.dsn, self._dialogue, take_over=True, stays=False) as check:
            await check.look()
            await check.during(self.primary.until_confirming([APPLICATION_NAME], self._clock, self._reports.note))
        if self._administrator is not None:
            await self._last_step()

    def _production_check(self) -> ProductionCheck:
        """Prepare the check of the primary's standing. Without --admin, a boot may have started `up`."""
        stays = self._administrator is None
        return ProductionCheck(
            self._home, self.primary.dsn, self._dialogue, take_over=self._request.take_over, stays=stays
        )

    async def _until_led(self, production: ProductionCheck) -> None:
        """Wait until the DRaaS server confirms. Raises Refused if the primary is not to become production."""
        await production.during(self.primary.until_confirming([APPLICATION_NAME], self._clock, production.note_wait))

    async def _until_successor_is_led(self, stack: Stack, production: ProductionCheck) -> None:
        """Wait until the DRaaS server confirms for a recovered primary, and check the system only if that is late.

        The check uploads megabytes to each store, and waits for a lost one. These stores and this primary's settings
        have passed it before the disaster.
        """

        async def check_later() -> None:
            await self._clock.sleep(_LATE_S)
            await self._check(stack, refuse=False)

        checking = beside(check_later(), "the check", self._reports)
        try:
            await self._until_led(production)
        finally:
            await cancel_and_wait(checking)

    async def _decide_unlogged(self, stack: Stack) -> None:
        """Let a person or --unlogged decide about each unlogged table, unless the system was protected before."""
        if self._request.must_protect or successor.is_recovered(self._home.settings):
            return
        tables = await undecided_tables(self._home, self.primary)
        if tables and not await _has_log(stack):
            await decide_tables(self._home, self.primary, self._administrator, tables, self._dialogue.choose_for)
            stack.home = self._home = Home.at(self._home.folder)

    async def _refuse_lone_store(self) -> None:
        settings = self._home.settings
        if self._has_two_stores:
            return
        if refusal := await lone_store_refusal(settings, may_release=successor.has_own_database(settings)):
            raise refusal
        self._has_two_stores = True

    async def _reach_primary(self, stack: Stack) -> RoleAccess:
        """Wait until the active site's primary answers. Until then the stores can serve a recovery.

        Waiting commits can have taken all its connections. Only our servers end that, so they then start first.
        They also do if a promotion may be waiting for their answer to its catch-up.
        """
        settings, reported = self._home.settings, False
        while True:
            if successor.is_new(settings):  # `recover` may have changed the dsn
                stack.home = self._home = Home.at(self._home.folder)
                self.primary = configured_primary(self._home)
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
                    self._reports.warn(f"{error.message}. Its saves wait for Threefold, so the servers start now")
                    await self._start_servers(stack)
                elif not (reported or self.began):
                    self._reports.warn(_primary_away(self._home, self.primary, error))
                    reported = True
                    if settings.catch_up.token is not None and await _has_log(stack):
                        await self._start_servers(stack)
                    await self._dialogue.start_console(stack)
                    await self._dialogue.show_console(stack)
            await self._clock.sleep(_PRIMARY_POLL_S)

    async def _follow_active_site(self) -> str:
        """Use the primary of the active site. Returns the system's id; empty if the stores do not answer."""
        system, active = await active_primary(self._home, _ACTIVE_SITE_TIMEOUT_S)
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
                self._reports.warn(f"the password of the role {self.primary.role} is not renewed: {why}")
            access = await self.primary.access()
        if self._administrator is not None and not access.complete:
            self._reports.note(f"preparing the primary as {self._administrator.name}")
            try:
                access = await self._apply(self._administrator)
            except ThreefoldError as error:
                if not access.sufficient:
                    raise
                self._reports.warn(with_hint(error))
        if not access.sufficient:
            raise _not_prepared(self._home, self.primary, access, applied=self._administrator is not None)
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
                self._reports.warn(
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
                self._reports.warn(with_hint(error))
        return access

    async def _check(self, stack: Stack, *, refuse: bool) -> None:
        self._reports.note("checking the primary, the stores and the keys")
        try:
            findings = (await stack.run("check", despite_error=True))["findings"]
        except ThreefoldError as error:
            if refuse:
                raise
            self._reports.warn(with_hint(error))
            return
        ignored = _LAST_STEP if "recovery" in self._home.settings.model_fields_set else {*_LAST_STEP, *OF_A_SWITCH}
        ignored = {*ignored, site_stores.SUBJECT}  # the list of what is still to do has it
        if not await self.primary.waits_for_us():  # the last step includes the slot
            ignored = {*ignored, SLOT}
        if self._administrator is not None and self._home.settings.system.max_wait is not None:
            with suppress(ThreefoldError):
                if await self.primary.manager() is None:  # the last step sets it
                    ignored = {*ignored, primary_steps.NAME}
        findings = [each for each in findings if each["level"] != "fine" and each["name"] not in ignored]
        remedies = [found["remedy"] for found in findings if found["name"] == primary_steps.NAME]
        self._slot_statements = "".join(remedies).splitlines()
        failed = [each["name"] for each in findings if each["level"] == "failed" and each["required"]]
        if self._administrator is not None and not failed:  # the last step resets the values of roles and databases
            findings = [found for found in findings if not found["id"].startswith("synchronous-commit/")]
        # A disaster may have taken a store with the primary. Two stores continue a log, but a new one needs three.
        if any(name.startswith(OF_A_STORE) for name in failed) and refuse and await _has_log(stack):
            failed = [name for name in failed if not name.startswith(OF_A_STORE)]
        self._dialogue.add_findings(findings, refuses=refuse and bool(failed))
        if refuse and failed:
            raise Refused(
                f"not ready to protect; failed checks: {', '.join(failed)}",
                hint="follow the instructions above, then start `threefold up` again",
            )

    async def _start_servers(self, stack: Stack) -> None:
        if self.began:
            return
        self._reports.note("starting the protection")
        self.began = True
        await keep_children(stack, self._request, self._dialogue)

    async def take_first_snapshot(self, stack: Stack, schedule: Schedule | None) -> None:
        """Take a snapshot unless the stores have one that leads to the primary."""
        try:
            situation = await read_situation(self._home, self.primary.dsn)
            if situation.base is StoredBase.ONE_COPY:
                await self._last_step()  # people can work from here on
            if situation.note:
                self._reports.note(situation.note)
            if situation.base.protects:
                return
            await take_snapshot(stack, self.primary.dsn, situation, self._reports.note)
            if schedule:
                schedule.done("snapshot")
        except ThreefoldError as error:
            SetUpMark(self._home.folder, self._clock).remove()
            if self._request.must_protect and not await self.primary.waits_for_us():
                raise
            if schedule:
                schedule.failed("snapshot", error)
            else:
                self._reports.warn(with_hint(error))

    async def _last_step(self) -> LastStep:
        """Make commits wait, if that was requested and the server has no manager. Returns what is left."""
        settings = self._home.settings
        agents, sync = settings.files_standbys, settings.system.durability == "sync"
        standbys = (APPLICATION_NAME, *agents)
        if agents:
            self._reports.note(Detail(f"waiting until {' and '.join(standbys)} confirm"))
        commits = await self.primary.until_confirming(standbys, self._clock, self._reports.note)
        changes, manager = {}, None
        try:
            manager = await self.primary.manager()
            if self._administrator is not None:
                await self._administrator.reset_levels(self.primary)
                commits = await self.primary.commits()  # a role's value may have hidden that of the server
            changes = wait_settings(commits, agents, sync=sync, manager=manager)
            if changes and self._administrator is not None and manager is None:
                self._reports.note("making saves wait")
                await self._administrator.make_commits_wait(self.primary, standbys, agents, sync=sync)
                changes = {}
            if self._administrator is not None:
                await self._administrator.end_former_sessions(self.primary, self._reports.note)
        except ThreefoldError as error:
            if self._request.must_protect and not commits.awaited:
                raise
            self._reports.warn(with_hint(error))
        administrator = self._administrator
        self._administrator = None
        if manager is None:
            if administrator is not None and settings.system.max_wait is not None:
                await self._limit_slots(administrator)
            return LastStep(setting_statements(changes) if changes else (), slot_statements=self._slot_statements)
        if not changes:
            return LastStep(manager=manager)
        steps = advice.change(manager, changes, slot=primary_of(settings).slot)
        note = advice.replaced_standbys(manager, commits.names, changes.get(advice.NAMES, commits.names))
        return LastStep(manager=manager, steps=steps.splitlines(), note=note)

    async def _limit_slots(self, administrator: Administrator) -> None:
        """Limit the WAL that the slot keeps while commits go on without the stores. A failure is a warning."""
        try:
            await administrator.limit_slots(self.primary)
        except ThreefoldError as error:
            self._reports.warn(with_hint(error))

    async def _report(
        self, stack: Stack, due: dict[str, datetime], last: LastStep, services: Sequence[str] = ()
    ) -> list[SetupItem]:
        """Measure the state, and have it printed. Returns what the system needs before it is left alone."""
        sheet = await renew_sheet(self._home, self.primary.dsn, self._reports)
        status: SystemStatus | ThreefoldError
        try:
            commits_wait = bool((await self.primary.commits()).awaited)
            status = await measure(self._home, self._dialogue.features, settle=commits_wait and not last.is_open)
        except ThreefoldError as error:
            commits_wait = False
            status = error
        state = ExistingPrimaryState(
            home=self._home,
            status=status,
            commits_wait=commits_wait,
            last=last,
            sheet=sheet,
            due=due,
            services=services,
        )
        return await self._dialogue.report_existing(stack, state)


async def _has_log(stack: Stack) -> bool:
    """Decide whether the stores have a log, by running `threefold list`. Returns False if that is unknown.

    `status` would not do: on a busy machine, it ends before the stores answer.
    """
    try:
        return bool((await stack.run("list"))["log"])
    except ThreefoldError:
        return False


def create_lost_store(home: Home, name: str) -> None:
    """Create the bucket of a store that lost its disk. Its service keeps trying to start, and then succeeds."""
    (store,) = (each for each in home.local_stores if each.name == name)
    home.link_stores()
    if not home.has_storage(name):
        user = pwd.getpwnam(user_for(home))
        create_bucket(disk := home.disk(store), urlsplit(store.url).netloc)
        for path in (disk, *disk.rglob("*")) if os.geteuid() == 0 else ():
            os.lchown(path, user.pw_uid, user.pw_gid)


def _not_prepared(home: Home, primary: ExistingPrimary, access: RoleAccess, *, applied: bool) -> Refused:
    """What the role lacks, with the steps as the hint. ``applied``: an administrator's login could not solve it."""
    problem = access.error.message if access.error else f"the role {primary.role} lacks pg_monitor"
    password = home.settings.system.password or "the file ~/.pgpass"
    if password.startswith("file:"):
        password = str(home.folder / password.removeprefix("file:"))
    set_password = f"  \\password {identifier(primary.role)}"
    if applied and "password" in problem:
        hint = f"an existing role keeps its password: put it into {password}, or set that one in psql:\n{set_password}"
        hint += "\nIf it is the role of an earlier folder that you give up, drop it, and repeat this command:"
        hint += "\n  threefold down OLD_DIR --release --drop-role"
        return Refused(problem, hint=hint)
    if applied:
        return Refused(problem, hint=access.error.hint if access.error else "")
    if (
        access.manager
        and access.lines
        and not role_statements(primary.role, primary.database, access.rights or Rights())
    ):
        return Refused(
            f"the primary is not prepared: {problem}", hint=f"add {advice.admit(access.manager, access.lines)}"
        )
    steps = [f"to apply what it needs:  threefold up {_folder(home)} {admin_option(home.folder)}"]
    if statements := role_statements(primary.role, primary.database, access.rights or Rights()):
        steps += ["Or run as a superuser, in psql on the database postgres:"]
        steps += [f"  {statement}" for statement in statements]
    if access.rights is None:
        steps += [set_password, f"The password is in {password}."]
    if access.lines:
        steps += [f"{'Add' if statements else 'Or add'} {advice.admit(access.manager, access.lines)}"]
        if access.rights is None:
            steps += ["With Patroni or CloudNativePG, add them to the list pg_hba in its configuration instead."]
    return Refused(f"the primary is not prepared: {problem}", hint="\n".join(steps))


def _lost_store(home: Home, name: str) -> str:
    return (
        f"store {name} is not started: {home.storage(name).resolve()} is missing or empty. If its disk is elsewhere, "
        "set `folder` in its [[store]]. If it is lost, this creates it again and fills it: "
        f"threefold up {_folder(home)} --new-store {name}"
    )


def _primary_away(home: Home, primary: ExistingPrimary, error: ThreefoldError) -> str:
    lost = "Only if all its servers are lost:" if has_several(primary.dsn) else "If it is lost:"
    return "\n".join([error.message, f"Waiting for it. {lost}", *recovery_steps(home, primary)])


def recovery_steps(home: Home, primary: ExistingPrimary) -> list[str]:
    """Return the numbered steps that recover the database while this `up` runs its stores."""
    config = shlex.quote(str(home.config))
    return [
        "  1. In another terminal:",
        *([f"     {home.key_export}"] if home.lacks_key_file else []),
        f"     threefold recover --config {config} --into DATA_DIR --start --port {primary.port} --production",
        "  2. If the address has changed, set [system] dsn. Stop this command, then:",
        f"     threefold up {_folder(home)} {admin_option(home.folder)}",
    ]


def _folder(home: Home) -> str:
    return shlex.quote(str(home.folder))

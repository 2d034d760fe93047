"""The steps of a drill, in their order. Each adds its facts to `Steps.result`, so a failure keeps the earlier ones.

The result also says what the drill has not checked. These sentences are limits of the method, not deviations.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final

from threefold.features.drill import application, copy_isolation, new_machine
from threefold.features.drill import drilled_files as files
from threefold.features.drill.application import ApplicationCheck, FileAccess, file_access
from threefold.features.drill.copy_integrity import check_integrity
from threefold.features.drill.costs import with_measurement
from threefold.features.drill.criteria import missed, objectives_of
from threefold.features.drill.drill_copy import DrillCopy, own_settings, server_options
from threefold.features.drill.drill_preparation import DrillPreparation, prepare, recovery_point
from threefold.features.drill.drill_result import DrillCheck, DrillResult, Estimate, FileResults, Phase
from threefold.features.drill.new_machine import Needs
from threefold.features.drill.setup import CrmPart, DrillSetup, PlanExport
from threefold.features.drill.step_log import StepLog
from threefold.features.drill.workspace import WORK_DIR_HINT
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.postgres.server.process import Server
from threefold.recover.machine.lacks import LACKS
from threefold.recover.plan.targets import Latest
from threefold.recover.point.verdict import LossKind
from threefold.recover.recovery import recover
from threefold.recover.request import RecoveryRequest, RecoveryResult
from threefold.storage.files.choice import Moment
from threefold.storage.vault.server_record import ServerRecord

_FILES: Final = "Files outside the database, such as attachments and uploads, were not recovered or checked."
_ALWAYS: Final = (
    "The rows were not compared with production's.",
    "The copy had the drill's access rules, so the clients' rules in pg_hba.conf and their addresses were not tried.",
    "The recovery time does not include the decision, or the set-up of a machine and of the application.",
)
_CRM: Final = "The CRM's mail servers, webhooks, erasure ledger and telephone system were not tried."

_PHASES: Final = {
    "plan": "Find the recovery point",
    "restore": "Fetch the snapshot",
    "wal": "Fetch the log",
    "replay": "Replay, start and promote",
    "files": "Fetch the files",
    "promote": "Promote the managed database's copy",
    "application": "Log in, read and write",
}
_MANAGED: Final = "the database is a copy of a managed one, and the stores do not show how far behind it was"
_OWN_ADDRESSES: Final = ("port is ", "listen_addresses is ")  # notes that apply only to the copy
_NO_CHECK: Final = DrillCheck(
    "The application itself", None, "no check is set up; add `command` or `url` to [[drill.plan]]"
)


def general_limits(wanted: ApplicationCheck, sets: Sequence[str], *, has_crm: bool) -> Iterator[str]:
    """Yield the sentences that say what a drill with these settings does not check.

    ``sets`` holds the names in [[files]]. With sets, the drill finds out later which files the command can reach.
    """
    command = wanted.command and not sets
    readers = [name for name, used in (("command", command), ("test instance", wanted.url)) if used]
    files = f"Files outside the database and outside [[files]] ({', '.join(sets)}) were not recovered or checked."
    yield (files if sets else _FILES) + (
        f" The {' and the '.join(readers)} may have read production's files." if readers else ""
    )
    yield from _ALWAYS
    if not wanted.url:
        yield "The roles' own passwords were not tried: the drill set new ones in the copy."
    if has_crm:
        yield _CRM


def machine_limits(needs: Needs, replaced: Sequence[str]) -> Iterator[str]:
    """Yield the sentences that say what the drill does not prove about a recovery on a new machine.

    ``replaced`` names the primary's settings for which the copy had other values.
    """
    lists = {"extensions": needs.extensions, "locales": needs.locales}
    named = "".join(f"; {kind}: {', '.join(names)}" for kind, names in lists.items() if names)
    yield f"A new machine needs the software that the copy took from this one: PostgreSQL with its dictionaries{named}."
    if replaced:
        yield f"The copy did not start with the primary's values of {', '.join(replaced)}."


class Steps:
    """Runs the steps of a drill, and collects their results.

    ``on_begin`` is called when a step has begun. ``announce`` shows the estimate.
    """

    def __init__(
        self,
        setup: DrillSetup,
        log: StepLog,
        result: DrillResult,
        *,
        on_begin: Callable[[], None],
        announce: Callable[[Estimate], None],
    ) -> None:
        general = general_limits(setup.application, setup.scope.file_sets, has_crm=setup.crm is not None)
        limits = (*general, *setup.not_checked)
        self.result = setup.terms.applied_to(replace(result, not_checked=limits))
        self.current = "estimate"
        self.recovered: RecoveryResult | None = None
        self.has_room = asyncio.Event()
        self.files = files.DrilledFiles(setup.workspace.files, log)
        self._setup = setup
        self._log = log
        self._on_begin = on_begin
        self._announce = announce
        self._stored_plan: PlanExport | None = None

    async def run(self) -> None:
        """Run the drill's steps in order. Raises the error of the step that fails, which stays `current`."""
        prepared = await self.estimate()
        own = own_settings(prepared.record, prepared.binaries.major)
        with self._step("recover"):
            recovered = self.recovered = await self._recover(prepared, own)
        if recovered.server is None or recovered.promoted is None or recovered.plan is None or recovered.moment is None:
            raise Unavailable("the recovery has not started the copy")
        with self._step("isolation"):
            rules = new_machine.AccessRules.of(recovered.into)
            copy = await self._isolate(recovered, recovered.server)
            disabled = [each.name for each in recovered.connections.disabled]
            needs = await new_machine.inspect_needs(copy, rules, prepared.record, disabled)  # before amcheck
        with self._step("recovery-point"):
            start = replace(prepared.start, doubt=_MANAGED) if self._setup.promote_source else prepared.start
            if recovered.verdict.kind is LossKind.CERTAIN:
                raise ThreefoldError(recovered.verdict.loss.removesuffix("."), hint="see `threefold status`")
            if recovered.verdict.is_warning and not start.doubt:
                start = replace(start, doubt=recovered.verdict.loss.removesuffix("."))
            pg_wal = recovered.into / "pg_wal"
            point = await recovery_point(start, recovered.plan, recovered.promoted.at, pg_wal, self._setup.clock)
            self._add(recovery_point=point)
            self._log.note(f"the log ended at {point.confirmed_end}; the copy has replayed it to {point.replayed_to}")
            for note in point.notes:
                self._log.note(note)
            if point.lost_count is None:
                self._log.not_checked()
        with self._step("integrity"):
            self._add(integrity=await check_integrity(copy, self._log))
            self._require(self.result.integrity.checks, _integrity_hint(recovered))
        if self._setup.file_sets:
            with self._step("files"):
                await self._check_files(copy, recovered.moment)
        log_bytes = recovered.wal_end - recovered.wal_start
        self._add(timing=with_measurement(prepared.timing, self.result, recovered.bytes_needed, log_bytes))
        crm = self._setup.crm if self._setup.crm and self._setup.crm.database in copy.databases else None
        with self._step("application"):
            await self._use(copy, crm)
        if crm is not None:
            with self._step("contact-centre"):
                await self._check_contact_centre(copy, crm)
        with self._step("new-machine"):
            self._check_needs(needs, prepared.record, own)
        with self._step("objectives"):
            for each in objectives_of(self.result):
                self._log.checked(DrillCheck(each.name, each.met, f"{each.result}; objective: {each.target}"))
            if reasons := missed(self.result):
                raise ThreefoldError(reasons[0], hint="see the phases and the lost saves in part 5 of the report")

    async def estimate(self) -> DrillPreparation:
        """The first step. Raises NoRoom."""
        setup = self._setup
        with self._step("estimate"):
            self._stored_plan = await setup.stored_plan() if setup.stored_plan else None
            if self._stored_plan is not None:
                self.result = setup.terms.completed_by(self._stored_plan, "as the stores had it").applied_to(
                    self.result
                )
            prepared = await prepare(
                setup.stores,
                setup.keyring,
                setup.clock,
                folder=setup.workspace.path,
                tariff=setup.tariff,
                files=await files.load_of(setup.file_sets),
                find_binaries=setup.find_binaries,
                note=self._log.note,
            )
            self._add(estimate=prepared.estimate, scope=replace(self.result.scope, postgresql=prepared.binaries.major))
            self._add(timing=prepared.timing)
            self._announce(prepared.estimate)
            for sentence in prepared.estimate.basis:
                self._log.note(sentence)
            prepared.check_room(setup.workspace.path)
        self.has_room.set()
        return prepared

    async def _recover(self, prepared: DrillPreparation, settings: Mapping[str, str]) -> RecoveryResult:
        setup = self._setup
        if closed := Server(prepared.binaries, setup.workspace.data, 0).why_unreachable():
            raise BadInput(f"PostgreSQL's user cannot reach the copy: {closed}", hint=WORK_DIR_HINT)
        start = server_options(setup.workspace, setup.sandbox, prepared.binaries, settings)
        request = RecoveryRequest(Latest(), setup.workspace.data, start=start, drill=True)
        recovered = await recover(
            request, stores=setup.stores, keyring=setup.keyring, clock=setup.clock, progress=_WithoutAdvice(self._log)
        )
        for name, seconds in recovered.seconds.items():
            self._add_phase(name, seconds)
        isolated = {each.sentence for each in (*recovered.connections.disabled, *recovered.connections.named)}
        notes = (each for each in recovered.notes if each not in isolated and not each.startswith(_OWN_ADDRESSES))
        self._add(recovery_notes=tuple(each for each in notes if str(setup.workspace.path) not in each))
        return recovered

    async def _isolate(self, recovered: RecoveryResult, server: Server) -> DrillCopy:
        sandbox, connections = self._setup.sandbox, recovered.connections
        copy = await DrillCopy.take_over(server, self._setup.workspace)
        await copy_isolation.disable_connections(copy, sandbox)
        found = copy_isolation.described(sandbox, [*connections.disabled, *connections.named])
        found = application.with_application(found, self._setup.application, sandbox)
        for name in found.disabled:
            self._log.note(f"disabled: {name}")
        proofs = await copy_isolation.prove(copy, sandbox)
        self._add(isolation=replace(found, proofs=proofs), scope=replace(self.result.scope, databases=copy.databases))
        self._require(proofs, "no application was started; please report this")
        return copy

    async def _check_files(self, copy: DrillCopy, moment: Moment) -> None:
        sets, clock = self._setup.file_sets, self._setup.clock
        began = clock.monotonic()
        recovered = [await self.files.recover(each, moment) for each in sets]
        self._add_phase("files", clock.monotonic() - began)
        self._add_files(recovered, files.RECOVERY_HINT)
        compared = [check for each in sets if (check := await self.files.compare(each, copy))]
        self._add_files(compared, files.ROWS_HINT)

    def _add_files(self, checks: Sequence[DrillCheck], hint: str) -> None:
        self._add(files=FileResults((*self.result.files.checks, *checks), tuple(self.files.results.values())))
        self._require(checks, hint)

    def _give_files(self) -> FileAccess:
        """Decide how the command gets the recovered files, and add that to the report."""
        setup, wanted, found = self._setup, self._setup.application, self.result.isolation
        if not setup.file_sets:
            return FileAccess()
        sets = {setup.workspace.files / each.name: each.paths for each in setup.file_sets}
        access = file_access(sets, setup.sandbox, isolate=wanted.isolate_command, cwd=wanted.folder)
        measures, limits = (*found.measures, *access.measures), (*found.not_covered, *access.limits)
        self._add(isolation=replace(found, measures=measures, not_covered=limits))
        if access.exposed:
            self._add(not_checked=(*access.limits, *self.result.not_checked))
        for sentence in (*access.measures, *access.limits):
            self._log.record(sentence)
        return access

    async def _use(self, copy: DrillCopy, crm: CrmPart | None) -> None:
        setup, wanted, clock = self._setup, self._setup.application, self._setup.clock
        if setup.promote_source is not None:
            await self._promote_source(copy)
        if wanted.url:  # first, because the other checks change passwords
            self._log.note(f"URL: {setup.terms.url}")
            self._used(await application.check_url(copy, wanted, clock, self._log.note))
        if crm is not None:
            self._used(*await crm.check_application(copy, self._log.record))
        elif setup.crm is not None:
            self._used(DrillCheck("The CRM", None, f"its database {setup.crm.database} is not on the protected server"))
        if wanted.command:
            self._log.note(f"command: {setup.terms.command}")
            access = self._give_files()
            check = await application.check_command(copy, wanted, setup.sandbox, access, clock, self._log.record)
            self._used(check, hint=wanted.command_hint(setup.sandbox))
        if not any(each.passed for each in self.result.application):
            self._log.not_checked()
            self._used(await application.check_owner(copy, wanted, clock, self.result.integrity.tables))
            if not wanted.command:
                self._used(_NO_CHECK)
        self._add_phase("application", sum(each.seconds or 0.0 for each in self.result.application))
        self._add(recovery_seconds=round(sum(each.seconds for each in self.result.phases), 3))

    def _used(self, *checks: DrillCheck, hint: str = application.HINT) -> None:
        timed = (replace(each, seconds=each.seconds and round(each.seconds, 3)) for each in checks)
        self._add(application=(*self.result.application, *timed))
        self._require(checks, hint)

    async def _promote_source(self, copy: DrillCopy) -> None:
        setup, point = self._setup, self.result.recovery_point
        if setup.promote_source is None or point is None:
            return
        began = setup.clock.monotonic()
        promotion = await setup.promote_source(copy)
        self._add_phase("promote", setup.clock.monotonic() - began)
        if promotion.complete_at:
            at = datetime.fromtimestamp(promotion.complete_at, UTC).isoformat(timespec="seconds")
            self._add(recovery_point=replace(point, notes=(*point.notes, f"The copy has all changes up to {at}.")))
        self._used(*(DrillCheck("The managed database's copy", None, warning) for warning in promotion.warnings))

    async def _check_contact_centre(self, copy: DrillCopy, crm: CrmPart) -> None:
        plan, checks = await crm.check_contact_centre(copy, self._stored_plan)
        if self._stored_plan is None:
            self.result = self._setup.terms.completed_by(plan, "as it was saved before the drill").applied_to(
                self.result
            )
        self._add(contact_centre=checks)
        self._log.checked(*checks)

    def _check_needs(self, needs: new_machine.Needs, record: ServerRecord, own: Mapping[str, str]) -> None:
        replaced = [name for name, value in own.items() if record.value(name) not in {None, value}]
        checks = new_machine.new_machine_checks(needs)
        self._add(new_machine=checks, not_checked=(*self.result.not_checked, *machine_limits(needs, replaced)))
        for note in self.result.recovery_notes:
            self._log.note(f"the recovery reported: {note}")
        self._require(checks, new_machine.HINT)

    @contextmanager
    def _step(self, name: str) -> Iterator[None]:
        self.current = name
        self._log.begin(name)
        self._on_begin()
        yield
        self._log.end("passed")

    def _require(self, checks: Sequence[DrillCheck], hint: str) -> None:
        self._log.checked(*checks)
        if failed := next((each for each in checks if each.passed is False), None):
            raise ThreefoldError(f"{failed.name}: {failed.detail}", hint=hint)

    def _add(self, **facts: Any) -> None:
        self.result = replace(self.result, **facts)

    def _add_phase(self, name: str, seconds: float) -> None:
        self._add(phases=(*self.result.phases, Phase(name, _PHASES.get(name, name), round(seconds, 3))))


def _integrity_hint(recovered: RecoveryResult) -> str:
    """Advise on data that fails its checks. The cause can be this machine, such as a PostgreSQL without lz4."""
    lacks = [note for note in recovered.notes if note.startswith(LACKS)]
    return "\n".join([*lacks, "check the same in production; `threefold verify --deep` checks the stores"])


class _WithoutAdvice:
    """The progress of the recovery. Its notes are shown later, without those that apply only to the copy."""

    def __init__(self, log: StepLog) -> None:
        self.step = log.step
        self.advance = log.advance
        self.note = log.record

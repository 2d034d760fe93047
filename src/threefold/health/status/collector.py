"""Collects the status of a system (health/status/) from the stores and the primary, concurrently and in time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import closing
from dataclasses import replace
from datetime import datetime
from functools import partial
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final, TypeVar

from threefold.features.drill.reports_wiring import schedule_of
from threefold.features.undo.alerts.beacon import read_state
from threefold.health.checks.check_list import checks_of
from threefold.health.checks.context import Context
from threefold.health.checks.job_checks import JobRecords
from threefold.health.facts.fact_table import Drills, read_drills
from threefold.health.facts.store_access import StoreAccess
from threefold.health.monitor.site_faults import ask_archiver
from threefold.health.monitor.writable_servers import ask_hosts
from threefold.health.rules.files_condition import BeaconSeen, SetCondition, assess_files
from threefold.health.rules.judged_sets import wanted_sets, with_holds, with_restores
from threefold.health.rules.judgement import Core
from threefold.health.rules.protection import Commits, LeaderSeen
from threefold.health.status.conclusion import UNJUDGED, concluded, is_elsewhere
from threefold.health.status.drills import drill_status
from threefold.health.status.recent import RecentAnswers
from threefold.health.status.recovery_outlook import outlook_by_log
from threefold.health.status.seen import commits_seen, leader_seen, stores_seen
from threefold.health.status.sites_seen import active_dsn, read_sites
from threefold.health.status.standing_form import StandingSeen
from threefold.health.status.standing_seen import (
    or_remembered,
    read_despite,
    read_standing,
    with_only_here,
    with_open_fork,
    with_standing,
)
from threefold.health.status.status_checks import (
    ApplicationsSeen,
    read_applications,
    read_findings,
    read_stored_sets,
    with_own_clock,
    without_idle_requests,
)
from threefold.health.status.status_memory import GRACE_S, StatusMemory, prompt_answers
from threefold.health.status.system_status import ProtectionStatus, Sites, SystemStatus
from threefold.health.status.watcher import WatchSeen, watcher_of
from threefold.kernel.errors import BadInput, Damaged, Refused, ThreefoldError, Unavailable
from threefold.kernel.machine.run_queue import run_queue_wait_s
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.process.start_mark import is_starting
from threefold.postgres.host_choice import HostState
from threefold.postgres.hosts import has_several
from threefold.protect.components import Components, named_stores, primary_of
from threefold.protect.files.wiring.files_rows import coverage_of
from threefold.protect.leader.primary_watch import PrimaryAnswer, PrimaryLink
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.primary_judgement import too_few_stores
from threefold.protect.production.standing import ProductionRole, Standing
from threefold.protect.production.stored_fork import StoredFork
from threefold.protect.reports.check_results import reported
from threefold.protect.reports.erased_stores import read_contents
from threefold.protect.reports.files_beacon import find_agent
from threefold.protect.reports.idle_leader import wake_for_status
from threefold.protect.reports.leader_beacon import LEADER, LeaderStatus, decode_each
from threefold.protect.reports.lost_commits import Loss
from threefold.protect.reports.store_memory import recall
from threefold.protect.reports.stored_losses import StoredLosses
from threefold.protect.sites.switch_steps import Switches
from threefold.protect.snapshot.damaged_pages import KnownDamage, read_damage
from threefold.recover.before.recovery_points import RecoveryPoints, read_recovery_points
from threefold.recover.estimate.current_estimate import ReportedFiles, stored_files
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.quorum.upgrade_notice import find_notice
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.store import Page, Unknown, Unmarked
from threefold.storage.vault.manifest import PREFIX as SNAPSHOTS

if TYPE_CHECKING:
    from threefold.features.managed_database.assessment import CopyCondition

_TOTAL_TIMEOUT_S: Final = 1.8  # includes ``used_s``, the time that the start of a command has taken
_MIN_TIMEOUT_S: Final = 0.8
_STARVED_S: Final = 0.25  # of waiting for a processor
_COPY_TIMEOUT_S: Final = 1.5  # for the copy of a managed database and its source
_HOST_CHOICE_S: Final = 1.0  # added with several hosts, where finding the primary takes a further login
_JOURNAL_TIMEOUT_S: Final = 5.0  # for the journal of switches, and other reads from stores that answer
_LOG_TIMEOUT_S: Final = 10.0  # for a long log, if all stores answer
_REQUESTS_IN_A_ROW: Final = 3  # each waits in the queue of a full line
_NO_BEACONS: Final[Mapping[str, BeaconSeen]] = {}
_UNKNOWN_SITES: Final = Sites(None, Switches(), {}, {}, "too few stores answer")

T = TypeVar("T")
U = TypeVar("U")
_Beacons = tuple[dict[str, object], dict[str, LeaderStatus], LeaderStatus | None, tuple[str, ...]]
_PrimaryQuery = asyncio.Task[PrimaryAnswer | ThreefoldError]


async def read_status(
    parts: Components,
    *,
    used_s: float = 0.0,
    note: Callable[[str], None] = lambda _: None,
    early: Callable[[ProtectionStatus], None] = lambda _: None,
) -> SystemStatus:
    """All that `threefold status` shows. Raises BadInput if the keys are those of another log.

    ``early`` receives the protection as soon as it is measured: a long log takes more time.
    """
    queries = _Queries(parts, used_s)
    status = await queries.run(note, recognises=True)
    early(status)
    points = await queries.recovery_points(extend_deadline=all(store.answers for store in status.stores))
    limit_s = parts.settings.snapshot.max_replay_s
    outlook = outlook_by_log(status, points, limit_s) if isinstance(points, RecoveryPoints) else None
    return SystemStatus(status, points, watcher_of(await queries.watcher(), status.at), outlook)


async def read_protection(parts: Components, *, used_s: float = 0.0) -> ProtectionStatus:
    """Measure the protection: `read_status` without recovery points, watcher and applications that lack [[files]]."""
    return await _Queries(parts, used_s).run()


async def read_holds(parts: Components) -> bool:
    """Measure whether commits return with their protection. That needs neither the checks nor the applications."""
    return (await _Queries(parts, 0.0).run(searches=False)).assessment.holds


async def read_again(parts: Components, memory: StatusMemory) -> ProtectionStatus:
    """The protection as in `read_status`, for a process that measures it every few seconds."""
    return await _Queries(parts, 0.0, memory).run(recognises=True)


class _Queries:
    """The queries for one status. They share a deadline."""

    def __init__(self, parts: Components, used_s: float, memory: StatusMemory | None = None) -> None:
        self._memory = memory or StatusMemory(RecentAnswers(parts.clock))
        self._parts = parts
        self._all_stores = parts.all_stores
        self._settings = parts.settings
        self._coverage = coverage_of(parts.settings.files, parts.settings.system.accept)
        self._clock = parts.clock
        self._points_task: asyncio.Task[RecoveryPoints | ThreefoldError] | None = None
        self._watcher_task: asyncio.Task[WatchSeen] | None = None
        self._obstacle: ThreefoldError | None = None  # why the machine of a replaced primary cannot use the stores
        self._silent: list[str] = []  # the stores that did not answer, with the reasons
        self._deadline = parts.clock.monotonic() + max(_MIN_TIMEOUT_S, _TOTAL_TIMEOUT_S - used_s)

    async def run(
        self, note: Callable[[str], None] | None = None, *, recognises: bool = False, searches: bool = True
    ) -> ProtectionStatus:
        """Measure the protection. With ``note``, also start the reads for `recovery_points` and `watcher`.

        Raises Refused or BadInput for outdated settings or keys, unless they are those of a replaced primary.
        """
        try:
            return await self._measure(note, recognises=recognises, searches=searches)
        except (Refused, BadInput) as error:
            if (status := await self._of_old_machine(error)) is None:
                raise
            self._obstacle = error
            return status

    async def _of_old_machine(self, obstacle: ThreefoldError) -> ProtectionStatus | None:
        """Describe a replaced primary whose machine cannot use the stores. Returns None for any other primary."""
        settings, dsn = self._settings, self._memory.dsn or self._settings.system.dsn
        seen = await with_only_here(await read_despite(obstacle, self._parts, dsn), self._parts, dsn)
        if not (seen := or_remembered(seen, settings)).reasons:
            return None
        self._deadline = self._clock.monotonic() + _TOTAL_TIMEOUT_S
        commits = commits_seen(await self._query_primary(dsn), None, None, sync=settings.system.durability == "sync")
        sites = Sites(None, Switches(), {}, {}, obstacle.message)
        status = ProtectionStatus(
            settings.system.name, settings.system.site, self._clock.now(), UNJUDGED, sites, commits=commits
        )
        return with_standing(concluded(status, Core(commits), (), ApplicationsSeen(), settings, recognises=False), seen)

    async def _measure(
        self, note: Callable[[str], None] | None, *, recognises: bool, searches: bool
    ) -> ProtectionStatus:
        """Do the work of `run` with the members."""
        memory, recent, system = self._memory, self._memory.recent, self._settings.system
        expected_dsn = memory.dsn or system.dsn
        query, source, hosts = self._ask_site(expected_dsn)
        (answers, beacons, leader, voters), query, asked = await self._read_current_leader(query, expected_dsn)
        has_quorum = len(voters) - len(self._silent) >= QUORUM
        await self._drop_outdated_answers(leader, has_quorum)
        if note is not None and has_quorum:
            self._start_long_reads(note)
        snapshots = asyncio.create_task(
            self._before_deadline(recent.get("snapshots", self._count_snapshots, bool), None)
        )
        upgrade = asyncio.create_task(recent.get("upgrade", self._read_upgrade, _is_known))
        drills = asyncio.create_task(recent.get("drills", partial(self._read_drills, has_quorum), bool))
        damage = asyncio.create_task(
            recent.get("damage", partial(read_damage, self._parts.stores, self._parts.keyring), _is_known)
        )
        losses = asyncio.create_task(recent.get("losses", partial(self._read_losses, leader), _are_decided))
        agents = asyncio.create_task(self._read_files_agents())
        sets = asyncio.create_task(read_stored_sets(self._parts, recent)) if has_quorum else None
        # The journal is read only from stores that have just answered. A longer deadline helps slow machines.
        if has_quorum:
            self._deadline = max(self._deadline, self._clock.monotonic() + _JOURNAL_TIMEOUT_S)
        sites = await self._before_deadline(read_sites(self._parts, memory), _UNKNOWN_SITES)
        dsn = memory.dsn = active_dsn(self._settings, sites, leader) or self._settings.system.dsn
        if dsn != expected_dsn:
            source.cancel()
            query, source, hosts = self._ask_site(dsn)
        primary = await query
        standing = asyncio.create_task(self._read_standing(dsn, primary, leader, answers, has_quorum))
        checked = asyncio.create_task(self._check(dsn, primary, leader, drills, damage)) if searches else None
        applications = asyncio.create_task(self._recognise(dsn, searches and isinstance(primary, PrimaryAnswer)))
        archiver = await self._before_deadline(self._query_archiver(dsn, primary), list[Finding]())
        seen = leader_seen(leader, primary, self._clock.now(), asked=asked)
        stores = stores_seen(voters, answers, beacons, leader, seen.age_s if seen else None)
        commits = commits_seen(primary, leader, seen, sync=self._settings.system.durability == "sync")
        upgrading, pending = await self._before_deadline(upgrade, None), leader is not None and leader.snapshot_pending
        core, copy = Core(commits, seen, stores, await snapshots, pending, upgrading or ""), await source
        erased = asyncio.create_task(self._find_erased(core, leader, answers))
        if _has_no_epoch(seen) and sites.active is not None and isinstance(primary, PrimaryAnswer):
            core = replace(core, held_back=await self._before_deadline(self._held_back(dsn), None))
        # A server that is held back has its own finding, which names the older processes.
        core = replace(core, is_starting=not core.held_back and is_starting(self._settings.folder, system.name))
        findings = await checked if checked else ()
        history = await self._before_deadline(drills, None)
        damaged, now = await self._before_deadline(damage, None), self._clock.now()
        drilled = drill_status(history, schedule_of(self._settings), now) if history else None
        files, sizes = await self._assess_files(await self._before_deadline(agents, _NO_BEACONS), commits, leader, now)
        stored = await self._before_deadline(sets, None) if sets else None
        found, lost = await applications, await self._before_deadline(losses, None)
        status = ProtectionStatus(
            system.name, system.site, now, UNJUDGED, sites, stores, leader, seen, copy, drilled, damaged, files
        )
        status = replace(status, commits=commits, losses=lost, hosts=await hosts, manager=commits.manager)
        status = replace(status, stored_files=sizes, stored_sets=stored, is_starting=core.is_starting)
        findings = (*findings, *archiver)
        status = concluded(status, core, findings, found, self._settings, recognises=recognises, erased=await erased)
        return with_standing(status, await standing)

    async def recovery_points(self, *, extend_deadline: bool) -> RecoveryPoints | ThreefoldError:
        """Await the recovery points, or return the error. ``extend_deadline`` allows more time for a long log."""
        if extend_deadline:
            self._deadline = self._clock.monotonic() + _LOG_TIMEOUT_S
        if self._obstacle is not None:
            return self._obstacle
        if self._points_task is None:
            reason = "; ".join(self._silent)
            return Unavailable(f"too few stores answer: 2 of 3 must ({reason})", hint="run `threefold store status`")
        late = Unavailable("the stores did not list them in time", hint="run `threefold list`")
        return await self._before_deadline(self._points_task, late)

    async def watcher(self) -> WatchSeen:
        """The beacon of `threefold records watch`."""
        unknown = self._obstacle or too_few_stores()
        return unknown if self._watcher_task is None else await self._before_deadline(self._watcher_task, unknown)

    def _ask_site(
        self, dsn: str
    ) -> tuple[
        _PrimaryQuery,
        asyncio.Task[CopyCondition | None],
        asyncio.Task[tuple[HostState, ...]],
    ]:
        return (
            asyncio.create_task(self._query_primary(dsn)),
            asyncio.create_task(self._query_source(dsn)),
            asyncio.create_task(self._query_hosts(dsn)),
        )

    async def _read_points(self, note: Callable[[str], None]) -> RecoveryPoints | ThreefoldError:
        try:
            return await read_recovery_points(self._parts.stores, self._parts.keyring, self._clock, note)
        except (Damaged, Unavailable) as error:  # the rest of the status is still valid
            return error

    async def _read_watcher(self) -> WatchSeen:
        try:
            return await read_state(self._parts.stores, self._parts.keyring)
        except ThreefoldError as error:
            return error

    async def _read_current_leader(self, query: _PrimaryQuery, dsn: str) -> tuple[_Beacons, _PrimaryQuery, bool]:
        """Read the beacons, repeating that and ``query`` if needed. Also returns whether the leader was woken."""
        queued_s = run_queue_wait_s()
        found = await self._read_leader()
        if len(found[3]) - len(self._silent) < QUORUM and run_queue_wait_s() - queued_s > _STARVED_S:
            # On an overloaded machine, this process was too slow. It must not blame the primary or a healthy store.
            is_late = isinstance(await query, Unavailable)
            self._deadline = self._clock.monotonic() + _TOTAL_TIMEOUT_S + _MIN_TIMEOUT_S
            query = asyncio.create_task(self._query_primary(dsn)) if is_late else query
            found = await self._read_leader()
        _, beacons, leader, _ = found
        if asked := leader is not None and await self._wake(beacons):
            await query  # its time determines the beacon's age, so it must not precede the wait
            query = asyncio.create_task(self._query_primary(dsn))
            found = await self._read_leader()
        return found, query, asked

    async def _read_leader(self) -> _Beacons:
        """The stores' answers, their beacons, the newest one, and the voters. Chooses the stores for the rest."""
        recent = self._memory.recent
        read_membership = asyncio.create_task(recent.get("membership", self._read_membership, keep=bool))
        read, deadline = methodcaller("read", LEADER), self._deadline - GRACE_S
        answers = await prompt_answers(self._all_stores, read, self._clock, deadline, self._memory.silent)
        membership = await read_membership or INITIAL_MEMBERSHIP
        beacons = decode_each(answers, self._parts.keyring, len(self._all_stores))
        leader = max(beacons.values(), key=lambda each: (each.epoch, each.beat), default=None)
        voters = named_stores(self._settings).voters(membership)
        self._parts = self._with_answering_stores(voters, answers, membership)
        self._silent = _silent_stores(voters, answers)
        return answers, beacons, leader, voters

    async def _wake(self, beacons: dict[str, LeaderStatus]) -> bool:
        began = self._clock.monotonic()
        asked = await wake_for_status(self._parts, beacons.values())
        self._deadline += self._clock.monotonic() - began + (_MIN_TIMEOUT_S if asked else 0)
        return asked

    async def _drop_outdated_answers(self, leader: LeaderStatus | None, has_quorum: bool) -> None:
        probe, looked = self._memory.probe, None
        if probe is not None and has_quorum:
            looked = await self._before_deadline(probe.look(self._parts.stores), object())
        led = (leader.epoch, leader.state, leader.snapshot_pending, leader.voters) if leader else ()
        found = [each.id for each in reported(leader.checks)] if leader else []
        self._memory.recent.expect((led, looked, *found))

    async def _read_membership(self) -> Membership | None:
        silent = self._memory.silent
        query = newest_announcement(
            tuple(silent.without(self._all_stores) if silent else self._all_stores), self._parts.keyring
        )
        timeout = max(self._deadline - self._clock.monotonic() - GRACE_S, GRACE_S)
        try:
            return await Driver(self._all_stores, self._clock).run(query, timeout_s=timeout)
        except Unavailable:
            return None

    def _with_answering_stores(
        self, voters: tuple[str, ...], answers: Mapping[str, object], membership: Membership
    ) -> Components:
        """The components for the next queries, without the silent stores, unless fewer than two would remain."""
        answered = [name for name in voters if not isinstance(answers[name], Unknown)]
        stores = {name: self._all_stores[name] for name in (answered if len(answered) >= QUORUM else voters)}
        return replace(self._parts, stores=stores, membership=membership)

    async def _read_files_agents(self) -> dict[str, BeaconSeen]:
        names = {each.standby for each in self._settings.files}
        seen = await asyncio.gather(*(find_agent(self._parts.stores, self._parts.keyring, name) for name in names))
        return dict(zip(names, seen, strict=True))

    async def _assess_files(
        self, beacons: Mapping[str, BeaconSeen], commits: Commits, leader: LeaderStatus | None, now: datetime
    ) -> tuple[tuple[SetCondition, ...], ReportedFiles]:
        sets = wanted_sets(self._settings)
        files = assess_files(sets, beacons, commits, now)
        if leader is not None and any(each.runs is False for each in files):
            holds = asyncio.to_thread(with_holds, self._settings, files, leader.timeline)
            files = await self._before_deadline(holds, files)
        if not all(each.status and not each.status.starting for each in files):
            files = await self._before_deadline(asyncio.to_thread(with_restores, self._settings, files), files)
        return files, stored_files(sets, beacons)

    async def _recognise(self, dsn: str, is_wanted: bool) -> ApplicationsSeen:
        if not is_wanted:
            return ApplicationsSeen()
        return await read_applications(
            self._coverage, lambda: self._primary(dsn)[0].dsn, self._memory.recent, self._clock
        )

    def _start_long_reads(self, note: Callable[[str], None]) -> None:
        self._points_task = asyncio.create_task(self._read_points(note))
        self._watcher_task = asyncio.create_task(self._read_watcher())

    async def _read_standing(
        self,
        dsn: str,
        primary: PrimaryAnswer | ThreefoldError,
        leader: LeaderStatus | None,
        answers: Mapping[str, object],
        has_quorum: bool,
    ) -> StandingSeen:
        """Judge the primary. If two stores do not decide that in time, ask those that have answered for a successor."""
        seen = (
            await self._before_deadline(read_standing(self._parts, dsn, primary, leader), None) if has_quorum else None
        )
        if seen is None:
            answering = {
                name: each for name, each in self._all_stores.items() if not isinstance(answers[name], Unknown)
            }
            parts = replace(self._parts, all_stores=answering)
            is_up = isinstance(primary, PrimaryAnswer)
            seen = await read_despite(too_few_stores(), parts, dsn) if is_up else StandingSeen()
        if seen.standing in {Standing(ProductionRole.PRODUCTION), Standing(ProductionRole.COPY)}:
            fork = self._memory.recent.get("fork", self._read_fork, lambda found: not isinstance(found, ThreefoldError))
            return with_open_fork(seen, await self._before_deadline(fork, too_few_stores()), self._settings)
        return or_remembered(await with_only_here(seen, self._parts, dsn), self._settings)

    async def _read_fork(self) -> OpenFork | ThreefoldError | None:
        try:
            return await StoredFork(self._parts.stores, self._parts.keyring, self._clock).read_open()
        except ThreefoldError as error:
            return error

    async def _read_losses(self, leader: LeaderStatus | None) -> tuple[Loss, ...] | None:
        stored = StoredLosses(self._parts.stores, self._parts.keyring, self._clock)
        try:
            return await stored.read(await stored.parts_before(leader)) if leader else None
        except ThreefoldError:
            return None

    def _primary(self, dsn: str) -> tuple[PrimaryAddress, bool]:
        """The address, and whether it has several hosts. Raises BadInput."""
        if dsn not in self._memory.primaries:
            self._memory.primaries[dsn] = primary_of(self._settings, dsn), has_several(dsn)
        return self._memory.primaries[dsn]

    async def _query_hosts(self, dsn: str) -> tuple[HostState, ...]:
        try:
            primary, several = self._primary(dsn)
            return await ask_hosts(primary.dsn, _TOTAL_TIMEOUT_S, _MIN_TIMEOUT_S) if several else ()
        except ThreefoldError:  # the query of the primary reports it
            return ()

    async def _read_upgrade(self) -> str | None:
        notice, certain = await find_notice(self._parts.stores, self._parts.keyring)
        return notice.sentence if notice.in_progress else "" if certain else None

    def _access(self) -> StoreAccess:
        return StoreAccess(self._parts.stores, self._parts.keyring, self._parts.health, self._clock)

    async def _read_drills(self, has_quorum: bool) -> Drills | None:
        try:
            return await read_drills(self._access()) if has_quorum else None
        except ThreefoldError:
            return None

    async def _held_back(self, dsn: str) -> Finding | None:
        """A DRaaS server that waits for older processes has no epoch, and so no beacon that could say it."""
        from threefold.health.requirements.log_check import held_back  # noqa: PLC0415 - only without a leader

        parts, primary = self._parts, primary_of(self._settings, dsn)
        gate = partial(parts.registry.gate, takes_over=True)
        read = partial(held_back, parts.stores, parts.keyring, parts.clock, primary, parts.membership, gate)
        error = await self._memory.recent.get("held back", read)
        return Finding("leader", Severity.CRITICAL, error.message, error.hint) if error else None

    async def _find_erased(
        self, core: Core, leader: LeaderStatus | None, answers: Mapping[str, object]
    ) -> Finding | None:
        """Ask whether the stores were erased, unless two of them count for commits, and one has a snapshot."""
        if core.snapshots != 0 and sum(each.counts for each in core.stores) >= QUORUM:
            return None
        epoch = max(recall(self._settings).epoch, leader.epoch if leader else 0)
        stores = {each.name: self._all_stores[each.name] for each in core.stores}
        silent = [
            name for name, each in answers.items() if isinstance(each, Unknown) and not isinstance(each, Unmarked)
        ]
        return (await read_contents(stores, epoch, _JOURNAL_TIMEOUT_S, silent=silent)).finding()

    async def _count_snapshots(self) -> int | None:
        stores = self._parts.stores
        answers = await asyncio.gather(*(store.list(SNAPSHOTS, limit=1) for store in stores.values()))
        pages = {name: page for name, page in zip(stores, answers, strict=True) if isinstance(page, Page)}
        first = {name: page.objects[0].key for name, page in pages.items() if page.objects}
        if self._memory.probe is not None:
            self._memory.probe.manifests = first
        return 1 if first else 0 if len(pages) >= QUORUM else None

    async def _query_primary(self, dsn: str) -> PrimaryAnswer | ThreefoldError:
        try:
            primary, several = self._primary(dsn)
            left_s = max(self._deadline - self._clock.monotonic(), _MIN_TIMEOUT_S)  # slow stores may have used it up
            within = left_s + (_HOST_CHOICE_S if several else 0.0)
            if self._memory.links is not None and not several:  # of several hosts, the primary is chosen each time
                return await self._memory.links.ask(primary, self._clock, within)
            with closing(PrimaryLink(primary, self._clock, "threefold status")) as link:
                return await link.ask(within)
        except ThreefoldError as error:
            return error

    async def _check(
        self,
        dsn: str,
        primary: PrimaryAnswer | ThreefoldError,
        leader: LeaderStatus | None,
        drills: Awaitable[Drills | None],
        damage: Awaitable[KnownDamage | None],
    ) -> tuple[Finding, ...]:
        def address() -> PrimaryAddress:
            if isinstance(primary, Unavailable):  # further logins would only take time
                raise primary
            return self._primary(dsn)[0]

        records = JobRecords.in_stores(self._access())
        records = replace(records, drills=partial(asyncio.shield, drills), damage=partial(asyncio.shield, damage))
        context = Context(self._parts, address, records, _COPY_TIMEOUT_S, leader_is_elsewhere=is_elsewhere(leader))
        left_s = max(self._deadline - self._clock.monotonic(), 0.05)
        checks = without_idle_requests(checks_of(context)) if self._memory.is_permanent else checks_of(context)
        checks = with_own_clock(checks, leader, self._clock.now())
        return await read_findings(checks, leader, self._memory.recent, left_s)

    async def _query_archiver(self, dsn: str, primary: PrimaryAnswer | ThreefoldError) -> list[Finding]:
        if isinstance(primary, ThreefoldError) or primary.archiver == "off":
            return []
        read = partial(ask_archiver, self._primary(dsn)[0].dsn, _COPY_TIMEOUT_S)
        if primary.archiver == "failed":
            return (await read()).findings
        return (await self._memory.recent.get("archiver", read, lambda found: found.idle)).findings

    async def _query_source(self, dsn: str) -> CopyCondition | None:
        if self._settings.source is None:
            return None
        from threefold.features.managed_database.source_wiring import copy_condition  # noqa: PLC0415 - only with [source]

        return await copy_condition(self._settings, dsn, _COPY_TIMEOUT_S)

    async def _before_deadline(self, work: Coroutine[Any, Any, T] | asyncio.Task[T], default: U) -> T | U:
        """The result of ``work``, or ``default`` at the deadline. The task is then cancelled, and not awaited."""
        task = work if isinstance(work, asyncio.Task) else asyncio.create_task(work)
        await asyncio.wait({task}, timeout=max(self._deadline - self._clock.monotonic(), 0.05))
        if not task.done() and (queue_s := _REQUESTS_IN_A_ROW * CONNECTIONS.allowance_s()):
            await asyncio.wait({task}, timeout=max(self._deadline + queue_s - self._clock.monotonic(), 0))
        if task.done():
            return task.result()
        task.cancel()
        return default


def _has_no_epoch(leader: LeaderSeen | None) -> bool:
    return leader is not None and (not leader.lives or leader.state == "between-epochs")


def _is_known(answer: object) -> bool:
    return answer is not None


def _are_decided(losses: tuple[Loss, ...] | None) -> bool:
    return losses is not None and not any(each.undecided for each in losses)


def _silent_stores(voters: tuple[str, ...], answers: Mapping[str, object]) -> list[str]:
    silent = {name: answer for name, answer in answers.items() if name in voters and isinstance(answer, Unknown)}
    return [f"{name}: {answer.reason or 'no answer'}" for name, answer in silent.items()]

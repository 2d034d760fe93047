"""Collects the status of a system, or of several, from the stores and the primary, concurrently and in time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import datetime
from operator import methodcaller
from pathlib import Path
from typing import Any, Final, TypeVar

from threefold.health.checks.check_list import checks_of
from threefold.health.checks.context import Context
from threefold.health.checks.processes import STORE_KEY
from threefold.health.facts.fact_cache import Fact, FactCache, KnownFacts, StoredFact
from threefold.health.facts.fact_table import (
    ARCHIVER,
    DAMAGE,
    FILES_AGENT,
    FIRST_MANIFESTS,
    HELD_BACK,
    LOSSES,
    OPEN_FORK,
    STORED_SETS,
    UPGRADE,
    access_of,
    upgrade_sentence,
)
from threefold.health.health_feature import HealthFeatures
from threefold.health.monitor.writable_servers import ask_hosts
from threefold.health.rules.files_condition import SetCondition, assess_files
from threefold.health.rules.judged_sets import wanted_sets, with_holds, with_restores
from threefold.health.rules.judgement import Core
from threefold.health.rules.protection import GRAVEST, Assessment, Commits, LeaderSeen, Protection
from threefold.health.status.conclusion import UNJUDGED, concluded, is_elsewhere
from threefold.health.status.recovery_outlook import outlook_by_log
from threefold.health.status.seen import answers_leader, commits_seen, leader_seen, stores_seen
from threefold.health.status.sites_seen import active_dsn, read_sites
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
    with_own_clock,
    without_idle_requests,
)
from threefold.health.status.status_memory import GRACE_S, LATE, StatusMemory, prompt_answers
from threefold.health.status.system_status import CopySeen, ProtectionStatus, Sites, StandingSeen, SystemStatus
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import BadInput, Damaged, Refused, ThreefoldError, TooFewStores, Unavailable
from threefold.kernel.machine.run_queue import run_queue_wait_s
from threefold.kernel.output.finding import Finding, Severity
from threefold.postgres.host_choice import HostState
from threefold.postgres.hosts import has_several
from threefold.protect.components import Components, open_unchecked, primary_of
from threefold.protect.files.wiring.files_rows import coverage_of
from threefold.protect.guard.guard_wiring import start_marks
from threefold.protect.leader.idle_leader import wake_for_status
from threefold.protect.leader.primary_watch import PrimaryAnswer, PrimaryLink
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.primary_judgement import too_few_stores
from threefold.protect.production.standing import ProductionRole, Standing
from threefold.protect.reports.check_results import reported
from threefold.protect.reports.erased_stores import read_contents
from threefold.protect.reports.files_beacon import BeaconSeen
from threefold.protect.reports.leader_beacon import LEADER, LeaderStatus, decode_each
from threefold.protect.reports.store_memory import recall
from threefold.recover.before.recovery_points import RecoveryPoints, read_recovery_points
from threefold.recover.estimate.current_estimate import ReportedFiles, stored_files
from threefold.recover.estimate.estimate import DEFAULT_RATES
from threefold.settings.opened_stores import named_stores
from threefold.settings.sections.system_files import load_system
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.stores.clients import shared_clients
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.store import Unknown, Unmarked

_TOTAL_TIMEOUT_S: Final = 1.8  # includes ``used_s``, the time that the start of a command has taken
_MIN_TIMEOUT_S: Final = 0.8
_SECOND_QUERY_S: Final = 3.0  # for a primary that answers the leader; longer would outdate the beacon
_STARVED_S: Final = 0.25  # of waiting for a processor
_COPY_TIMEOUT_S: Final = 1.5  # for the copy of a managed database and its source
_HOST_CHOICE_S: Final = 1.0  # added with several hosts, where finding the primary takes a further login
_JOURNAL_TIMEOUT_S: Final = 5.0  # for the journal of switches, and other reads from stores that answer
_LOG_TIMEOUT_S: Final = 10.0  # for a long log, if all stores answer
_REQUESTS_IN_A_ROW: Final = 3  # each waits in the queue of a full line
_NO_BEACONS: Final[Mapping[str, BeaconSeen]] = {}
_UNKNOWN_SITES: Final = Sites(trouble="the stores did not answer in time")

T = TypeVar("T")
U = TypeVar("U")

_AT_ONCE: Final = 20  # systems; more would use up each other's time limits


async def read_status(
    parts: Components,
    features: HealthFeatures,
    *,
    used_s: float = 0.0,
    note: Callable[[str], None] = lambda _: None,
    early: Callable[[ProtectionStatus], None] = lambda _: None,
) -> SystemStatus:
    """All that `threefold status` shows. Raises BadInput if the keys are those of another log.

    ``early`` receives the protection as soon as it is measured: a long log takes more time.
    """
    queries = _Queries(parts, features, used_s)
    status = await queries.run(note, recognises=True)
    early(status)
    points = await queries.recovery_points(extend_deadline=all(store.answers for store in status.stores))
    limit_s = parts.settings.snapshot.max_replay_s
    outlook = outlook_by_log(status, points, limit_s) if isinstance(points, RecoveryPoints) else None
    return SystemStatus(status, points, await queries.late_details(), outlook)


async def read_protection(parts: Components, features: HealthFeatures, *, used_s: float = 0.0) -> ProtectionStatus:
    """Measure the protection: `read_status` without the long reads, and the applications that lack [[files]]."""
    return await _Queries(parts, features, used_s).run()


async def read_holds(parts: Components, features: HealthFeatures) -> bool:
    """Measure whether commits return with their protection. That needs neither the checks nor the applications."""
    return (await _Queries(parts, features, 0.0).run(searches=False)).assessment.holds


async def read_again(parts: Components, features: HealthFeatures, memory: StatusMemory) -> ProtectionStatus:
    """The protection as in `read_status`, for a process that measures it every few seconds."""
    return await _Queries(parts, features, 0.0, memory).run(recognises=True)


@dataclass(frozen=True, slots=True)
class _Beacons:
    """The leader's beacons: each store's answer, the valid copies, the newest one, and the stores that vote."""

    answers: Mapping[str, object]
    copies: Mapping[str, LeaderStatus]
    leader: LeaderStatus | None
    voters: tuple[str, ...]


@dataclass(slots=True)
class _SiteQueries:
    """The running queries of the PostgreSQL at ``dsn``."""

    dsn: str
    primary: asyncio.Task[PrimaryAnswer | ThreefoldError]
    copy: asyncio.Task[CopySeen | None]
    hosts: asyncio.Task[tuple[HostState, ...]]


class _Queries:
    """The queries for one status. They share a deadline."""

    def __init__(
        self, parts: Components, features: HealthFeatures, used_s: float, memory: StatusMemory | None = None
    ) -> None:
        self._memory = memory or StatusMemory(facts=FactCache(parts.clock))
        self._facts = self._memory.facts
        self._features = features
        self._parts = parts
        self._all_stores = parts.all_stores
        self._settings = parts.settings
        self._coverage = coverage_of(parts.settings.files, parts.settings.system.accept)
        self._clock = parts.clock
        self._points_task: asyncio.Task[RecoveryPoints | ThreefoldError] | None = None
        self._started: dict[StoredFact[Any], asyncio.Task[Any]] = {}  # the reads that several steps share
        self._obstacle: ThreefoldError | None = None  # why the machine of a replaced primary cannot use the stores
        self._silent: list[str] = []  # the stores that did not answer, with the reasons
        self._deadline = parts.clock.monotonic() + max(_MIN_TIMEOUT_S, _TOTAL_TIMEOUT_S - used_s)

    async def run(
        self, note: Callable[[str], None] | None = None, *, recognises: bool = False, searches: bool = True
    ) -> ProtectionStatus:
        """Measure the protection. With ``note``, also start the reads for `recovery_points` and `late_details`.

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
        settings = self._settings
        dsn = self._memory.dsn or settings.system.dsn
        standing = await read_despite(obstacle, self._parts, dsn)
        standing = await with_only_here(standing, self._parts, dsn, self._features.losses)
        standing = or_remembered(standing, settings)
        if not standing.reasons:
            return None

        self._deadline = self._clock.monotonic() + _TOTAL_TIMEOUT_S
        commits = commits_seen(await self._query_primary(dsn), None, None, sync=settings.system.durability == "sync")
        status = ProtectionStatus(
            system=settings.system.name,
            site=settings.system.site,
            at=self._clock.now(),
            assessment=UNJUDGED,
            sites=Sites(trouble=obstacle.message),
            commits=commits,
        )
        status = concluded(status, Core(commits), (), ApplicationsSeen(), settings, self._features, recognises=False)
        return with_standing(status, standing)

    async def _measure(
        self, note: Callable[[str], None] | None, *, recognises: bool, searches: bool
    ) -> ProtectionStatus:
        """Do the work of `run` with the members. Each read starts as early as it can, and is awaited when needed."""
        settings = self._settings

        # The active site is not known yet, so the first queries go to the one that is expected.
        site = self._ask_site(self._memory.dsn or settings.system.dsn)
        beacons, was_woken = await self._read_current_leader(site)
        leader = beacons.leader
        has_quorum = len(beacons.voters) - len(self._silent) >= QUORUM
        await self._drop_outdated_answers(leader, has_quorum)

        access = access_of(self._parts)
        if has_quorum:
            self._start_reads_with_quorum(note)
        self._start(UPGRADE, DAMAGE)
        snapshots = asyncio.create_task(self._before_deadline(self._count_snapshots(), None))
        losses = asyncio.create_task(self._facts.get(LOSSES, access, leader))
        agents = asyncio.create_task(self._read_files_agents())

        # The journal is read only from stores that have just answered. A longer deadline helps slow machines.
        if has_quorum:
            self._deadline = max(self._deadline, self._clock.monotonic() + _JOURNAL_TIMEOUT_S)
        sites = await self._before_deadline(read_sites(self._parts, self._memory), _UNKNOWN_SITES)
        dsn = self._memory.dsn = active_dsn(settings, sites, leader) or settings.system.dsn
        if dsn != site.dsn:
            site.copy.cancel()
            site = self._ask_site(dsn)

        primary = await self._primary_answer(site, leader)
        primary_answers = isinstance(primary, PrimaryAnswer)
        standing = asyncio.create_task(self._read_standing(dsn, primary, leader, beacons.answers, has_quorum))
        checked = asyncio.create_task(self._check(dsn, primary, leader)) if searches else None
        applications = asyncio.create_task(self._recognise(dsn, searches and primary_answers))
        archiver = await self._before_deadline(self._query_archiver(dsn, primary), list[Finding]())

        # The path of a commit: the primary, the leader and the stores.
        seen = leader_seen(leader, primary, self._clock.now(), asked=was_woken)
        commits = commits_seen(primary, leader, seen, sync=settings.system.durability == "sync")
        upgrade = await self._answer(UPGRADE)
        core = Core(
            commits=commits,
            leader=seen,
            stores=stores_seen(beacons.voters, beacons.answers, beacons.copies, leader, seen.age_s if seen else None),
            upgrade=upgrade_sentence(upgrade),
            snapshots=await snapshots,
            snapshot_pending=leader is not None and leader.snapshot_pending,
        )
        copy = await site.copy
        erased = asyncio.create_task(self._find_erased(core, leader, beacons.answers))
        if _has_no_epoch(seen) and sites.active is not None and primary_answers:
            core = replace(core, held_back=await self._before_deadline(self._held_back(dsn), None))
        # A server that is held back has its own finding, which names the older processes.
        marks = start_marks(settings)
        core = replace(core, is_starting=not core.held_back and marks.is_starting())
        core = replace(core, failures=marks.failures(self._clock))

        findings = await checked if checked else ()
        answers: dict[object, Any] = {fact: await self._answer(fact) for fact in self._features.facts}
        known: KnownFacts = answers.get
        damage = await self._answer(DAMAGE)
        now = self._clock.now()
        files, sizes = await self._assess_files(await self._before_deadline(agents, _NO_BEACONS), commits, leader, now)
        sets = await self._answer(STORED_SETS)
        recognised = await applications

        status = ProtectionStatus(
            system=settings.system.name,
            site=settings.system.site,
            at=now,
            assessment=UNJUDGED,
            sites=sites,
            stores=core.stores,
            leader=leader,
            leader_seen=seen,
            source=copy,
            rates=self._features.rates(known) or DEFAULT_RATES,
            details=tuple(detail for each in self._features.each for detail in each.details(settings, known, now)),
            damage=damage,
            files=files,
            commits=commits,
            manager=commits.manager,
            losses=await self._before_deadline(losses, None),
            hosts=await site.hosts,
            stored_files=sizes,
            stored_sets=None if sets is None else tuple(sets),
            is_starting=core.is_starting,
        )
        findings = (*findings, *archiver)
        status = concluded(
            status, core, findings, recognised, settings, self._features, recognises=recognises, erased=await erased
        )
        return with_standing(status, await standing)

    async def recovery_points(self, *, extend_deadline: bool) -> RecoveryPoints | ThreefoldError:
        """Await the recovery points, or return the error. ``extend_deadline`` allows more time for a long log."""
        if extend_deadline:
            self._deadline = self._clock.monotonic() + _LOG_TIMEOUT_S
        if self._obstacle is not None:
            return self._obstacle
        if self._points_task is None:
            reason = "; ".join(self._silent)
            return TooFewStores(f"too few stores answer: 2 of 3 must ({reason})")
        late = Unavailable("the stores did not list them in time", hint="run `threefold list`")
        return await self._before_deadline(self._points_task, late)

    async def late_details(self) -> tuple[object, ...]:
        """Await the answers to the features' late facts."""
        error = self._obstacle or too_few_stores()
        return tuple([await self._answer(fact) or fact.after_error(error) for fact in self._features.late_facts])

    def _start(self, *facts: StoredFact[Any]) -> None:
        for fact in facts:
            self._started[fact] = asyncio.create_task(self._facts.get(fact, access_of(self._parts)))

    def _start_reads_with_quorum(self, note: Callable[[str], None] | None) -> None:
        """Start the reads that would only use up time if two stores are silent. With ``note``, also the long ones."""
        if note is not None:
            self._points_task = asyncio.create_task(self._read_points(note))
            self._start(*self._features.late_facts)
        self._start(STORED_SETS, *self._features.facts)

    async def _answer(self, fact: StoredFact[T]) -> T | None:
        """Await the answer to a fact. It is None at the deadline, and if its read was not started."""
        return await self._before_deadline(self._started[fact], None) if fact in self._started else None

    async def _read_for_check(self, fact: StoredFact[T]) -> T | None:
        """Give a check the answer that the status reads anyway, or else a new one."""
        if fact in self._started:
            answer: T = await asyncio.shield(self._started[fact])
            return answer
        if fact in self._features.facts:  # two stores are silent
            return None
        return await fact.read(access_of(self._parts))

    def _ask_site(self, dsn: str) -> _SiteQueries:
        return _SiteQueries(
            dsn,
            primary=asyncio.create_task(self._query_primary(dsn)),
            copy=asyncio.create_task(self._features.read_copy(self._settings, dsn, _COPY_TIMEOUT_S)),
            hosts=asyncio.create_task(self._query_hosts(dsn)),
        )

    async def _count_snapshots(self) -> int | None:
        """Return 1 if there is a snapshot, 0 if there is none, and None if that is unknown."""
        first = await self._facts.get(FIRST_MANIFESTS, access_of(self._parts))
        if self._memory.probe is not None:
            self._memory.probe.manifests = first or {}
        return None if first is None else min(len(first), 1)

    async def _read_points(self, note: Callable[[str], None]) -> RecoveryPoints | ThreefoldError:
        try:
            return await read_recovery_points(self._parts.stores, self._parts.keyring, self._clock, note)
        except (Damaged, Unavailable) as error:  # the rest of the status is still valid
            return error

    async def _read_current_leader(self, site: _SiteQueries) -> tuple[_Beacons, bool]:
        """Read the beacons, repeating that and the primary's query if needed. Also says whether it woke the leader."""
        queued_s = run_queue_wait_s()
        found = await self._read_leader()
        if len(found.voters) - len(self._silent) < QUORUM and run_queue_wait_s() - queued_s > _STARVED_S:
            # On an overloaded machine, this process was too slow. It must not blame the primary or a healthy store.
            is_late = isinstance(await site.primary, Unavailable)
            self._deadline = self._clock.monotonic() + _TOTAL_TIMEOUT_S + _MIN_TIMEOUT_S
            if is_late:
                site.primary = asyncio.create_task(self._query_primary(site.dsn))
            found = await self._read_leader()

        was_woken = found.leader is not None and await self._wake(found.copies)
        if was_woken:
            await site.primary  # its time determines the beacon's age, so it must not precede the wait
            site.primary = asyncio.create_task(self._query_primary(site.dsn))
            found = await self._read_leader()
        return await self._with_late_refusals(found), was_woken

    async def _with_late_refusals(self, found: _Beacons) -> _Beacons:
        """Wait for a late store whose key or settings have changed. A storage server delays its refusal of a key."""
        if found.leader is None or self._memory.is_permanent:
            return found
        named = {name for each in reported(found.leader.checks) for name in (each.id, *each.names)}
        changed = [name for name in found.voters if named & {f"store {name}", f"{STORE_KEY}/{name}"}]
        late = {name: self._all_stores[name] for name in changed if found.answers[name] == LATE}
        if not late:
            return found
        began = self._clock.monotonic()
        answers = await prompt_answers(late, methodcaller("read", LEADER), self._clock, began + _JOURNAL_TIMEOUT_S)
        self._deadline += self._clock.monotonic() - began
        return replace(found, answers={**found.answers, **answers})

    async def _read_leader(self) -> _Beacons:
        """Read the leader's beacon from each store, and choose the stores for the other reads."""
        reading_membership = asyncio.create_task(self._facts.get(_MEMBERSHIP, self))
        read = methodcaller("read", LEADER)
        deadline = self._deadline - GRACE_S
        answers = await prompt_answers(self._all_stores, read, self._clock, deadline, self._memory.silent)
        membership = await reading_membership or INITIAL_MEMBERSHIP

        copies = decode_each(answers, self._parts.keyring, len(self._all_stores))
        leader = max(copies.values(), key=lambda each: (each.epoch, each.beat), default=None)
        voters = named_stores(self._settings).voters(membership)
        self._parts = self._with_answering_stores(voters, answers, membership)
        self._silent = _silent_stores(voters, answers)
        return _Beacons(answers, copies, leader, voters)

    async def _wake(self, beacons: Mapping[str, LeaderStatus]) -> bool:
        began = self._clock.monotonic()
        asked = await wake_for_status(self._parts, beacons.values())
        self._deadline += self._clock.monotonic() - began + (_MIN_TIMEOUT_S if asked else 0)
        return asked

    async def _drop_outdated_answers(self, leader: LeaderStatus | None, has_quorum: bool) -> None:
        probe = self._memory.probe
        looked = None
        if probe is not None and has_quorum:
            looked = await self._before_deadline(probe.look(self._parts.stores), object())
        led = (leader.epoch, leader.state, leader.snapshot_pending, leader.voters) if leader else ()
        found = [each.id for each in reported(leader.checks)] if leader else []
        self._facts.expect((led, looked, *found))

    async def read_membership(self) -> Membership | None:
        """Read the newest membership from the stores that are not silent. Returns None if it is unknown."""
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
        access = access_of(self._parts)
        seen = await asyncio.gather(*(self._facts.get(FILES_AGENT.about(name), access, name) for name in names))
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
        address, _ = self._primary(dsn)  # the primary has answered, so this cannot fail
        return await read_applications(self._coverage, address.dsn, self._facts, self._clock)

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
            fork = self._facts.get(OPEN_FORK, access_of(self._parts))
            return with_open_fork(seen, await self._before_deadline(fork, too_few_stores()), self._settings)
        return or_remembered(await with_only_here(seen, self._parts, dsn, self._features.losses), self._settings)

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

    async def _held_back(self, dsn: str) -> Finding | None:
        """A DRaaS server that waits for older processes has no epoch, and so no beacon that could say it."""
        error = await self._facts.get(HELD_BACK, self._parts, primary_of(self._settings, dsn))
        return error.as_finding("leader", Severity.CRITICAL) if error else None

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

    async def _primary_answer(self, site: _SiteQueries, leader: LeaderStatus | None) -> PrimaryAnswer | ThreefoldError:
        """Await the primary's answer. If it answers only the leader, ask again: this machine may be busy."""
        answer = await site.primary
        if not isinstance(answer, Unavailable) or not answers_leader(leader, self._clock.now()):
            return answer
        self._deadline += _SECOND_QUERY_S
        return await self._query_primary(site.dsn, _SECOND_QUERY_S)

    async def _query_primary(self, dsn: str, timeout_s: float = 0.0) -> PrimaryAnswer | ThreefoldError:
        try:
            primary, several = self._primary(dsn)
            left_s = max(self._deadline - self._clock.monotonic(), _MIN_TIMEOUT_S)  # slow stores may have used it up
            within = (timeout_s or left_s) + (_HOST_CHOICE_S if several else 0.0)
            if self._memory.links is not None and not several:  # of several hosts, the primary is chosen each time
                return await self._memory.links.ask(primary, self._clock, within)
            with closing(PrimaryLink(primary, self._clock, "threefold status")) as link:
                return await link.ask(within)
        except ThreefoldError as error:
            return error

    async def _check(
        self, dsn: str, primary: PrimaryAnswer | ThreefoldError, leader: LeaderStatus | None
    ) -> tuple[Finding, ...]:
        def address() -> PrimaryAddress:
            if isinstance(primary, Unavailable):  # further logins would only take time
                raise primary
            return self._primary(dsn)[0]

        context = Context(
            parts=self._parts,
            primary=address,
            read_fact=self._read_for_check,
            timeout_s=_COPY_TIMEOUT_S,
            leader_is_elsewhere=is_elsewhere(leader),
        )
        left_s = max(self._deadline - self._clock.monotonic(), 0.05)
        checks = checks_of(context, self._features)
        if self._memory.is_permanent:
            checks = without_idle_requests(checks)
        checks = with_own_clock(checks, leader, self._clock.now())
        return await read_findings(checks, leader, self._facts, left_s)

    async def _query_archiver(self, dsn: str, primary: PrimaryAnswer | ThreefoldError) -> list[Finding]:
        if isinstance(primary, ThreefoldError) or primary.archiver == "off":
            return []
        address, _ = self._primary(dsn)
        if primary.archiver == "failed":  # a kept answer would be outdated
            return (await ARCHIVER.read(address.dsn, _COPY_TIMEOUT_S)).findings
        return (await self._facts.get(ARCHIVER, address.dsn, _COPY_TIMEOUT_S)).findings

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


_MEMBERSHIP: Final = Fact(name="membership", read=_Queries.read_membership)


def _has_no_epoch(leader: LeaderSeen | None) -> bool:
    return leader is not None and (not leader.lives or leader.state == "between-epochs")


def _silent_stores(voters: tuple[str, ...], answers: Mapping[str, object]) -> list[str]:
    silent = {name: answer for name, answer in answers.items() if name in voters and isinstance(answer, Unknown)}
    return [answer.reason or f"{name}: no answer" for name, answer in silent.items()]


async def read_systems(
    files: Mapping[str, Path], opener: Opener | None, features: HealthFeatures
) -> list[ProtectionStatus]:
    """The protection of each system, the worst first. After any error, that of the system is unknown."""
    places = asyncio.Semaphore(_AT_ONCE)

    async def read(name: str, file: Path) -> ProtectionStatus:
        try:
            async with places, open_unchecked(load_system(name, file), opener) as parts:
                return await read_protection(parts, features)
        except ThreefoldError as error:
            return unknown_status(name, error)
        except Exception as error:  # noqa: BLE001 - one system must not hide the others
            return unknown_status(name, ThreefoldError(f"{type(error).__name__}: {error}"))

    with shared_clients():
        systems = await asyncio.gather(*(read(name, file) for name, file in files.items()))
    return sorted(systems, key=lambda each: GRAVEST.index(each.assessment.protection))


def unknown_status(name: str, error: ThreefoldError) -> ProtectionStatus:
    """The status of a system that cannot be measured."""
    unknown = Assessment(Protection.UNKNOWN, False, (error.as_finding("status", Severity.UNKNOWN),))
    return ProtectionStatus(
        system=name, site="", at=SystemClock().now(), assessment=unknown, sites=Sites(trouble=error.message)
    )

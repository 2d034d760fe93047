"""Queries the stores, the primary and the journal for `threefold status`: concurrently, and with a deadline."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from threefold.assembly.bootstrap.components import Components, named_stores, open_stores, primary_of, warm_site
from threefold.assembly.bootstrap.keys import load_keyring
from threefold.assembly.settings.sections import Settings
from threefold.cli.list.run import recovery_points
from threefold.cli.shared.common import ask_opener
from threefold.cli.shared.output import Output
from threefold.cli.status import sites as status_sites
from threefold.cli.status.sites import Sites
from threefold.engine.failover.switching.steps import Switches
from threefold.engine.health.beacon import LEADER, LeaderStatus, decode_each
from threefold.engine.health.protection import Assessment, Commits, LeaderSeen, Protection, Reason, StoreSeen, assess
from threefold.engine.protect.primary_watch import PrimaryAnswer, PrimaryLink
from threefold.engine.snapshot.damaged_pages import KnownDamage, read_damage
from threefold.engine.undo.alerts.beacon import read_state
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.wrapped_keys import Opener
from threefold.operations.cost.traffic_recorder import TrafficRecorder
from threefold.operations.monitoring.faults import Finding
from threefold.operations.monitoring.site_faults import of_archiver, of_standbys
from threefold.operations.monitoring.stored_facts import Drills, StoreAccess, read_drills
from threefold.operations.status import system_status as status_damage
from threefold.operations.status.seen import commits_seen, leader_seen, stores_seen
from threefold.operations.status.watcher import WatchSeen
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.quorum.recovery_reader import Extent
from threefold.storage.quorum.upgrade_notice import find_notice
from threefold.storage.stores.store import Page, Unknown
from threefold.storage.vault.chunk_store import Catalogue
from threefold.storage.vault.manifest import PREFIX as SNAPSHOTS

if TYPE_CHECKING:
    from threefold.engine.source.assessment import CopyCondition

_TOTAL_TIMEOUT_S: Final = 1.8  # for the whole process: the processor time that its start has taken is subtracted
_MIN_TIMEOUT_S: Final = 0.8
_COPY_TIMEOUT_S: Final = 1.5  # for the copy of a managed database and its source
_GRACE_S: Final = 0.3  # for the other stores, once two have answered
_JOURNAL_TIMEOUT_S: Final = 5.0  # for the journal of switches, if two stores answer
_LOG_TIMEOUT_S: Final = 10.0  # for a long log, if all stores answer

T = TypeVar("T")
U = TypeVar("U")


@dataclass(frozen=True, slots=True)
class Observed:
    """The results of all queries. ``snapshots``: a lower bound of their number; None: unknown."""

    leader: LeaderStatus | None
    leader_seen: LeaderSeen | None
    commits: Commits
    stores: tuple[StoreSeen, ...]
    sites: Sites
    snapshots: int | None
    upgrade: str = ""  # see `assess`
    source: CopyCondition | None = None
    held_back: Reason | None = None  # why no DRaaS server can lead
    drills: Drills | None = None
    damage: KnownDamage | None = None
    faults: tuple[Finding, ...] = ()  # of the standbys and the archiver

    def assessment(self) -> Assessment:
        pending = self.leader is not None and self.leader.snapshot_pending
        of_server = assess(
            self.commits,
            self.leader_seen,
            self.stores,
            snapshots=self.snapshots,
            snapshot_pending=pending,
            upgrade=self.upgrade,
        )
        if self.held_back is not None:
            of_server = Assessment(Protection.UNPROTECTED, False, (self.held_back, *of_server.reasons))
        of_server = status_damage.added_to(of_server, self.damage, SystemClock().now())
        if self.faults:  # commits still wait for the stores
            reasons = (Reason(Protection.DEGRADED, each.text, each.hint) for each in self.faults)
            state = Protection.DEGRADED if of_server.protection is Protection.PROTECTED else of_server.protection
            of_server = Assessment(state, of_server.protected, (*of_server.reasons, *reasons))
        return self.source.added_to(of_server) if self.source else of_server


@asynccontextmanager
async def observing(
    settings: Settings, opener: Opener | None, *, ask: bool, one_of_many: bool = False
) -> AsyncIterator[StatusQueries]:
    """``ask``: prompt for the passphrase or the shares if necessary. Raises what `load_keyring` raises.

    ``one_of_many``: the time limit begins now, and not at the start of the process.
    """
    async with open_stores(settings) as (all_stores, health, clock):
        named = named_stores(settings)
        without_joining = {name: store for name, store in all_stores.items() if name != named.joining}
        keyring = await load_keyring(
            settings, without_joining, clock, opener=opener, ask=ask_opener if ask else lambda: None
        )
        recorder = TrafficRecorder("status", all_stores, health, keyring, clock)
        yield StatusQueries(
            Components(settings, clock, all_stores, health, keyring, recorder, INITIAL_MEMBERSHIP, all_stores),
            used_s=0.0 if one_of_many else time.process_time(),
        )


class StatusQueries:
    """The queries of one `threefold status`. They share a deadline."""

    def __init__(self, parts: Components, *, used_s: float) -> None:
        self._parts = parts
        self._all_stores = parts.all_stores
        self._settings = parts.settings
        self._clock = parts.clock
        self._points_task: asyncio.Task[tuple[Extent | None, Catalogue]] | None = None
        self._watcher_task: asyncio.Task[WatchSeen] | None = None
        self._silent: list[str] = []  # the stores that did not answer, with the reasons
        self._deadline = parts.clock.monotonic() + max(_MIN_TIMEOUT_S, _TOTAL_TIMEOUT_S - used_s)

    async def run(self, output: Output | None = None) -> Observed:
        """Run the queries. Raises BadInput if the keys are those of another log.

        With ``output``, this also starts to read what `recovery_points` and `watcher` return.
        """
        configured_dsn = self._settings.system.dsn
        queries = {configured_dsn: asyncio.create_task(self._query_primary(configured_dsn))}
        source = asyncio.create_task(self._query_source(configured_dsn))
        membership = asyncio.create_task(self._read_membership())
        answers = await self._read_beacons()
        beacons = decode_each(answers, self._parts.keyring, len(self._all_stores))
        leader = max(beacons.values(), key=lambda each: (each.epoch, each.beat), default=None)
        voters = named_stores(self._settings).voters(await membership)
        self._parts = self._with_answering_stores(voters, answers, membership.result())
        unanswered = {
            name: answer for name, answer in answers.items() if name in voters and isinstance(answer, Unknown)
        }
        self._silent = [f"{name}: {answer.reason or 'no answer'}" for name, answer in unanswered.items()]
        if output is not None and len(voters) - len(self._silent) >= QUORUM:
            self._points_task = asyncio.create_task(recovery_points(self._parts, output))
            self._watcher_task = asyncio.create_task(self._read_watcher())
        snapshots = asyncio.create_task(self._before_deadline(self._count_snapshots(), None))
        upgrade = asyncio.create_task(self._read_upgrade())
        drills = asyncio.create_task(self._read_drills()) if len(voters) - len(self._silent) >= QUORUM else None
        damage = asyncio.create_task(read_damage(self._parts.stores, self._parts.keyring))
        unknown_sites = Sites(None, Switches(), {}, {}, "too few stores answer")
        # The journal is read only from stores that have just answered. A longer deadline helps slow machines.
        if len(voters) - len(self._silent) >= QUORUM:
            self._deadline = max(self._deadline, self._clock.monotonic() + _JOURNAL_TIMEOUT_S)
        sites = await self._before_deadline(status_sites.sites_of(self._parts), unknown_sites)
        dsn = self._active_dsn(sites, leader) or configured_dsn
        if dsn not in queries:
            queries[dsn] = asyncio.create_task(self._query_primary(dsn))
            source.cancel()
            source = asyncio.create_task(self._query_source(dsn))
        primary = await queries[dsn]
        archiver = await self._before_deadline(self._query_archiver(dsn, primary), list[Finding]())
        seen = leader_seen(leader, primary, self._clock.now())
        leads = seen is not None and seen.lives and seen.state != "between-epochs"
        could_lead = (
            leader is not None and not leads and sites.active is not None and isinstance(primary, PrimaryAnswer)
        )
        return Observed(
            leader,
            seen,
            commits_seen(primary, leader, seen, sync=self._settings.system.durability == "sync"),
            stores_seen(voters, answers, beacons, leader, seen.age_s if seen else None),
            sites,
            await snapshots,
            await self._before_deadline(upgrade, ""),
            source=await source,
            held_back=await self._before_deadline(self._held_back(dsn), None) if could_lead else None,
            drills=await self._before_deadline(drills, None) if drills else None,
            damage=await self._before_deadline(damage, None),
            faults=tuple(each for each in (*self._of_standbys(sites), *archiver) if each.present),
        )

    async def recovery_points(self, *, extend_deadline: bool) -> tuple[Extent | None, Catalogue]:
        """``extend_deadline``: allow more time for a long log, as all stores answer. Raises Damaged, Unavailable."""
        if extend_deadline:
            self._deadline = self._clock.monotonic() + _LOG_TIMEOUT_S
        points = await self._before_deadline(self._points_task, None) if self._points_task is not None else None
        if self._points_task is None:
            reason = "; ".join(self._silent)
            raise Unavailable(f"too few stores answer: 2 of 3 must ({reason})", hint="run `threefold store status`")
        if points is None:
            raise Unavailable("the stores did not list them in time", hint="run `threefold list`")
        return points

    async def watcher(self) -> WatchSeen:
        """The beacon of `threefold records watch`."""
        unknown = Unavailable("too few stores answer")
        return unknown if self._watcher_task is None else await self._before_deadline(self._watcher_task, unknown)

    async def _read_watcher(self) -> WatchSeen:
        try:
            return await read_state(self._parts.stores, self._parts.keyring)
        except ThreefoldError as error:
            return error

    async def _read_beacons(self) -> dict[str, object]:
        """Each store's copy of the leader's beacon, or the reason why it is missing.

        After two answers, the other stores have only the grace period left.
        """
        tasks = {name: asyncio.create_task(store.read(LEADER)) for name, store in self._all_stores.items()}
        pending, deadline = set(tasks.values()), self._deadline - _GRACE_S
        while pending and (left := deadline - self._clock.monotonic()) > 0:
            _, pending = await asyncio.wait(pending, timeout=left, return_when=asyncio.FIRST_COMPLETED)
            answered = sum(task.done() and not isinstance(task.result(), Unknown) for task in tasks.values())
            if answered >= QUORUM:
                deadline = min(deadline, self._clock.monotonic() + _GRACE_S)
        for task in pending:
            task.cancel()
        late = Unknown("")
        return {name: late if task in pending else task.result() for name, task in tasks.items()}

    async def _read_membership(self) -> Membership:
        query = newest_announcement(tuple(self._all_stores), self._parts.keyring)
        timeout = max(self._deadline - self._clock.monotonic() - _GRACE_S, _GRACE_S)
        try:
            return await Driver(self._all_stores, self._clock).run(query, timeout_s=timeout)
        except Unavailable:
            return INITIAL_MEMBERSHIP

    def _with_answering_stores(
        self, voters: tuple[str, ...], answers: Mapping[str, object], membership: Membership
    ) -> Components:
        """The components for the next queries, without the silent stores, unless fewer than two would remain."""
        answered = [name for name in voters if not isinstance(answers[name], Unknown)]
        stores = {name: self._all_stores[name] for name in (answered if len(answered) >= QUORUM else voters)}
        return replace(self._parts, stores=stores, membership=membership)

    async def _read_upgrade(self) -> str:
        notice, _ = await find_notice(self._parts.stores, self._parts.keyring)
        return notice.sentence if notice.in_progress else ""

    async def _read_drills(self) -> Drills | None:
        parts = self._parts
        try:
            return await read_drills(StoreAccess(parts.stores, parts.keyring, parts.health, parts.clock))
        except ThreefoldError:
            return None

    async def _held_back(self, dsn: str) -> Reason | None:
        """A DRaaS server that waits for older processes has no epoch, and so no beacon that could say it."""
        from threefold.engine.check.log_check import held_back  # noqa: PLC0415 - only without a leader

        parts, primary = self._parts, primary_of(self._settings, dsn)
        gate = partial(parts.registry.gate, takes_over=True)
        error = await held_back(parts.stores, parts.keyring, parts.clock, primary, parts.membership, gate)
        return Reason(Protection.UNPROTECTED, error.message, error.hint) if error else None

    async def _count_snapshots(self) -> int | None:
        pages = await asyncio.gather(*(store.list(SNAPSHOTS, limit=1) for store in self._parts.stores.values()))
        listed = [len(page.objects) for page in pages if isinstance(page, Page)]
        return max(listed) if any(listed) or len(listed) >= QUORUM else None

    async def _query_primary(self, dsn: str) -> PrimaryAnswer | ThreefoldError:
        try:
            link = PrimaryLink(primary_of(self._settings, dsn), self._clock, "threefold status")
            try:
                return await link.ask(self._deadline - self._clock.monotonic())
            finally:
                link.close()
        except ThreefoldError as error:
            return error

    def _of_standbys(self, sites: Sites) -> Iterator[Finding]:
        if sites.active is not None:
            warm = warm_site(self._settings)
            yield from of_standbys(sites.agents, self._clock.now(), active=sites.active.site, warm=warm)

    async def _query_archiver(self, dsn: str, primary: PrimaryAnswer | ThreefoldError) -> list[Finding]:
        if isinstance(primary, ThreefoldError):
            return []
        return await of_archiver(primary_of(self._settings, dsn).dsn, _COPY_TIMEOUT_S)

    async def _query_source(self, dsn: str) -> CopyCondition | None:
        if self._settings.source is None:
            return None
        from threefold.assembly.bootstrap.source import copy_condition  # noqa: PLC0415 - only with [source]

        return await copy_condition(self._settings, dsn, _COPY_TIMEOUT_S)

    def _active_dsn(self, sites: Sites, leader: LeaderStatus | None) -> str | None:
        """The DSN of the site that the last switch made active.

        If the journal is unreadable, that of the leader's site. None if neither is known.
        """
        last_switch = next((each for each in reversed(sites.switches.all) if each.took_over), None)
        if last_switch is not None and last_switch.dsn:
            return last_switch.dsn
        site = last_switch.target if last_switch else leader.site if leader and sites.active is None else ""
        return next((each.dsn for each in self._settings.sites() if each.name == site), None) if site else None

    async def _before_deadline(self, work: Coroutine[Any, Any, T] | asyncio.Task[T], default: U) -> T | U:
        """The result of ``work``, or ``default`` at the deadline. The task is then cancelled, and not awaited."""
        task = work if isinstance(work, asyncio.Task) else asyncio.create_task(work)
        await asyncio.wait({task}, timeout=max(self._deadline - self._clock.monotonic(), 0.05))
        if task.done():
            return task.result()
        task.cancel()
        return default

"""Leads one epoch: receives the primary's WAL and runs the background tasks of the leader.

The background tasks send status replies to the primary, write the beacon, check that the stores still have their data,
trim entries that segments cover, and fill stores that were away. None of them can delay the stream, and none of them
decides what is acknowledged.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from dataclasses import replace

import psutil

from threefold.engine.health import beacon
from threefold.engine.health.active_site import ActiveSite
from threefold.engine.health.beacon import LeaderStatus, StoreLine
from threefold.engine.health.store_writes import StoreWrites
from threefold.engine.protect.candidacy import Leadership
from threefold.engine.protect.deployment import Deployment
from threefold.engine.protect.fill import fill_voter
from threefold.engine.protect.log_init import Log, admit
from threefold.engine.protect.part_snapshot import PartSnapshot
from threefold.engine.protect.primary_watch import PrimaryWatch
from threefold.engine.protect.spool_manager import SpoolManager
from threefold.engine.protect.store_replacement import JoiningStore
from threefold.engine.protect.stream import STATUS_PERIOD_S, Stream
from threefold.kernel.errors import BadInput, Damaged, Fenced, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.deferred_entries import first_deferred_key
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.leader_change import Resumed
from threefold.storage.quorum.log_writer import LogWriter
from threefold.storage.quorum.membership import Membership
from threefold.storage.quorum.parts import part_of, timeline_of
from threefold.storage.quorum.send_queue import SendQueue
from threefold.storage.quorum.store_status import Format, read_store_statuses
from threefold.storage.quorum.trim import trim
from threefold.storage.quorum.validation import entry_filter
from threefold.storage.stores.health import StoreOperation
from threefold.storage.stores.probe import probe
from threefold.storage.stores.store import ABSENT

_FILL_PERIOD_S = 2.0
_MIN_BEACON_INTERVAL_S = 1.0  # Google Cloud Storage accepts one overwrite of an object a second
_MEMORY_PERIOD_S = 5.0
# A change that waits longer than this for two stores is logged and shown by `threefold status`.
_WAITING_S = 2.0
# The longest epoch. Segments can be pruned only before the first byte of the newest epoch (upkeep/reachability.py).
_MAX_EPOCH_S = 24 * 3600.0
_SPOOL_POLL_S = 0.5
_SWEEP_EVERY = 300  # every so many rounds each store is compared in full, even if nothing is known to be missing


class NewEpochError(Exception):
    """End this epoch cleanly and begin the next one: for a new timeline, or to let a store vote again."""


class MembershipChangeError(NewEpochError):
    """End this epoch cleanly and begin the next one under another membership."""

    def __init__(self, after: Membership) -> None:
        super().__init__()
        self.after = after


class Leader:
    """The leader of one epoch."""

    def __init__(
        self,
        deps: Deployment,
        log: Log,
        leadership: Leadership,
        active: ActiveSite,
        spooling: SpoolManager | None = None,
    ) -> None:
        self._deps = deps
        self._spooling = spooling
        self._active = active
        self._log = log
        # The appender holds the recent bytes now: drop the second reference to them.
        self._leadership = replace(leadership, resumed=Resumed(leadership.resumed.begin, ()))
        self._driver = Driver(deps.stores, deps.clock)
        scope = leadership.scope
        self.appender = Appender(scope, leadership.first, leadership.resumed.recent, leadership.resumed.begin)
        self.writer = LogWriter(self._driver, self.appender, scope.codec, deps.clock, self._settled)
        if spooling is not None:
            spooling.adopt(self.appender, fits=leadership.spool_fits)
        self.stream = Stream(self.writer, deps.clock, deps.durability, spooling, deps.feed.commit_wait)
        self.reason = ""
        self.snapshot: PartSnapshot | None = None  # of the newest part of the log
        self._beat = 0
        self._segment = self.appender.settled // self.wal_segment_bytes  # the WAL segment that is being written
        self._segment_ended = asyncio.Event()  # a WAL segment was completed since the last beacon
        self._filled_missing = dict.fromkeys(scope.stores, 0)
        self._filled_bytes = dict.fromkeys(scope.stores, 0)
        self._filling = ""
        self._trimmed: tuple[int, int] | None = None
        self._away: set[str] = set()  # stores that did not answer for a while: may also lack objects of other writers
        self._lost: dict[str, str] = {}
        self._refused: set[str] = set()  # stores that this epoch does not try to admit again
        self._process = psutil.Process(os.getpid())
        self._joining = self._joining_store(leadership)
        # The store that has joined, until it has the entries that were deferred.
        self._joined = {deps.named.joining} if deps.named else set()
        self._writes = StoreWrites(deps.clock.monotonic())
        self._watch = self._primary_watch()

    def _primary_watch(self) -> PrimaryWatch | None:
        primary, deps = self._active.primary, self._deps
        if primary is None:
            return None
        sync = deps.durability.max_lag is None
        return PrimaryWatch(primary, deps, sync=sync, system_identifier=self.system_identifier, line=self.line)

    def _joining_store(self, leadership: Leadership) -> JoiningStore | None:
        """The store that joins to replace another one, if the settings ask for a replacement."""
        deps = self._deps
        after = deps.named.following(deps.membership) if deps.named else None
        if after is None:
            return None
        joint, scope = deps.membership if deps.membership.is_joint else after, leadership.scope
        return JoiningStore(
            name=joint.joining,
            target=deps.all_stores[joint.joining],
            staying=[deps.all_stores[name] for name in joint.stores],
            leaving=deps.all_stores.get(joint.leaving),
            membership=joint,
            log=self._log.format,
            keyring=deps.keyring,
            codec=scope.codec.fork(),
            clock=deps.clock,
            report=deps.report,
            first_deferred=first_deferred_key(leadership.first.header, leadership.resumed.recent, scope.segment_bytes),
        )

    def _settled(self, lsn: Lsn) -> None:
        self.stream.settled(lsn)
        segment = lsn // self.wal_segment_bytes
        if segment != self._segment:
            self._segment = segment
            self._segment_ended.set()

    @property
    def system_identifier(self) -> int:
        return self._leadership.system_identifier

    @property
    def wal_segment_bytes(self) -> int:
        return self._log.format.wal_segment_bytes

    @property
    def timeline(self) -> int:
        """The PostgreSQL timeline that this epoch writes."""
        return timeline_of(self.line)

    @property
    def leadership(self) -> Leadership:
        return self._leadership

    @property
    def line(self) -> int:
        """The timeline together with the part of the log (quorum/parts.py)."""
        return self._leadership.first.header.timeline

    async def run_background_tasks(self) -> None:
        """Run all background tasks until one of them raises. Raises Fenced, NewEpochError."""
        async with asyncio.TaskGroup() as group:
            for task in (self._watch_fence(), self._replies(), self._beacons(), self._memory(), self._trims()):
                group.create_task(task)
            group.create_task(self._fills())
            if self._watch is not None:
                group.create_task(self._watch.run())
            if self._spooling is not None:
                group.create_task(self._spools(self._spooling))
                group.create_task(self._spooling.feed(self.writer, self.stream.moving))
                group.create_task(self._spooling.declare())
            self.writer.pump()

    async def look_for_newer(self) -> bool:
        """Whether two stores hold our own beacon. Raises Fenced if a beacon has a higher epoch."""
        try:
            beacons = await beacon.read_leaders(self._deps.stores, self._deps.keyring)
        except BadInput as other:
            raise Fenced(f"another DRaaS server leads: {other.message}", hint=other.hint) from None
        newer = max(beacons, key=lambda each: each.epoch, default=None)
        if newer is not None and newer.epoch > self._leadership.epoch:
            raise Fenced(
                f"epoch {newer.epoch} has begun on {newer.host}: this DRaaS server's epoch "
                f"{self._leadership.epoch} is over",
                hint="this server has stopped and acknowledges nothing more; the other one leads now",
            )
        return sum(each.epoch == self._leadership.epoch for each in beacons) >= QUORUM

    async def settle_all(self) -> None:
        """Wait until everything received is settled. Raises Fenced if another server has ended the epoch.

        Returns immediately when the epoch is blocked: the next epoch settles the rest.
        """
        while self.appender.settled != self.appender.received and not self.appender.blocked:
            if self.writer.fenced.is_set():
                raise self.ended_by_another()
            await self._deps.clock.sleep(0.02)

    def ended_by_another(self) -> Fenced:
        return Fenced(
            f"epoch {self._leadership.epoch} was ended by another DRaaS server: {self.appender.fenced}",
            hint="this server has stopped and acknowledges nothing more; the other one leads now",
        )

    # --- background tasks ---

    async def _watch_fence(self) -> None:
        await self.writer.fenced.wait()
        if self.appender.blocked:
            self._deps.report("beginning the next epoch", level="warning", reason=self.appender.blocked)
            raise NewEpochError
        raise self.ended_by_another()

    async def _spools(self, spooling: SpoolManager) -> None:
        """Begin to spool when too few stores answer."""
        while True:
            await self._deps.clock.sleep(_SPOOL_POLL_S)
            if not spooling.active and self.stream.stalled:
                epoch = self._leadership.epoch
                await spooling.begin(self._log.format.log, epoch, self.line, self.appender)
                self.stream.send_status()

    async def _replies(self) -> None:
        """Send status: PostgreSQL drops a standby that is silent for wal_sender_timeout, and async limits its lag."""
        lag = self._deps.durability.max_lag
        period = STATUS_PERIOD_S if lag is None else min(STATUS_PERIOD_S, max(lag / 2, 0.05))
        while True:
            await self._deps.clock.sleep(period)
            self.stream.send_status()

    async def _beacons(self) -> None:
        await self.stream.wait_connected()  # otherwise the first beacon would report that the primary is not connected
        if self.snapshot is not None:
            await self.snapshot.wait_until_checked()
        waiting, due = False, self._deps.clock.monotonic()
        while True:
            began = self._deps.clock.monotonic()
            await self.look_for_newer()
            self._segment_ended.clear()
            status = self.status()
            if (status.state == "waiting-for-stores") != waiting:
                waiting = not waiting
                if waiting:
                    self._deps.report("commits wait: too few stores answer", level="error", reason=status.reason)
                elif status.state != "spooling":
                    self._deps.report("two stores answer again: commits go on")
            answers = await beacon.write_leader(self._deps.stores, status, self._deps.keyring, self._deps.clock)
            self._writes.record(self._deps.stores, answers, self._deps.clock.monotonic())
            # A store that hangs delays a round by a second. Subtract that: waiting servers measure beacon intervals.
            # Make up for a late start too, or all systems of a process would write together after it was busy.
            due = max(min(due, began) + beacon.PERIOD_S, began + _MIN_BEACON_INTERVAL_S)
            await self._until_due(max(due - self._deps.clock.monotonic(), 0.1))

    async def _until_due(self, seconds: float) -> None:
        """Sleep until the next beacon is due, or until a WAL segment is settled.

        A base backup ends with a segment switch, and `threefold snapshot` waits for the beacon that covers it.
        """
        min_wait = min(seconds, _MIN_BEACON_INTERVAL_S)
        await self._deps.clock.sleep(min_wait)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds - min_wait):
                await self._segment_ended.wait()

    async def _memory(self) -> None:
        """Remove a store that lost its data from the voters: what it accepts proves nothing (store_status.py)."""
        while True:
            for name in list(self.appender.queues):
                answer = await self._deps.stores[name].read(object_keys.FORMAT)
                why = ""
                if answer is ABSENT:
                    why = "the store answers without the log's format object: it was emptied"
                elif isinstance(answer, bytes):
                    try:
                        incarnation = Format.decode(answer).incarnation
                    except Damaged as damage:
                        why = damage.message
                    else:
                        known = self._log.incarnations[name]
                        why = "" if incarnation == known else "the store was emptied and filled again"
                if why:
                    self.appender.drop(name)
                    self._lost[name] = why
                    self._deps.report("store lost", level="error", store=name, reason=why)
            await self._deps.clock.sleep(_MEMORY_PERIOD_S)

    async def _trims(self) -> None:
        began = self._deps.clock.monotonic()
        while True:
            await self._deps.clock.sleep(1.0)
            if self._deps.clock.monotonic() - began > _MAX_EPOCH_S:
                raise NewEpochError
            covered = self.appender.covered
            if covered is None or covered == self._trimmed:
                continue
            spans = self._leadership.spans
            if self._trimmed is not None:
                # Everything below was trimmed earlier; only the newest three spans can still hold covered entries.
                spans = spans[-3:]
            self._trimmed = covered
            await self._driver.run(trim(self._leadership.scope, spans, self._leadership.epoch, covered))

    async def _fills(self) -> None:
        """Fill stores that were away. Let a new or emptied store vote from the next epoch on."""
        rounds = 0
        while True:
            await self._deps.clock.sleep(_FILL_PERIOD_S)
            rounds += 1
            for name in self._deps.stores:
                queue = self.appender.queues.get(name)
                if queue is None:
                    await self._admit(name)
                elif queue.failures:
                    if queue.failures > 1:
                        self._away.add(name)
                elif (
                    queue.missing > self._filled_missing[name]
                    or name in self._away | self._joined
                    or rounds == 1
                    or rounds % _SWEEP_EVERY == 0
                ):
                    missing, dropped_bytes = queue.missing, queue.dropped_bytes
                    if await self._fill(name):
                        self._filled_missing[name], self._filled_bytes[name] = missing, dropped_bytes
                        self._away.discard(name)
                        self._joined.discard(name)
                        self._trimmed = None  # the store still has entries that were trimmed while it was away
            if self._joining is not None:
                await self._move(self._joining)

    async def _move(self, joining: JoiningStore) -> None:
        """Fill the store that joins. Waits while a store fails or commits wait.

        Raises MembershipChangeError when the store is ready.
        """
        now, named = self._deps.membership, self._deps.named
        after = named.following(now) if named else None
        queues = [self.appender.queues.get(name) for name in (after.stores if after and after.is_joint else now.stores)]
        well = all(queue is not None and not queue.failures for queue in queues)
        if after is None or not well or self.stream.spools or self.stream.oldest_waiting() > _WAITING_S:
            return
        leadership = self._leadership
        counts = entry_filter(leadership.counted, leadership.epoch, lambda: self.appender.settled_slot)
        ready = joining.last(counts) if now.is_joint else joining.ahead(counts)
        if await ready:
            self._deps.report("moving to another store", leaving=after.leaving, joining=after.joining)
            raise MembershipChangeError(after)

    async def _admit(self, name: str) -> None:
        """Admit a store that was silent when the epoch began, is new or was emptied. Raises NewEpochError then."""
        if name in self._refused:
            return
        # The same query as at the start of an epoch: a store that is too slow for it would end one epoch after another.
        seen = await self._driver.run(read_store_statuses(tuple(self._deps.stores)))
        store, found = self._deps.stores[name], seen.members.get(name)
        if found is not None:
            if name in self._lost or not self._is_ours(name, found):
                return
            # The store has its data. If commits wait for a second store it is admitted now, and filled later.
            if self.stream.oldest_waiting() <= _WAITING_S and not await self._fill(name):
                return
        elif name not in seen.uninitialised or not await self._fill(name):
            return
        else:
            proof = await probe(store, self._deps.clock)
            if not proof.passed:
                if proof.findings[0].passed:  # the store answers, so the failure is not a matter of reachability
                    self._refuse(name, proof.refusal)
                return
            try:
                await admit(store, self._log.format, self._deps.clock)
            except Unavailable:
                return
        self._deps.report("store votes again from the next epoch on", store=name)
        raise NewEpochError

    def _is_ours(self, name: str, found: Format) -> bool:
        ours = self._log.format
        if (found.log, found.key_id) == (ours.log, ours.key_id):
            return True
        self._refuse(name, f"it holds the log of another database system, {found.log}")
        return False

    def _refuse(self, name: str, why: str) -> None:
        self._refused.add(name)
        self._lost[name] = why
        self._deps.report("store may not vote", level="error", store=name, reason=why)

    async def _fill(self, name: str) -> bool:
        leadership = self._leadership
        others = {other: queue for other, queue in self.appender.queues.items() if other != name}
        sources = [self._deps.stores[other] for other, queue in others.items() if not queue.failures]
        counts = entry_filter(leadership.counted, leadership.epoch, lambda: self.appender.settled_slot)
        self._filling = name
        try:
            codec = leadership.scope.codec.fork()
            done = await fill_voter(self._deps, name, sources, codec, counts, joined=name in self._joined)
        finally:
            self._filling = ""
        if done.objects:
            self._deps.report("store filled", store=name, objects=done.objects, bytes=done.bytes)
        # Complete only if all other stores were read: one that was skipped may hold objects that the others lack.
        return done.complete and bool(sources) and len(sources) == len(others)

    # --- status ---

    def status(self, state: str = "") -> LeaderStatus:
        oldest = self.stream.oldest_waiting()
        reason = self.reason
        if not state:
            state = "streaming" if self.stream.connected else "waiting-for-primary"
            if oldest > _WAITING_S:
                state = "spooling" if self.stream.spools else "waiting-for-stores"
                silent = [f"{name}: {queue.reason}" for name, queue in self.appender.queues.items() if queue.reason]
                reason = "; ".join(silent) or "the stores take long to answer"
        self._beat += 1
        now = self._deps.clock.monotonic()
        status = LeaderStatus(
            epoch=self._leadership.epoch,
            writer=self._leadership.scope.writer,
            host=self._deps.host,
            machine=self._deps.machine,
            pid=os.getpid(),
            beat=self._beat,
            at=self._deps.clock.now().isoformat(timespec="milliseconds"),
            state=state,
            reason=reason,
            system_identifier=self.system_identifier,
            timeline=self.timeline,
            part=part_of(self.line),
            snapshot_pending=self.snapshot is not None and self.snapshot.pending,
            settled=self.appender.settled,
            received=self.stream.received,
            durability="sync" if self._deps.durability.max_lag is None else "async",
            rpo_seconds=round(oldest, 3),
            puts_per_store=dict(self._deps.puts()),
            stores=(*(self._line(name, now) for name in self._deps.stores), *self._joining_line()),
            memory_bytes=self._process.memory_info().rss,
            site=self._active.site,
            switch=self._active.switch,
            spool_bytes=self._spooling.spool.size if self._spooling is not None and self._spooling.spool else 0,
            commits=self._watch.report(now) if self._watch else None,
            accepted_s=self._writes.ages(now),
            voters=tuple(self.appender.queues),
        )
        self._deps.feed.written(status, self._behind_bytes(), now)
        return status

    def _behind_bytes(self) -> dict[str, int]:
        """How much of this epoch's objects each voting store lacks."""
        return {
            name: queue.waiting_bytes + queue.flying_bytes + queue.dropped_bytes - self._filled_bytes[name]
            for name, queue in self.appender.queues.items()
        }

    def _line(self, name: str, now: float) -> StoreLine:
        creates = self._deps.health.latency(name, StoreOperation.CREATE, now)
        queue = self.appender.queues.get(name)
        refusal = self._writes.refusal(name, now)
        return StoreLine(
            name=name,
            state=self._state_of(name, queue, refusal),
            waiting_bytes=queue.waiting_bytes if queue else 0,
            missing=max(0, queue.missing - self._filled_missing[name]) if queue else 0,
            p50_ms=round(creates.p50 * 1000, 2) if creates else 0.0,
            p99_ms=round(creates.p99 * 1000, 2) if creates else 0.0,
            reason=(queue.reason or refusal if queue else "")
            or self._lost.get(name, "")
            or self._log.silent.get(name, ""),
        )

    def _joining_line(self) -> tuple[StoreLine, ...]:
        joining = self._joining
        if joining is None:
            return ()
        state = "joining" if self._deps.membership.is_joint else "learner"
        return (StoreLine(joining.name, state, 0, 0, 0.0, 0.0, joining.reason),)

    def _state_of(self, name: str, queue: SendQueue | None, refusal: str) -> str:
        if queue is None:
            return "filling" if name == self._filling else "lost" if name in self._lost else "not voting"
        if queue.failures or refusal:
            return "silent"
        if queue.missing <= self._filled_missing[name]:
            return "behind" if name in self._joined else "voting"
        return "filling" if name == self._filling else "behind"

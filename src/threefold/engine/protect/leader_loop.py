"""Leads the log for one site's primary: one epoch after another, and several connections within an epoch.

After an interruption the log continues exactly where it stopped, whether the primary, its connection or two stores were
away. Leading ends when another DRaaS server or a switch fences this one, when continuing would be unsafe, or when the
task is cancelled.
"""

from __future__ import annotations

import asyncio
from typing import Final, NoReturn

from threefold.engine.health import beacon
from threefold.engine.health.active_site import ActiveSite, PrimaryAddress, ReadActiveSite
from threefold.engine.protect.candidacy import Candidate
from threefold.engine.protect.comparison import HeldBack, wal_of_primary
from threefold.engine.protect.continuity import still_sends
from threefold.engine.protect.deployment import Deployment
from threefold.engine.protect.election import TakeoverTimeouts
from threefold.engine.protect.election_poll import wait_for_leadership
from threefold.engine.protect.epoch_leader import Leader, MembershipChangeError, NewEpochError
from threefold.engine.protect.log_init import Log, open_or_create_log
from threefold.engine.protect.part_report import report_new_part
from threefold.engine.protect.part_snapshot import PartSnapshot
from threefold.engine.protect.spool_manager import SpoolManager
from threefold.engine.protect.store_replacement import change_membership
from threefold.engine.protect.stream import Stream
from threefold.engine.protect.succession import part_for_successor
from threefold.kernel.errors import Fenced, Refused, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import ReplicationLink, StreamEnd
from threefold.postgres.replication.slots import invalidated, is_running_out
from threefold.postgres.replication.walsender import end_stream
from threefold.postgres.server_errors import MissingFile, SlotInUse, UnusableSlot
from threefold.postgres.wal.layout import parse_size
from threefold.postgres.wal.timeline import parse_history
from threefold.storage.quorum.announcements import put_announcement
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.membership import ConfiguredStores, Membership, MembershipChangedError, StoreReplacedError
from threefold.storage.quorum.parts import part_of
from threefold.storage.quorum.recovery_reader import READ_TIMEOUT_S

RECONNECT_S = 0.5
_HELD_BACK_RETRY_S: Final = 3.0
_SETTLE_TIMEOUT_S = 5.0
_SETTLE_POLL_S: Final = 0.05
_SLOT_POLL_S: Final = 5.0
# After the primary could not continue the stream: the longest pause, and the time after which the count starts again.
_MAX_BREAK_PAUSE_S: Final = 30.0
_BREAK_RESET_S: Final = 600.0


class LeaderLoop:
    """Leads for the primary of one site while that site is active."""

    def __init__(
        self,
        deps: Deployment,
        active: ActiveSite,
        primary: PrimaryAddress,
        read_active_site: ReadActiveSite,
        wrapped_key: bytes | None,
        cache: EntryCache | None = None,
    ) -> None:
        self._deps = deps
        self._active = active
        self._primary = primary
        self._read_active_site = read_active_site
        self._wrapped_key = wrapped_key
        self._cache = cache
        self._connecting = False
        self._link: ReplicationLink | None = None  # the newest connection to the primary
        self._leader: Leader | None = None
        self._reported = ""
        # Another site is active: entries of this epoch that are not settled yet can no longer be settled.
        self.left = False
        self._spooling: SpoolManager | None = None
        self._own_end: tuple[int, int] | None = None  # where the last epoch ended if it was blocked: (epoch, slot)
        self.has_streamed = False
        self._snapshot = PartSnapshot(
            deps.snapshot_command, primary.dsn, deps.stores, deps.keyring, deps.clock, deps.report
        )
        self._report_task: asyncio.Task[None] | None = None  # reports a new part of the log
        self._breaks = 0  # streams in a row that the primary could not continue
        self._broke_off_at = 0.0

    @property
    def leads(self) -> bool:
        """Whether this server owns an epoch that has begun."""
        return self._leader is not None

    @property
    def stream(self) -> Stream | None:
        """The stream, while this server owns an epoch and receives the primary's WAL."""
        return self._leader.stream if self._leader is not None and self._leader.stream.connected else None

    @property
    def primary_lost(self) -> bool:
        """Whether this server needs a connection to the primary and has none, or one that has become silent."""
        if self.stream is not None:
            return self._link is not None and self._link.overdue
        return self._connecting or self.leads

    async def run(
        self, *, take_over: bool, timeouts: TakeoverTimeouts, fenced: bool = False, switched: bool = False
    ) -> None:
        """Lead until an error ends it. Raises SiteChangedError, Fenced, Refused, BadInput.

        ``take_over``: end a living leader's epoch. ``fenced``: another DRaaS server ended our last epoch.
        ``switched``: a switch has just made this site active, so the first attempt compares only once (candidacy.py).
        """
        self._spooling = self._open_spool()
        try:
            await self._run(take_over=take_over, timeouts=timeouts, fenced=fenced, switched=switched)
        finally:
            await self._snapshot.stop()
            if self._report_task is not None:
                await cancel_and_wait(self._report_task)

    async def _run(self, *, take_over: bool, timeouts: TakeoverTimeouts, fenced: bool, switched: bool) -> None:
        may_claim = may_begin_part = take_over
        while True:
            link = await self._connect()
            try:
                log = await self._log(link)
                stores, keyring, clock = self._deps.stores, self._deps.keyring, self._deps.clock
                candidate = Candidate(
                    stores,
                    log,
                    keyring,
                    clock,
                    self._deps.report,
                    link,
                    self._primary.dsn,
                    self._active,
                    self._read_active_site,
                    self._spooling,
                    self._own_end,
                    self._cache,
                    self._deps.gate,
                )
                new_part = not switched and await candidate.compare_with_log() is not None
                switched = False
                if not may_claim or (new_part and not may_begin_part):
                    may_claim, may_begin_part = True, new_part
                    if await wait_for_leadership(
                        self._deps, self._active, self._primary, timeouts, fenced=fenced, new_part=new_part
                    ):
                        continue  # stores may have lost their data during the wait: read again which of them vote
                restart = await self._slot(link)
                leadership = await candidate.lead(restart, may_begin_part=may_begin_part)
                fenced, may_begin_part = False, take_over
            except Unavailable as error:
                may_claim = may_begin_part = take_over
                await self._later(error)
                continue
            except MembershipChangedError as moved:
                may_claim = may_begin_part = take_over
                await self._moved(moved.membership)
                continue
            finally:
                await link.close()
            leader = Leader(self._deps, log, leadership, self._active, self._spooling)
            try:
                await self._lead(leader)
            except MembershipChangeError as step:
                may_claim = take_over
                await self._step(step.after)
            except NewEpochError:
                if leader.appender.blocked:
                    self._own_end = leader.appender.end
            finally:
                self._leader = None

    async def _step(self, after: Membership) -> None:
        """Change the membership. Raises StoreReplacedError: the caller has to open the stores of the new membership.

        Returns after a pause when a store did not answer. Whether the change was made shows at the next attempt.
        """
        deps = self._deps
        try:
            epoch = await change_membership(deps.all_stores, deps.keyring, deps.clock, deps.membership, after)
        except MembershipChangedError as moved:
            return await self._moved(moved.membership)
        except Unavailable as error:
            return await self._later(error)
        deps.report("another membership is in force", epoch=epoch, stores=", ".join(after.stores))
        raise StoreReplacedError(after, ours=True)

    async def _moved(self, now: Membership) -> None:
        """Adopt the membership that is already in force in the log. Raises StoreReplacedError.

        First writes its notice, which is missing if the process that changed the membership died. Returns after a pause
        when a store that stays did not answer; the caller then tries again.
        """
        deps = self._deps
        all_stores = deps.all_stores or deps.stores
        (deps.named or ConfiguredStores(tuple(all_stores))).voters(
            now
        )  # raises an error with a hint if the settings do not match
        known = [store for store in now.stores if store in all_stores and store != now.joining]
        try:
            await Driver(all_stores, deps.clock).run(
                put_announcement(now, deps.keyring, on=known), timeout_s=READ_TIMEOUT_S
            )
        except Unavailable as error:
            return await self._later(error)
        raise StoreReplacedError(now)

    def _open_spool(self) -> SpoolManager | None:
        """Open the spool. The first epoch drains what an earlier process left there, or sets it aside."""
        deps, spool_place = self._deps, self._deps.spool
        if spool_place is None:
            return None
        return SpoolManager(
            spool_place, deps.stores, deps.keyring, deps.clock, deps.report, deps.host, self._active.switch
        )

    async def _log(self, link: ReplicationLink) -> Log:
        identity = await link.identify()
        wal_segment_bytes = parse_size(await link.show("wal_segment_size"))
        return await open_or_create_log(
            self._deps.stores,
            self._deps.keyring,
            self._deps.clock,
            self._deps.report,
            system_identifier=identity.system_id,
            wal_segment_bytes=wal_segment_bytes,
            wrapped_key=self._wrapped_key,
            membership=self._deps.membership,
            found=self._deps.named is None and not self._deps.membership.generation,
        )

    async def _slot(self, link: ReplicationLink) -> Lsn:
        """Return the oldest LSN that our replication slot keeps. Creates the slot if it is missing or invalidated.

        This runs only after the primary was checked: a slot on a primary that is then refused would keep WAL until the
        disk is full. The first attempt after a switch relies on the switch's own comparison (candidacy.py).
        """
        name = self._primary.slot
        slot = await link.ensure_slot(name)
        reason = "" if slot.created else await invalidated(self._primary.dsn, name)
        if reason or slot.lost:
            self._deps.report("the replication slot was lost: making it again", level="warning", slot=name, why=reason)
            await link.drop_slot(name)
            slot = await link.ensure_slot(name)
        if slot.created:
            self._deps.report("replication slot made on the primary", slot=slot.name)
        return slot.restart if slot.restart is not None else (await link.identify()).flushed

    async def _lead(self, leader: Leader) -> None:
        """Stream until the epoch ends. Settles what was received, unless fenced, and raises what ended the epoch."""
        self._leader = leader
        if leader.leadership.settles_only:
            work = self._settle_old_part(leader)
        else:
            await self._handle_new_part(leader)
            work = self._stream(leader)
        background = asyncio.create_task(leader.run_background_tasks())
        stream = asyncio.create_task(work)
        fenced, ended = False, "stopped"
        try:
            await asyncio.wait({background, stream}, return_when=asyncio.FIRST_COMPLETED)
            for task in (background, stream):
                if task.done():
                    await task
        except BaseExceptionGroup as group:
            first = _most_severe(group)
            fenced = isinstance(first, Fenced)
            ended = "between-epochs" if isinstance(first, NewEpochError) else ended
            raise first from None
        except NewEpochError:
            ended = "between-epochs"
            raise
        except Fenced:
            fenced = True
            raise
        finally:
            await cancel_and_wait(stream)
            if not (fenced or self.left):
                fenced = await self._settle(leader)
            await cancel_and_wait(background)
            await leader.writer.close()
            if fenced and ended == "between-epochs":
                raise leader.ended_by_another() from None  # otherwise our next epoch would end a healthy leader's
            if not (fenced or self.left):
                await beacon.write_leader(self._deps.stores, leader.status(ended), self._deps.keyring, self._deps.clock)

    async def _settle(self, leader: Leader) -> bool:
        """Try to settle everything that was received, so that the next leader finds no tail and starts faster.

        Returns whether another server fenced this one in the meantime.
        """
        try:
            async with asyncio.timeout(_SETTLE_TIMEOUT_S):
                await leader.settle_all()
        except TimeoutError:
            self._deps.report("stopped with changes that are on fewer than two stores", level="warning")
        except Fenced:
            return True
        return False

    async def _handle_new_part(self, leader: Leader) -> None:
        """Report a part of the log that began with this epoch, and take the snapshot that a new part needs."""
        leadership = leader.leadership
        await self._snapshot.ensure(part_of(leader.line), leadership.part_start)
        leader.snapshot = self._snapshot
        if leadership.new_part is not None:
            # Write the beacon first: a snapshot that a user starts now then finds the new part there.
            await beacon.write_leader(self._deps.stores, leader.status(), self._deps.keyring, self._deps.clock)
            # Listing all snapshots takes time, and commits must not wait for it.
            self._report_task = asyncio.create_task(
                report_new_part(leadership.new_part, leadership.earlier[-1], self._deps)
            )

    async def _settle_old_part(self, leader: Leader) -> None:
        """Wait until the tail that was found, and the spool, are on two stores. Raises NewEpochError then."""
        spooling = self._spooling
        while (spooling and spooling.spool) or leader.appender.settled != leader.appender.received:
            await self._deps.clock.sleep(_SETTLE_POLL_S)
        raise NewEpochError

    async def _stream(self, leader: Leader) -> None:
        """Stream, and reconnect after errors. Raises NewEpochError when a new epoch has to begin."""
        again = False
        while True:
            await leader.stream.wait_for_room()
            link = await self._connect()
            try:
                identity = await link.identify()
                await self._check_system(leader, identity.system_id)
                history = parse_history(identity.timeline, await link.timeline_history(identity.timeline))
                received = leader.stream.received
                if not still_sends(leader.timeline, received, flushed=identity.flushed, history=history):
                    raise NewEpochError  # the checks at the start of the next epoch find out the reason
                if again:
                    await self._same_primary(leader)
                    if reason := await invalidated(self._primary.dsn, self._primary.slot):
                        raise UnusableSlot(f"the primary has invalidated the replication slot: {reason}")
                await link.start_streaming(slot=self._primary.slot, start=received, timeline=leader.timeline)
                self._deps.report("streaming", at=str(received), timeline=leader.timeline)
                leader.reason = self._reported = ""
                again = self.has_streamed = True
                await self._ended(leader, await self._received(leader, link))
            except NewEpochError:
                await leader.settle_all()  # the primary may be unable to send it again
                raise
            except (MissingFile, UnusableSlot) as error:
                leader.reason = error.message
                await self._handle_removed_wal(leader, error)
            except SlotInUse as error:
                leader.reason = error.message
                await self._end_other_stream(leader, error)
            except Unavailable as error:
                leader.reason = error.message
                await self._later(error)
            finally:
                await link.close()

    async def _check_system(self, leader: Leader, primary: int) -> None:
        """Raises NewEpochError for an accepted successor, and as `part_for_successor` for any other database system."""
        deps, part, protected = self._deps, part_of(leader.line), leader.system_identifier
        if primary != protected:
            leader.reason = "the primary is another database than the protected one"  # for the last beacon
            await part_for_successor(deps.stores, deps.keyring, part=part, protected=protected, primary=primary)
            raise NewEpochError

    async def _received(self, leader: Leader, link: ReplicationLink) -> StreamEnd:
        """Receive until the stream ends. Raises Unavailable when the connection has to be closed.

        While the stores accept nothing, this server stops reading and the primary's walsender blocks. A checkpoint that
        invalidates our slot waits for the walsender to exit, so the primary's disk would fill up. The connection is
        closed before that happens.
        """
        receiving = asyncio.create_task(leader.stream.run(link))
        watching = asyncio.create_task(self._until_slot_runs_out(leader))
        try:
            await asyncio.wait({receiving, watching}, return_when=asyncio.FIRST_COMPLETED)
            if receiving.done():
                return await receiving
            raise Unavailable(
                "the stores accept no writes, and the primary cannot keep its WAL any longer",
                hint="threefold store status; a new snapshot is taken automatically",
            )
        finally:
            for task in (receiving, watching):
                task.cancel()
            await asyncio.gather(receiving, watching, return_exceptions=True)

    async def _until_slot_runs_out(self, leader: Leader) -> None:
        while True:
            await self._deps.clock.sleep(_SLOT_POLL_S)
            if leader.stream.held_back and await is_running_out(self._primary.dsn, self._primary.slot):
                return

    async def _handle_removed_wal(self, leader: Leader, error: Refused) -> NoReturn:
        """Handle WAL or a slot that the primary has removed. Raises NewEpochError: the next epoch checks the rest."""
        now = self._deps.clock.monotonic()
        self._breaks = self._breaks + 1 if now - self._broke_off_at < _BREAK_RESET_S else 1
        self._broke_off_at = now
        self._deps.report("the primary cannot continue the stream", level="warning", reason=error.message)
        await leader.settle_all()
        await self._deps.clock.sleep(min(RECONNECT_S * 2**self._breaks, _MAX_BREAK_PAUSE_S))
        raise NewEpochError

    async def _same_primary(self, leader: Leader) -> None:
        """Check that the server at the primary's address has the last WAL bytes that were received, not only the LSN.

        Raises NewEpochError when its WAL differs, or when only the stores can answer the question.
        """
        received = leader.stream.received
        room = received % leader.wal_segment_bytes  # the slot keeps nothing before this segment
        last = leader.stream.last[-room:] if room else b""
        if not last:
            raise NewEpochError
        begin = Lsn(received - len(last))
        if last != await wal_of_primary(self._primary.dsn, self._deps.clock, begin, received, leader.timeline):
            raise NewEpochError

    async def _end_other_stream(self, leader: Leader, error: SlotInUse) -> None:
        """End the stream of a DRaaS server that we fenced and that still occupies the replication slot.

        This requires our own beacon on two stores. Otherwise another server may have fenced us: an old leader that
        reaches the primary but not the stores would keep ending the new leader's stream.
        """
        ours = await leader.look_for_newer()
        try:
            if ours and await end_stream(self._primary.dsn, self._primary.slot):
                self._deps.report("ended the stream that another DRaaS server left behind", level="warning")
                return  # reconnect immediately: the other server, if it is alive, reconnects soon as well
        except ThreefoldError as refusal:
            self._deps.report("cannot end the stream of another DRaaS server", level="warning", reason=refusal.message)
        await self._later(error)

    async def _ended(self, leader: Leader, end: StreamEnd) -> None:
        if end.next_timeline is not None:
            self._deps.report("the primary's timeline ended", timeline=leader.timeline, next=end.next_timeline)
            await leader.settle_all()
            raise NewEpochError
        leader.reason = "the primary was shut down"
        self._deps.report("the primary was shut down")
        await self._deps.clock.sleep(RECONNECT_S)

    async def _connect(self) -> ReplicationLink:
        """Connect to the primary, and retry until it answers."""
        reported, self._connecting = "", True
        while True:
            try:
                link = await ReplicationLink.connect(
                    self._primary.dsn, application_name=self._primary.application_name, clock=self._deps.clock
                )
            except Unavailable as error:
                if error.message != reported:
                    reported = error.message
                    self._deps.report("waiting for the primary", level="warning", reason=error.message)
            else:
                self._connecting, self._link = False, link
                return link
            await self._deps.clock.sleep(RECONNECT_S)

    async def _later(self, error: Unavailable) -> None:
        held = isinstance(error, HeldBack)
        if error.message != self._reported:  # log a repeated error only once
            self._reported = error.message
            self._deps.report(
                "trying again", level="error" if held else "warning", reason=error.message, hint=error.hint
            )
        await self._deps.clock.sleep(_HELD_BACK_RETRY_S if held else RECONNECT_S)


async def cancel_and_wait(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def _most_severe(group: BaseExceptionGroup) -> BaseException:
    """The error to raise when several tasks failed: the one with the highest exit code."""
    leaves: list[BaseException] = []
    waiting: list[BaseException] = [group]
    while waiting:
        each = waiting.pop()
        if isinstance(each, BaseExceptionGroup):
            waiting.extend(each.exceptions)
        else:
            leaves.append(each)
    ours = [leaf for leaf in leaves if isinstance(leaf, ThreefoldError)]
    return max(ours, key=lambda leaf: leaf.exit_code) if ours else leaves[0]

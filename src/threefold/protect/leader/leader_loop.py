"""Leads the log for one site's primary: one epoch after another, and several connections within an epoch.

After an interruption the log continues exactly where it stopped, whether the primary, its connection or two stores were
away. Leading ends when another DRaaS server or a switch fences this one, when continuing would be unsafe, or when the
task is cancelled. After the fence of a catch-up, the loop waits for the promoted server.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Fenced, Refused, ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding
from threefold.kernel.process.start_order import start_turn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.host_choice import Superseded
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.wal.layout import parse_size
from threefold.protect.leader.candidacy import Candidate, Leadership
from threefold.protect.leader.election import Contender, TakeoverTimeouts
from threefold.protect.leader.election_poll import ElectionOutcome, wait_for_leadership
from threefold.protect.leader.epoch import Epoch, MembershipChangeError, NewEpochError
from threefold.protect.leader.epoch_leader import Leader
from threefold.protect.leader.fork_notice import ForkNotice
from threefold.protect.leader.heir_admission import Admission, Barred, BarredBeacon, wait_for_catch_up
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_comparison import FormerSystem, LogComparison
from threefold.protect.leader.log_init import Log, NewLog, open_or_create_log
from threefold.protect.leader.part_snapshot import PartSnapshot, report_new_part
from threefold.protect.leader.primary_connector import PrimaryConnector
from threefold.protect.leader.production_gate import ComparedLog, NotProduction, ProductionGate
from threefold.protect.leader.spool_manager import SpoolManager
from threefold.protect.leader.store_replacement import change_membership
from threefold.protect.leader.stream import Stream
from threefold.protect.leader.wal_receiver import WalReceiver
from threefold.protect.primary.active_site import ActiveSite, PrimaryAddress, ReadActiveSite
from threefold.protect.production.standing import LogHead, ProductionRole
from threefold.protect.reports.erased_stores import read_contents
from threefold.protect.reports.leader_beacon import SILENCE_S, read_leader
from threefold.storage.quorum.announcements import put_announcement
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history import heirs_of
from threefold.storage.quorum.log_parts import part_of
from threefold.storage.quorum.membership import ConfiguredStores, Membership, MembershipChangedError, StoreReplacedError
from threefold.storage.quorum.recovery_reader import READ_TIMEOUT_S

_SETTLE_POLL_S: Final = 0.05
_BARRED_RETRY_S: Final = 1.0


class LeaderLoop:
    """Leads for the primary of one site while that site is active."""

    def __init__(
        self,
        deps: LeaderContext,
        active: ActiveSite,
        primary: PrimaryAddress,
        read_active_site: ReadActiveSite,
        wrapped_key: bytes | None,
        *,
        overrule: bool = False,
    ) -> None:
        """Prepare to lead for the site ``active``. With ``overrule``, an operator has chosen its primary."""
        self._deps = deps
        self._active = active
        self._primary = primary
        self._read_active_site = read_active_site
        self._wrapped_key = wrapped_key
        self._admission = Admission(deps, active.switch)
        self._gate = ProductionGate(deps, primary, chosen=overrule)
        self._fork_notice = ForkNotice(deps, primary.slot)
        self._barred = BarredBeacon(deps)
        self._log_id = 0
        self._erased: Finding | None = None
        self._last_epoch = 0  # the newest epoch that this server has claimed
        self._connector = PrimaryConnector(deps, primary, self._show_wait)
        self.receiver = WalReceiver(deps, primary, self._connector)
        self._new_parts = _NewParts(deps, primary)
        self._epoch: Epoch | None = None
        # Another site is active: entries of this epoch that are not settled yet can no longer be settled.
        self.left = False
        self._spooling: SpoolManager | None = None
        self._own_end: tuple[int, int] | None = None  # where the last epoch ended if it was blocked: (epoch, slot)

    @property
    def leads(self) -> bool:
        """Return whether this server owns an epoch that has begun."""
        return self._epoch is not None

    @property
    def stream(self) -> Stream | None:
        """Return the stream of the primary's WAL, or None unless this server owns an epoch and is connected."""
        if self._epoch is None or not self._epoch.stream.connected:
            return None
        return self._epoch.stream

    @property
    def primary_lost(self) -> bool:
        """Return whether this server needs a connection to the primary and has none, or one that has become silent."""
        if self.stream is not None:
            return self._connector.overdue
        return self._connector.connecting or self.leads

    async def run(
        self, *, take_over: bool, timeouts: TakeoverTimeouts, fenced: bool = False, switched: bool = False
    ) -> None:
        """Lead the log until an error ends that. After the fence of a catch-up, wait for the promoted server.

        With ``take_over``, a living leader's epoch is ended without a wait. ``fenced`` means that another DRaaS server
        ended our last epoch. ``switched`` means that a switch has just made this site active, so the first attempt
        compares only once (candidacy.py). Raises SiteChangedError, Fenced, Refused or BadInput.
        """
        self._spooling = self._open_spool()
        inheriting = [asyncio.create_task(self._inherit_findings())] if take_over else []
        try:
            while True:
                try:
                    await self._run(take_over=take_over, timeouts=timeouts, fenced=fenced, switched=switched)
                except Fenced:
                    by_catch_up, last = await wait_for_catch_up(self._deps, self._log_id, self._last_epoch)
                    if not by_catch_up:
                        raise
                    self._deps.report("a catch-up has fenced the log: a replica is about to be promoted")
                    take_over = False
                    fenced = not last
                    switched = False
        finally:
            await cancel_and_wait(*inheriting)
            await self._barred.stop()
            await self._new_parts.stop()

    async def _inherit_findings(self) -> None:
        """Begin with the last leader's findings, as after an election. A take-over does not wait for this read."""
        with suppress(ThreefoldError):
            last = await read_leader(self._deps.stores, self._deps.keyring)
            if last and not self._deps.feed.checks:
                self._deps.feed.checks = last.checks

    async def _run(self, *, take_over: bool, timeouts: TakeoverTimeouts, fenced: bool, switched: bool) -> None:
        """Lead one epoch after another: connect, compare with the log, wait for the election, claim, and stream.

        An attempt that fails because a store or the primary is unavailable is repeated. The arguments are those of
        `run`.
        """
        may_claim = may_begin_part = take_over
        while True:
            link = await self._connector.connect()
            try:
                log, candidate, new_part = await self._connector.while_primary(self._look(link, compare=not switched))
                switched = False
                await self._barred.stop()
                if self._gate.is_chosen or (self._gate.is_owed_the_log and not fenced):
                    may_claim = may_begin_part = True
                needs_election = not may_claim or (new_part and not may_begin_part)
                if needs_election:
                    outcome = await self._elect(link, timeouts, fenced=fenced, new_part=new_part)
                    may_claim = outcome in {ElectionOutcome.AT_ONCE, ElectionOutcome.AFTER_WAIT}
                    may_begin_part = may_claim and new_part
                    if outcome is not ElectionOutcome.AT_ONCE:
                        continue  # stores may have lost their data during the wait: read again which of them vote
                leadership = await self._connector.while_primary(self._begin(candidate, link, may_begin_part))
                fenced = False
                may_begin_part = take_over
            except (Unavailable, MembershipChangedError) as error:
                may_claim = may_begin_part = take_over
                fenced = fenced and not isinstance(error, Barred)
                await self._before_next_attempt(error, link)
                continue
            finally:
                await link.close()
            leader = Leader(self._deps, log, leadership, self._active, self._spooling)
            try:
                await self._lead(leader)
            except MembershipChangeError as step:
                may_claim = take_over
                await self._change_membership(self._deps.membership, step.after)
            except NewEpochError:
                # After an epoch that only settled the log for a promoted heir, skip the next first comparison: the
                # heir's commits wait, and this server has just compared it with the log.
                switched = leadership.settles_only and bool(heirs_of(leadership.first))
                if leader.epoch.appender.blocked:
                    self._own_end = leader.epoch.appender.end
            finally:
                self._epoch = None

    async def _elect(
        self, link: ReplicationLink, timeouts: TakeoverTimeouts, *, fenced: bool, new_part: bool
    ) -> ElectionOutcome:
        """Wait for the election. If it finds production alive on another server, the primary becomes a copy."""
        gate = self._gate
        contender = Contender(
            timeline=gate.server.timeline,
            new_part=new_part,
            is_recovered=gate.standing.role is ProductionRole.CANDIDATE,
            is_heir=self._admission.expects_promotion,
            beacon_at_recovery=gate.server.origin.beacon if gate.server.origin and not fenced else (0, 0),
        )
        outcome = await wait_for_leadership(
            self._deps, self._active, self._primary, timeouts, contender, fenced=fenced, choice=gate.mark_of_choice
        )
        if outcome is ElectionOutcome.MET_PRODUCTION:
            await link.identify()  # fails if the judged server has ended during the wait
            await gate.remember_meeting(link)
        return outcome

    async def _look(self, link: ReplicationLink, *, compare: bool) -> tuple[Log, Candidate, bool]:
        """Open the log and prepare one attempt to lead it. With ``compare``, also compare the primary with the log.

        Returns the log, the attempt, and whether the comparison found that a new part has to begin.
        """
        is_first_comparison = compare and not self._log_id
        turn = start_turn(self._deps.clock) if is_first_comparison else nullcontext()
        async with turn:
            log = await self._log(link)
            self._log_id = log.format.log
            candidate = self._candidate(log, link)
            try:
                new_part = await candidate.compare_with_log() if compare else None
            except FormerSystem as error:
                refusal = error
            else:
                return log, candidate, new_part is not None
        await self._judge_former_system(link, log)
        raise refusal

    async def _judge_former_system(self, link: ReplicationLink, log: Log) -> None:
        """Raise NotProduction if a primary from before an upgrade is replaced, or if production lives elsewhere.

        The WAL of two database systems cannot be compared, so only the chain and the beacons decide.
        """
        gate, unknown = self._gate, ComparedLog(LogHead(), 0, lacks=False)
        await gate.judge(link, log, unknown, after_fence=False)
        if not (gate.standing.needs_person or gate.is_chosen):
            await self._barred.stop()
            await self._elect(link, TakeoverTimeouts(SILENCE_S), fenced=False, new_part=True)
            await gate.judge(link, log, unknown, after_fence=False)
        gate.require_production()

    async def _begin(self, candidate: Candidate, link: ReplicationLink, may_begin_part: bool) -> Leadership:
        """Make sure that the primary has our replication slot, and then let the candidate claim and begin an epoch."""
        restart = await self._connector.ensure_slot(link)
        return await candidate.lead(restart, may_begin_part=may_begin_part, claimed=self._claimed)

    def _claimed(self, epoch: int) -> None:
        """Remember the epoch that this server has just claimed, to recognise a later claim by a catch-up."""
        self._last_epoch = epoch

    def _show_wait(self, error: Unavailable) -> None:
        """Put the reason why this server waits for a primary, and its hint, into the beacon for `threefold status`."""
        if self._epoch is None:
            self._barred.show(error)
        else:
            self._epoch.reason = f"{error.message}; {error.hint}"

    async def _before_next_attempt(self, error: Unavailable | MembershipChangedError, link: ReplicationLink) -> None:
        """Handle the error of a failed attempt to lead, and pause before the next attempt.

        There is no pause after another host was promoted, because commits wait for this server then. A changed
        membership normally raises StoreReplacedError.
        """
        if isinstance(error, MembershipChangedError):
            await self._adopt_membership(error.membership)
        elif isinstance(error, NotProduction):
            await self._barred.stop()
            if self._gate.standing.role is ProductionRole.COPY:
                await self._fork_notice.keep(link)
            with suppress(Superseded):
                await self._connector.while_primary(self._gate.wait_for_choice(link, error))
        elif isinstance(error, Barred):
            self._barred.show(error)
            with suppress(Superseded):
                await self._connector.while_primary(self._deps.clock.sleep(_BARRED_RETRY_S))
        elif not isinstance(error, Superseded):
            await self._connector.pause_after(error)

    def _candidate(self, log: Log, link: ReplicationLink) -> Candidate:
        """Build one attempt to lead ``log`` for the primary at ``link``."""
        deps = self._deps
        comparison = LogComparison(
            deps.stores, log, deps.keyring, deps.clock, link, link.dsn, spooling=self._spooling, gate=deps.gate
        )
        return Candidate(
            deps,
            log,
            link,
            comparison,
            self._active,
            self._read_active_site,
            gate=self._gate,
            own_end=self._own_end,
            admission=self._admission,
        )

    async def _lead(self, leader: Leader) -> None:
        """Run one epoch until it ends, and raise what ended it.

        The epoch streams the primary's WAL, unless it was begun only to bring existing entries to two stores.
        """
        epoch = self._epoch = leader.epoch
        if epoch.leadership.settles_only:
            work = _settle_old_part(epoch, self._deps.clock)
        else:
            self._admission.began()
            await self._new_parts.handle(leader)
            work = self.receiver.run(epoch)
        await leader.lead(work, left=lambda: self.left)

    async def _change_membership(self, before: Membership, after: Membership) -> None:
        """Change the voting stores from the membership ``before`` to ``after``, as one step of a store's replacement.

        Success raises StoreReplacedError: the caller has to open the stores of the new membership. Returns after a
        pause when a store did not answer. Whether the change was made shows at the next attempt.
        """
        deps = self._deps
        try:
            epoch = await change_membership(deps.all_stores, deps.keyring, deps.clock, before, after)
        except MembershipChangedError as moved:
            return await self._adopt_membership(moved.membership)
        except Unavailable as error:
            return await self._connector.pause_after(error)
        deps.report("another membership is in force", epoch=epoch, stores=", ".join(after.stores))
        raise StoreReplacedError(after, ours=True)

    async def _adopt_membership(self, now: Membership) -> None:
        """Adopt the membership ``now``, which is already in force in the log, by raising StoreReplacedError.

        First writes its notice, which is missing if the process that changed the membership died. Returns after a pause
        when a store that stays did not answer; the caller then tries again.
        """
        deps = self._deps
        if deps.membership.is_joint and deps.membership.generation == now.generation + 1:
            # The announced change had its slot 0 on one store only, and a later epoch began without it. Every process
            # opens the announced stores, so none can lead until the change is repeated.
            return await self._change_membership(now, deps.membership)
        all_stores = deps.all_stores or deps.stores
        # Raises an error with a hint if the settings do not match.
        (deps.named or ConfiguredStores(tuple(all_stores))).voters(now)
        known = [store for store in now.stores if store in all_stores and store != now.joining]
        try:
            await Driver(all_stores, deps.clock).run(
                put_announcement(now, deps.keyring, on=known), timeout_s=READ_TIMEOUT_S
            )
        except Unavailable as error:
            return await self._connector.pause_after(error)
        raise StoreReplacedError(now)

    def _open_spool(self) -> SpoolManager | None:
        """Create the manager of the spool, or return None if the settings have no spool.

        The first epoch drains what an earlier process left in the spool, or sets it aside.
        """
        deps = self._deps
        spool_place = self._deps.spool
        if spool_place is None:
            return None
        return SpoolManager(
            spool_place, deps.stores, deps.keyring, deps.clock, deps.report, host=deps.host, switch=self._active.switch
        )

    async def _log(self, link: ReplicationLink) -> Log:
        """Open the log in the stores, or create it for the primary at ``link`` if the stores hold none.

        No log is created if a store is being replaced, or ever was, or if these stores are known to have had one.
        Raises Unavailable if they were erased: a person may still bring their objects back. Raises Refused if they have
        only the remains of a log.
        """
        deps = self._deps
        epoch = deps.feed.newest_epoch or await self._epoch_of_beacon()
        identity = await link.identify()
        wal_segment_bytes = parse_size(await link.show("wal_segment_size"))
        may_create = deps.named is None and not deps.membership.generation and not epoch
        new = NewLog(identity.system_id, wal_segment_bytes, self._wrapped_key) if may_create else None
        opening = asyncio.create_task(
            open_or_create_log(deps.stores, deps.keyring, deps.clock, deps.report, new, deps.membership)
        )
        try:
            contents = await read_contents(deps.stores, epoch)
            self._erased = contents.finding(self._erased)
            if self._erased:
                error = Refused if contents.has_only_remains else Unavailable
                raise error(self._erased.text, hint=self._erased.remedy)
            return await opening
        finally:
            await cancel_and_wait(opening)

    async def _epoch_of_beacon(self) -> int:
        """Return the epoch of the last leader's beacon, or 0. An outdated key file is reported by the next step."""
        with suppress(BadInput):
            if leader := await read_leader(self._deps.stores, self._deps.keyring):
                return leader.epoch
        return 0


class _NewParts:
    """Reports a new part of the log and takes its first snapshot, beside the stream. This may outlast an epoch."""

    def __init__(self, deps: LeaderContext, primary: PrimaryAddress) -> None:
        """Prepare the snapshot that a new part of the log would need from ``primary``, without starting it."""
        self._deps = deps
        self._snapshot = PartSnapshot(
            deps.snapshot_command, primary.dsn, deps.stores, deps.keyring, deps.clock, deps.report
        )
        self._report_task: asyncio.Task[None] | None = None

    async def handle(self, leader: Leader) -> None:
        """Report a part of the log that began with this epoch, and take the snapshot that a new part needs."""
        leadership = leader.epoch.leadership
        await self._snapshot.ensure(part_of(leader.epoch.line), leadership.part_start)
        leader.beacon.snapshot = self._snapshot
        is_upgraded = bool(leadership.earlier and leadership.earlier[-1].successor)
        if is_upgraded or self._deps.waits_forever:
            leader.epoch.stream.withholds = lambda: self._snapshot.pending
            self._snapshot.on_taken = leader.epoch.stream.send_status
        if leadership.new_part is not None:
            # Write the beacon first: a snapshot that a user starts now then finds the new part there.
            await leader.beacon.write()
            # Listing all snapshots takes time, and commits must not wait for it.
            self._report_task = asyncio.create_task(
                report_new_part(leadership.new_part, leadership.earlier[-1], self._deps)
            )

    async def stop(self) -> None:
        """Cancel the snapshot and the report, if they are still running."""
        await self._snapshot.stop()
        if self._report_task is not None:
            await cancel_and_wait(self._report_task)


async def _settle_old_part(epoch: Epoch, clock: Clock) -> None:
    """Wait until the log's last entries and the spool are on two stores, and then raise NewEpochError.

    This is the whole work of an epoch that receives nothing from the primary (`Leadership.settles_only`).
    """
    while (epoch.spooling and epoch.spooling.spool) or epoch.appender.settled != epoch.appender.received:
        await clock.sleep(_SETTLE_POLL_S)
    raise NewEpochError

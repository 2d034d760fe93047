"""An epoch that this process leads: its commit path from the primary's stream to the stores, and how it ends.

The leader uses eight slots of its window until synchronous commits keep five in flight, and then all if every process
knows the feature ``wide-window``. It checks both again regularly.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from threefold.kernel.errors import BadInput, Fenced
from threefold.kernel.features import Feature
from threefold.kernel.lsn import Lsn
from threefold.kernel.machine.resources import is_memory_short
from threefold.protect.leader.candidacy import Leadership
from threefold.protect.leader.group_commit import Gathering
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_init import Log
from threefold.protect.leader.spool_manager import SpoolManager
from threefold.protect.leader.stream import Stream
from threefold.protect.reports import leader_beacon
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.leader_change import Resumed
from threefold.storage.quorum.log_parts import timeline_of
from threefold.storage.quorum.log_writer import LogWriter
from threefold.storage.quorum.membership import Membership
from threefold.storage.quorum.validation import EntryFilter, entry_filter
from threefold.storage.quorum.writer_limits import LIMITS, SMALL_LIMITS
from threefold.storage.terms import StoreTerms

# A change that waits longer than this for two stores is logged and shown by `threefold status`.
WAITING_S = 2.0
_WINDOW_REVIEW_S = 60.0
_FRUGAL_WINDOW_REVIEW_S = 300.0
_LAST_BUNDLE_S = 1.0


class NewEpochError(Exception):
    """The signal to end this epoch cleanly and begin the next: for a new timeline, or to let a store vote again."""


class MembershipChangeError(NewEpochError):
    """The signal to end this epoch cleanly, and to begin the next one under the membership ``after``."""

    def __init__(self, after: Membership) -> None:
        """Carry ``after``, the next membership in the replacement of a store, to the leader's loop."""
        super().__init__()
        self.after = after


class Epoch:
    """The commit path of one epoch: `stream` receives the WAL, `appender` decides, and `writer` creates the objects."""

    def __init__(
        self, deps: LeaderContext, log: Log, leadership: Leadership, spooling: SpoolManager | None = None
    ) -> None:
        """Build the appender, the writer and the stream for the epoch that ``leadership`` has begun.

        The primary is not connected yet. ``spooling`` manages the local spool, if there is one.
        """
        self._deps = deps
        self.log = log
        self.spooling = spooling
        # The appender holds the recent bytes now: drop the second reference to them.
        self.leadership = replace(leadership, resumed=Resumed(leadership.resumed.begin, ()))
        self.number = leadership.epoch
        self.line = (
            leadership.first.header.timeline
        )  # the timeline together with the part of the log (storage/quorum/log_parts.py)
        self.timeline = timeline_of(self.line)
        self.wal_segment_bytes = log.format.wal_segment_bytes
        self.driver = Driver(deps.stores, deps.clock)
        scope = leadership.scope
        self.limits = SMALL_LIMITS if is_memory_short() else LIMITS
        self.appender = Appender(
            scope,
            leadership.first,
            leadership.resumed.recent,
            leadership.resumed.begin,
            limits=self.limits,
            terms=_terms_for_entries(deps),
        )
        self.appender.offer_bundle(leadership.resumed.bundle)
        self.writer = LogWriter(self.driver, self.appender, scope.codec, deps.clock, self._settled)
        if spooling is not None:
            spooling.adopt(self.appender, fits=leadership.spool_fits)
        is_charged = any(each.charges for each in deps.terms.values())
        gathering = Gathering(deps.durability.max_lag, self.wal_segment_bytes, is_charged=is_charged)
        self.stream = Stream(self.writer, deps.clock, deps.durability, spooling, deps.feed.commit_wait, gathering)
        self.reason = ""  # why the primary does not stream, for the beacon
        self._segment = self.appender.settled // self.wal_segment_bytes  # the WAL segment that is being written
        self.segment_ended = asyncio.Event()  # a WAL segment was completed since the last beacon

    def _settled(self, lsn: Lsn) -> None:
        """Pass a new settled LSN to the stream, which confirms it, and signal the end of a WAL segment."""
        self.stream.settled(lsn)
        segment = lsn // self.wal_segment_bytes
        if segment != self._segment:
            self._segment = segment
            self.segment_ended.set()

    async def adjust_window(self) -> None:
        """Allow more slots in flight while the stream is busy and every process knows the feature ``wide-window``.

        Runs until cancelled. No commit waits for the registry of processes, and a quiet system does not read it.
        """
        busy = self.stream.busy
        while True:
            if not busy.is_set():
                self.appender.set_window(wide=False)
                await busy.wait()
            busy.clear()
            obstacle = await self._deps.gate(Feature.WIDE_WINDOW)
            self.appender.set_window(wide=not obstacle)
            review_s = _FRUGAL_WINDOW_REVIEW_S if self._deps.is_frugal else _WINDOW_REVIEW_S
            await self._deps.clock.sleep(review_s)

    async def look_for_newer(self) -> bool:
        """Read the leader's beacon from all stores, and raise Fenced if a server with a higher epoch has written it.

        Otherwise returns whether two stores hold a beacon of this epoch. Beacons under an unknown master key also raise
        Fenced.
        """
        try:
            beacons = await leader_beacon.read_leaders(self._deps.stores, self._deps.keyring)
        except BadInput as other:
            raise Fenced(f"another protection service leads: {other.message}", hint=other.hint) from None
        newer = max(beacons, key=lambda each: each.epoch, default=None)
        if newer is not None and newer.epoch > self.number:
            raise Fenced(
                f"epoch {newer.epoch} has begun on {newer.host}: this protection service's epoch {self.number} is over",
                hint="this server has stopped and acknowledges nothing more; the other one leads now",
            )
        return sum(each.epoch == self.number for each in beacons) >= QUORUM

    async def settle_all(self) -> None:
        """Wait until all WAL that the appender has received is on two stores.

        Raises Fenced if another server has ended the epoch. Returns at once if the epoch is blocked, which means that
        one of its entries can never settle: the next epoch settles the rest.
        """
        self.stream.flush()
        while self.appender.settled != self.appender.received and not self.appender.blocked:
            if self.writer.fenced.is_set():
                raise self.ended_by_another()
            await self._deps.clock.sleep(0.02)

    async def send_last_bundle(self) -> None:
        """Give a spared store the entries that were collected for it, so that nobody has to copy them one by one."""
        bundler = self.appender.dispatcher.bundler
        if not bundler.store:
            return
        bundler.close()
        self.writer.pump()
        until = self._deps.clock.monotonic() + _LAST_BUNDLE_S
        while not self.appender.idle and self._deps.clock.monotonic() < until:
            await self._deps.clock.sleep(0.02)

    def ended_by_another(self) -> Fenced:
        """Build the error that says that another DRaaS server has fenced this epoch."""
        return Fenced(
            f"epoch {self.number} was ended by another protection service: {self.appender.fenced}",
            hint="this server has stopped and acknowledges nothing more; the other one leads now",
        )

    def counted_entries(self) -> EntryFilter:
        """Return a predicate of (epoch, slot) that says which entries belong to the log and may be copied to a store.

        In this epoch, these are the entries that are settled when the predicate is called.
        """
        return entry_filter(self.leadership.counted, self.number, lambda: self.appender.settled_slot)


def _terms_for_entries(deps: LeaderContext) -> Mapping[str, StoreTerms]:
    """Return the stores' terms for the appender, without prices while a store is being replaced.

    The replacement has to copy each entry that a remaining store lacks, and would never catch up with a spared one.
    """
    if deps.named is None or deps.named.following(deps.membership) is None:
        return deps.terms
    return {store: replace(each, write_price=0.0) for store, each in deps.terms.items()}

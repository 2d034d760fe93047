"""Follows the end of the log with few requests.

Opening the log reads all entries after the newest segment, which takes hundreds of requests. The follower does that
once for each segment and epoch. In between, the leader's beacon says whether there are new entries, and it reads only
those. While the leader is idle, the primary says so, and one store is read at a time. A sparse beacon
lags behind the log, so the follower then reads on until two stores show no further entry.

Unlike a request to a store, asking the primary whether it has written WAL (`PrimaryEnd`) costs no money.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from itertools import cycle, dropwhile
from typing import Final

from threefold.features.undo.undo_session import LiveDatabase
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.sql import read_only_session
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.protect.reports.leader_beacon import SILENCE_S, LeaderStatus, read_leader, sequence
from threefold.recover.plan.recovery_log import OpenLog
from threefold.storage.quorum.bundles import read_bundles
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.objects import Codec, LogObject
from threefold.storage.quorum.recovery_reader import Extent, read_extent, read_wal
from threefold.storage.quorum.requests import Procedure
from threefold.storage.quorum.slot_view import Keep, Scope, read_slots
from threefold.storage.stores.store import ObjectStore

_PRIMARY_TIMEOUT_S: Final = 2.0
_PRIMARY_END_QUERY: Final = "SELECT (pg_current_wal_flush_lsn() - '0/0')::int8 AS flushed"

_TIMEOUT_S: Final = 20.0
_ONE_STORE_TIMEOUT_S: Final = 2.0
_TWO_STORES_TIMEOUT_S: Final = 5.0
_MAX_SLOTS_AT_ONCE: Final = 16
# Less new WAL than this has so few entries that a request for their bundle does not pay.
_MIN_BUNDLED_BYTES: Final = 8192


class PrimaryEnd:
    """Compares the end of the primary's WAL with the end of the log. ``live`` finds the primary."""

    def __init__(self, live: Callable[[], Awaitable[LiveDatabase]]) -> None:
        self._live = live
        self._epoch = 0
        self._dsn = ""  # the primary of that epoch. Finding it takes requests to the stores.
        self._not_at: tuple[int, Lsn] | None = None

    async def is_at(self, epoch: int, end: Lsn) -> bool:
        """Ask the primary whether its WAL ends at ``end``, where the log does, so that there is nothing new to read.

        The answer is also False if that is unknown. After a False, the primary is asked again only for another
        position.
        """
        if (epoch, end) == self._not_at:
            return False
        if await self._flushed(epoch) == end:
            return True
        self._not_at = epoch, end
        return False

    async def _flushed(self, epoch: int) -> int | None:
        """Return the position up to which the primary has flushed its WAL, or None if it does not answer.

        After an error or in a new epoch, the primary is looked up again.
        """
        dsn, self._dsn = self._dsn if epoch == self._epoch else "", ""
        with suppress(ThreefoldError, TimeoutError):
            if not dsn:
                async with asyncio.timeout(_PRIMARY_TIMEOUT_S):
                    dsn = (await self._live()).conninfo
            async with read_only_session(
                dsn, application_name="threefold records", timeout_s=_PRIMARY_TIMEOUT_S
            ) as link:
                (row,) = await link.rows(_PRIMARY_END_QUERY)
            self._epoch, self._dsn = epoch, dsn
            return int(row["flushed"])
        return None


@dataclass(slots=True)
class _FollowedLog:
    """An `OpenLog` for an extent that the follower has already found, so that opening it costs no request.

    ``dropped`` has the positions of the recent entries that the follower has removed from the extent.
    """

    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    clock: Clock
    extent: Extent
    dropped: range = range(0)
    _whole: Extent | None = None

    async def read(self, start: Lsn, end: Lsn, *, may_stop: bool = False) -> AsyncGenerator[tuple[int, Lsn, bytes]]:
        """Read the WAL from ``start`` to ``end`` from the stores, in pieces with their timeline and position."""
        del may_stop  # the watch always fetches little ahead: its memory matters more than its speed
        needs_dropped = start < self.dropped.stop and self.dropped.start < end
        extent = await self._whole_extent() if needs_dropped else self.extent
        pieces = read_wal(self.stores, self.keyring, self.clock, extent, start=start, end=end, may_stop=True)
        async with aclosing(pieces):
            async for piece in pieces:
                yield piece

    async def _whole_extent(self) -> Extent:
        """Open the log again, once, to get the dropped entries. Raises Unavailable if it has another history by now."""
        if self._whole is None:
            self._whole = await read_extent(
                self.stores, self.keyring, self.clock, hurried=True, part=self.extent.part, keeps=Keep.WAL
            )
        if self._whole.timeline != self.extent.timeline or self._whole.end < self.extent.end:
            raise Unavailable("the end of the log has changed during the check", hint="the next check repeats it")
        return self._whole


class LogFollower:
    """Keeps track of the end of the log as it grows. Its methods raise what `read_extent` raises."""

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        primary: PrimaryEnd | None = None,
        avoided: str = "",
    ) -> None:
        """Start with the log's end unknown. ``primary``, if given, compares it with the end of the primary's WAL.

        The store ``avoided`` charges for requests, and is asked for entries only if the other two fail.
        """
        self._avoided = avoided
        self._primary, self._read_at = primary, 0.0
        self._stores, self._keyring, self._clock = stores, keyring, clock
        self._extent: Extent | None = None
        self._dropped = range(0)
        self._beat = (0, 0)
        self._silent_at: float | None = None
        self._turns = cycle(stores.items())
        self.idle_s = 0.0  # as in the leader's last beacon

    async def newest(self) -> OpenLog:
        """Return the newest part of the log up to its present end, reading only new entries where that is possible."""
        if self._extent is not None and await self._is_unchanged(self._extent):
            return _FollowedLog(self._stores, self._keyring, self._clock, self._extent, self._dropped)
        known, self._extent = self._extent, None  # after an error, the log is opened again
        self._read_at, leader = self._clock.monotonic(), await self._read_leader()
        self.idle_s = leader.idle_s if leader else 0.0
        if known is not None and leader is not None and not self._has_fallen_silent(leader):
            self._extent = await self._extend(known, leader)
        if self._extent is None:
            self._extent = await read_extent(self._stores, self._keyring, self._clock, hurried=True, keeps=Keep.WAL)
            self._dropped = range(0)
        return _FollowedLog(self._stores, self._keyring, self._clock, self._extent, self._dropped)

    async def earlier(self, part: int) -> OpenLog:
        """Open an earlier part of the log, by its number."""
        extent = await read_extent(self._stores, self._keyring, self._clock, hurried=True, part=part)
        return _FollowedLog(self._stores, self._keyring, self._clock, extent)

    def drop_before(self, position: int) -> None:
        """Free the entries that a read from ``position`` does not need: a segment's entries take tens of megabytes.

        The last one stays, because the next entry links to it. A read of dropped WAL opens the log again.
        """
        if self._extent is None:
            return
        found = self._extent.found
        page = position - position % PAGE_BYTES
        kept = tuple(dropwhile(lambda entry: entry.header.end <= page, found.recent)) or found.recent[-1:]
        has_fork = len({entry.header.timeline for entry in found.recent}) > 1  # its entries overlap
        if has_fork or len(kept) == len(found.recent):
            return
        first = self._dropped.start if self._dropped else found.recent[0].header.start
        self._dropped = range(first, kept[0].header.start)
        self._extent = replace(self._extent, found=replace(found, recent=kept, tail=found.tail[-len(kept) :]))

    def reset(self) -> None:
        """Open the log again next time, with the stores that answer then."""
        self._extent = None

    async def _is_unchanged(self, extent: Extent) -> bool:
        """Tell without a request to a store that an idle log still ends as ``extent`` does, by asking the primary.

        The answer is False whenever the leader's next idle beacon is due, because the leader may turn to another
        primary.
        """
        is_due = self._clock.monotonic() >= self._read_at + self.idle_s
        return not is_due and await self._is_primary_at(extent)

    async def _is_primary_at(self, extent: Extent) -> bool:
        """Tell whether the primary's WAL is known to end where ``extent`` does."""
        return self._primary is not None and await self._primary.is_at(extent.epoch, extent.end)

    async def _read_leader(self) -> LeaderStatus | None:
        """Read the leader's beacon: from one store in turn while the leader is idle, and otherwise from all."""
        if self.idle_s:
            leader = await read_leader(dict([next(self._turns)]), self._keyring)
            if leader is not None and leader.idle_s and sequence(leader) >= self._beat:
                return leader
        return await read_leader(self._stores, self._keyring)

    def _has_fallen_silent(self, leader: LeaderStatus) -> bool:
        """Tell, only once, that the leader's beacon has stopped changing.

        The log is then opened again, because the beacon may lack the leader's last entries.
        """
        now = self._clock.monotonic()
        if sequence(leader) != self._beat:
            self._beat, self._silent_at = sequence(leader), now + SILENCE_S + leader.idle_s
        elif self._silent_at is not None and now >= self._silent_at:
            self._silent_at = None
            return True
        return False

    async def _extend(self, extent: Extent, leader: LeaderStatus) -> Extent | None:
        """Extend ``extent`` to the position that the leader has settled, by reading only the new entries.

        Returns None if the log has to be opened again, as in a new epoch or a new segment.
        """
        found, size = extent.found, extent.format.segment_bytes
        if leader.epoch != extent.epoch:
            return None
        reads_on = leader.is_sparse and not await self._is_primary_at(extent)
        if leader.settled <= extent.end and not reads_on:
            return extent
        segment_end = Lsn((extent.end // size + 1) * size)
        if not found.recent or leader.settled >= segment_end:
            return None
        entries = await self._read_cheaply(extent, leader, segment_end if reads_on else leader.settled)
        if not leader.settled <= _end_of(extent, entries) < segment_end:
            return None
        return replace(extent, found=replace(found, recent=(*found.recent, *entries), tail=(*found.tail, *entries)))

    async def _read_cheaply(self, extent: Extent, leader: LeaderStatus, end: Lsn) -> list[LogObject]:
        """Read the new entries up to ``end`` from few stores, and from all if those lack a settled one.

        One authentic copy of a settled entry is enough. Only two stores show that there are no further entries.
        """
        stores = tuple(name for name in extent.stores if name != self._avoided)
        attempts = [(stores, _TWO_STORES_TIMEOUT_S)] if QUORUM <= len(stores) < len(extent.stores) else []
        if leader.idle_s and not leader.is_sparse:
            attempts.insert(0, ((next(self._turns)[0],), _ONE_STORE_TIMEOUT_S))
        for few, timeout_s in attempts:
            with suppress(ThreefoldError):
                entries = await self._read_entries(extent, end, few, timeout_s)
                if _end_of(extent, entries) >= leader.settled:
                    return entries
        return await self._read_entries(extent, end, extent.stores, _TIMEOUT_S)

    async def _read_entries(
        self, extent: Extent, end: Lsn, stores: tuple[str, ...], timeout_s: float
    ) -> list[LogObject]:
        """Read the entries after ``extent`` from these stores, up to ``end`` or to the first missing one."""
        codec, decisive = Codec(self._keyring, extent.format.log), min(len(stores), QUORUM)
        scope = Scope(stores, codec, self._clock.new_id(), decisive)
        procedure = _entries_after(scope, extent.found.recent[-1], end)
        return await Driver(self._stores, self._clock).run(procedure, timeout_s=timeout_s)


def _end_of(extent: Extent, entries: list[LogObject]) -> Lsn:
    """Return where the log ends with these further entries."""
    return entries[-1].header.end if entries else extent.end


def _entries_after(scope: Scope, last: LogObject, end: Lsn) -> Procedure[list[LogObject]]:
    """Read the entries that follow ``last`` in its epoch, up to the LSN ``end``.

    It stops before an entry that is missing or does not continue the previous one.
    """
    entries: list[LogObject] = []
    tried_bundle = -1
    while last.header.end < end:
        epoch, slot = last.header.epoch, last.header.slot + 1
        bundle = slot // scope.bundle_slots
        found: list[LogObject] = []
        if bundle != tried_bundle and end - last.header.end >= _MIN_BUNDLED_BYTES:
            tried_bundle = bundle
            bundles = yield from read_bundles(scope, epoch, [bundle])
            found = [entry for entry in bundles.get(bundle, ()) if entry.header.slot >= slot]
        if not found:
            stride = min(max(len(entries), 1), _MAX_SLOTS_AT_ONCE)
            views = yield from read_slots(scope, epoch, range(slot, slot + stride))
            found = [view.entry for view in views if view.entry is not None and view.entry.header.start < end]
        if not found:
            return entries
        for entry in found:
            if entry.header.link != last.digest or entry.header.start != last.header.end:
                return entries
            entries.append(entry)
            last = entry
    return entries

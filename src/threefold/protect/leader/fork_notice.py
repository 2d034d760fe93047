"""Lets the DRaaS server of a copy find and note an open fork (production/open_fork.py).

The copy may be the real production if the log's server was started from the very WAL that the copy has. The start of
that server has begun an epoch, so only the WAL at the beginning of epochs is compared. A clone of a running production
has left the log within an epoch, and notes nothing.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import datetime, timedelta
from math import inf
from typing import Final, NamedTuple

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.wal.common_records import end_of_common_records
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.timed_records import timed_records
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_comparison import wal_of_primary
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.stored_fork import StoredFork
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.quorum.recovery_reader import Extent, read_extent, read_wal

_COMPARED_BYTES: Final = 2**20  # after an epoch's start; both servers may have WAL that had not reached the log
_RENEW_S: Final = 3600.0
_CHECKPOINT_ROUNDING: Final = timedelta(seconds=1)
_MAX_HEADER_BYTES: Final = 40  # of a page; it lies between two records if the first one fills its page


class Parting(NamedTuple):
    """Where and when two servers were started from the same WAL."""

    lsn: Lsn
    at: datetime


def parting_at_start(log: bytes, copy: bytes, start: Lsn, segment_size: int) -> Parting | None:
    """Return where a copy has left the log, if the log's server was started there. Both WALs begin at ``start``.

    After a crash, that server's first record is the checkpoint of its recovery. After a clean shutdown, the checkpoint
    is common to both. The clone of a server that was running has that too, but needed a recovery of its own.
    """
    fork = end_of_common_records(log, copy, start, segment_size)
    if fork is None:
        return None
    in_log, in_copy = (list(timed_records(wal, start=start, segment_size=segment_size)) for wal in (log, copy))
    next_record = range(fork, fork + _MAX_HEADER_BYTES + 8)
    checkpoints = [each for each in in_log if each.shutdown and each.start in next_record]
    if not checkpoints and not any(each.shutdown and each.start in next_record for each in in_copy):
        common = [each for each in in_log if each.start < fork]
        checkpoints = [each for each in common[-1:] if each.shutdown]
    return Parting(fork, checkpoints[0].at + _CHECKPOINT_ROUNDING) if checkpoints else None


class ForkNotice:
    """Keeps the note of the copy whose replication slot for the stream is ``slot``."""

    def __init__(self, deps: LeaderContext, slot: str) -> None:
        self._deps = deps
        self._slot = slot
        self._stored = StoredFork(deps.stores, deps.keyring, deps.clock)
        self._fork: OpenFork | None = None
        self._is_known = False  # the search has ended, with or without a fork
        self._noted_at = -inf
        self._failure = ""

    async def keep(self, link: ReplicationLink) -> None:
        """Note or renew the open fork of the copy at ``link``, if it has one. A failure is retried by the next call."""
        try:
            if not self._is_known:
                await self._find(link)
            await self._renew()
        except ThreefoldError as error:
            if error.message != self._failure:
                self._deps.report("cannot note where this copy has left the log", level="warning", **error.for_log())
            self._failure = error.message

    async def _renew(self) -> None:
        """Write the note if there is one, and it is due."""
        deps = self._deps
        if self._fork is None or deps.clock.monotonic() - self._noted_at < _RENEW_S:
            return
        if await self._stored.note(replace(self._fork, seen_at=deps.clock.now())):
            self._noted_at = deps.clock.monotonic()

    async def _find(self, link: ReplicationLink) -> None:
        """Take the fork from this copy's earlier note, because its WAL may be gone by now. Otherwise search it."""
        noted, own_id = await self._stored.read_open(), self._deps.copy_id()
        if noted is not None and own_id and noted.copy == own_id:
            self._fork, self._is_known = noted, True
        else:
            await self._search(link)

    async def _search(self, link: ReplicationLink) -> None:
        """Compare the copy with each epoch that has begun since its last stream, until the two differ."""
        deps = self._deps
        identity, slot = await link.identify(), await link.read_slot(self._slot)
        if slot is None or slot.restart is None:
            self._is_known = True
            return
        extent = await read_extent(deps.stores, deps.keyring, deps.clock, hurried=True)
        if extent.system_identifier != identity.system_id:  # a copy from before an upgrade
            self._is_known = True
            return
        line = line_of(extent.part, identity.timeline)
        oldest = max(extent.start, slot.restart - slot.restart % extent.segment_size)
        for span in extent.found.spans[1:]:
            if span.timeline != line or not slot.restart <= span.start <= identity.flushed:
                continue
            start = Lsn(max(oldest, span.start - span.start % PAGE_BYTES - PAGE_BYTES))
            end = Lsn(span.start + _COMPARED_BYTES)
            log = await self._read_log(extent, start, min(end, extent.end))
            copy = await wal_of_primary(link.dsn, deps.clock, start, min(end, identity.flushed), identity.timeline)
            if log == copy and len(log) == end - start:
                continue
            if copy.startswith(log):  # the log's server has written nothing of its own yet
                return
            if parting := await asyncio.to_thread(parting_at_start, log, copy, start, extent.segment_size):
                now = deps.clock.now()
                self._fork = OpenFork(extent.part, int(parting.lsn), parting.at, deps.host, deps.copy_id(), now)
            break
        self._is_known = True

    async def _read_log(self, extent: Extent, start: Lsn, end: Lsn) -> bytes:
        """Read the log's WAL from ``start`` to ``end``."""
        deps = self._deps
        pieces = read_wal(deps.stores, deps.keyring, deps.clock, extent, start=start, end=end)
        return b"".join([data async for _, _, data in pieces])

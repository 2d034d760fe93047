"""Counts the commits that a new primary lacks, from the WAL that still has them.

`LossCounter` reads the log in the stores, and the primary only provides the names of its tables. Commits that exist
only on a replaced primary are counted from the WAL that its replication slot keeps.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Final

from threefold.features.undo.log.scanner import LogScanner
from threefold.features.undo.log.server_names import ServerNames
from threefold.features.undo.losses.tally import Fork, LossTally, fork_of_timelines, fork_of_wal
from threefold.features.undo.undo_session import LiveDatabase
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import NotFound, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.replication.connection import ReplicationLink, SystemIdentity
from threefold.postgres.wal.layout import parse_size
from threefold.postgres.wal.tablespace_records import same_but_for_tablespaces
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.leader.log_comparison import wal_of_primary
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.primary_judgement import SESSION
from threefold.protect.production.succession import Succession
from threefold.protect.reports.lost_commits import LossCount
from threefold.recover.plan.recovery_log import OpenLog, opened_log
from threefold.recover.plan.replay_plan import usable_snapshots
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.quorum.log_parts import line_of, timeline_of
from threefold.storage.quorum.recovery_reader import Extent, read_extent, read_wal
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.revisions import original
from threefold.storage.vault.stored_copy_records import read_copy_records

_MAX_BYTES_BEFORE_FORK: Final = 2**30  # how far back the first records of long transactions are read
_COMPARED_SEGMENTS: Final = 2  # a part begins in the segment that its primary was writing
_MAX_COMPARED_BYTES: Final = 2**26  # the compared WAL is in memory, and a segment can have 1 GB
_NAMES_TIMEOUT_S: Final = 30.0

_COMPARED_BYTES: Final = 8192
_OTHER_WAL: Final = "the log does not end with the WAL of this primary"
_PIECE_BYTES: Final = 16 * 2**20
_MAX_SECONDS: Final = 3.0  # a person waits for `status`; the count of more WAL is a lower bound


class LossCounter:
    """Counts which commits of an earlier part of the log the next primary lacks."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock

    async def count(self, part: EarlierPart, later: Sequence[int], conninfo: Callable[[], str]) -> LossCount:
        """Count the transactions and rows of ``part`` that the primary of the next part lacks.

        ``later`` has the numbers of the parts after it. ``conninfo`` gives the primary, for the names of its tables.
        Nothing is counted if a person chose the position of the fork. Raises Unavailable, Damaged or NotFound.
        """
        old, new = [
            await read_extent(self._stores, self._keyring, self._clock, part=each) for each in (part.number, later[0])
        ]
        timeline = timeline_of(new.found.spans[0].timeline if new.found.spans else new.found.timeline)
        history = parse_history(old.timeline, old.history_files.get(old.timeline))
        fork = fork_of_timelines(history, old.end, timeline, new.history_files.get(timeline))
        if fork.deliberate:
            return LossCount(str(fork.at), deliberate=True)
        with suppress(NotFound):  # pruned
            fork = await self._compare(old, new, fork, grows=len(later) == 1)
        gaps_end = (await read_copy_records(self._stores, self._keyring)).gap_ends.get(old.part, 0)
        names, scanner = await read_names(conninfo), LogScanner(self._open(old), NoProgress(), gaps_end)
        while True:
            start = scanner.start
            try:
                return replace(await _tally(scanner, names, fork), command=await self._command(old))
            except NotFound:  # the scanner skips pruned WAL from now on
                if scanner.start == start:
                    raise
                await scanner.skip_pruned()

    async def _compare(self, old: Extent, new: Extent, fork: Fork, *, grows: bool) -> Fork:
        """Refine the fork between two parts of the log, by comparing the WAL that both have before it.

        If that WAL differs, an earlier fork is returned. ``grows`` says that ``new`` is the newest part. Unavailable is
        then raised while it is too short for the comparison.
        """
        start, size = new.start, old.segment_size
        wanted = min(fork.at, start + _COMPARED_SEGMENTS * size, start + _MAX_COMPARED_BYTES)
        if not old.start <= start < wanted:
            return replace(fork, at=min(fork.at, start)) if not fork.exact else fork
        end = Lsn(min(wanted, new.end))
        ours, theirs = [await _read(self._open(each), start, end) for each in (old, new)]
        if not await asyncio.to_thread(same_but_for_tablespaces, ours, theirs, start=start, segment_size=size):
            return await asyncio.to_thread(fork_of_wal, ours, theirs, start, size)
        if end < wanted and grows:
            raise Unavailable(f"the new part of the log ends at {end}, and does not differ from the previous one yet")
        return replace(fork, exact=True) if end == fork.at else fork

    async def _command(self, old: Extent) -> str:
        """Return the command that recovers a copy with the lost commits, or "" if the part has no usable snapshot."""
        catalogue = await Vault(self._stores, self._keyring, self._clock).catalogue()
        usable = usable_snapshots(catalogue.summaries, old)
        if not usable:
            return ""
        snapshot = ([each for each in usable if not each.damaged_pages] or usable)[-1]
        return f"threefold recover --snapshot {original(snapshot.id)} --to {old.end} --into lost --start --port 5433"

    def _open(self, extent: Extent) -> OpenLog:
        """Return a reader of the WAL in the part of the log that ``extent`` describes."""
        return opened_log(self._stores, self._keyring, self._clock, lambda _: None, extent)


async def _read(log: OpenLog, start: Lsn, end: Lsn) -> bytes:
    """Read the log's WAL from ``start`` up to ``end`` into memory."""
    return b"".join([data async for _, _, data in log.read(start, end)])


async def read_names(conninfo: Callable[[], str]) -> ServerNames:
    """Read the names of the tables from the primary's catalogs, as far as it answers in time.

    Without an answer, tables have the names that the log gives them, or their numbers.
    """
    names = ServerNames()
    with suppress(ThreefoldError, TimeoutError):
        async with asyncio.timeout(_NAMES_TIMEOUT_S):
            await names.read_catalogs(LiveDatabase(conninfo()))
    return names


async def _tally(scanner: LogScanner, names: ServerNames, fork: Fork) -> LossCount:
    """Read a part of the log from shortly before ``fork`` to its end, and count the commits after the fork."""
    first = await scanner.open_since(fork.at) if fork.at > scanner.start else scanner.start
    start = max(first, scanner.start, fork.at - _MAX_BYTES_BEFORE_FORK)
    tally = LossTally(names, start, fork)
    async with aclosing(scanner.feed(tally, start, scanner.end)) as slices:
        async for _ in slices:
            pass
    return tally.result()


async def count_unstored(
    primary: PrimaryAddress, by: Succession, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock
) -> LossCount:
    """Count the primary's transactions after the end of its log, at which the succession ``by`` has replaced it.

    Raises ThreefoldError if that WAL is gone, or if the log has ended with the WAL of another server, such as a clone.
    """
    async with await ReplicationLink.connect(primary.dsn, application_name=SESSION) as link:
        identity = await link.identify()
    extent = await read_extent(stores, keyring, clock, hurried=True, part=by.part)
    line = line_of(by.part, identity.timeline)
    piece = next((each for each in extent.pieces() if each.timeline == line), None)
    if piece is None or identity.flushed < piece.end:
        raise NotFound(_OTHER_WAL)
    stored, segment_bytes = piece.end, extent.segment_size
    begin = Lsn(max(piece.start, stored - _COMPARED_BYTES))
    in_log = b"".join([data async for *_, data in read_wal(stores, keyring, clock, extent, start=begin, end=stored)])
    if in_log != await wal_of_primary(link.dsn, clock, begin, stored, identity.timeline):
        raise NotFound(_OTHER_WAL)
    return await _count(link.dsn, identity, stored, segment_bytes, clock)


async def count_after_succession(primary: PrimaryAddress, by: Succession, clock: Clock) -> LossCount:
    """Count like `count_unstored`, but without the stores. Raises ThreefoldError.

    The result is a lower bound: only the log can show that the primary has not left it earlier, as a clone does.
    """
    async with await ReplicationLink.connect(primary.dsn, application_name=SESSION) as link:
        identity, segment_bytes = await link.identify(), parse_size(await link.show("wal_segment_size"))
    if identity.timeline != by.replaced_timeline or identity.flushed < by.end:
        raise NotFound(_OTHER_WAL)
    return replace(await _count(link.dsn, identity, Lsn(by.end), segment_bytes, clock), exact=False)


async def _count(dsn: str, identity: SystemIdentity, stored: Lsn, segment_bytes: int, clock: Clock) -> LossCount:
    """Count the transactions in the primary's WAL after the position ``stored``."""
    start = stored - stored % segment_bytes  # transactions may have begun earlier
    tally = LossTally(await read_names(lambda: dsn), start, Fork(stored))
    position = tally.seek(int(start), segment_bytes)
    until = clock.monotonic() + _MAX_SECONDS
    while position < identity.flushed and clock.monotonic() < until:
        end = min(position + _PIECE_BYTES, identity.flushed)
        wal = await wal_of_primary(dsn, clock, Lsn(position), Lsn(end), identity.timeline)
        await asyncio.to_thread(tally.feed, wal)
        position = end
    return replace(tally.result(), exact=identity.flushed <= position)

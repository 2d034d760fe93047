"""Counts the commits that exist only on a replaced primary, from the WAL that its replication slot keeps."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from threefold.features.undo.losses.count import read_names
from threefold.features.undo.losses.fork import Fork
from threefold.features.undo.losses.tally import LossTally
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import NotFound
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import Identity, ReplicationLink
from threefold.postgres.wal.layout import parse_size
from threefold.protect.leader.comparison import wal_of_primary
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.judgement import SESSION
from threefold.protect.production.succession import Succession
from threefold.protect.reports.lost_commits import LossCount
from threefold.storage.quorum.parts import line_of
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.stores.store import ObjectStore

_COMPARED_BYTES: Final = 8192
_OTHER_WAL: Final = "the log does not end with the WAL of this primary"
_PIECE_BYTES: Final = 16 * 2**20
_MAX_SECONDS: Final = 3.0  # a person waits for `status`; the count of more WAL is a lower bound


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


async def _count(dsn: str, identity: Identity, stored: Lsn, segment_bytes: int, clock: Clock) -> LossCount:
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

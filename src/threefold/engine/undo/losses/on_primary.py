"""Counts the commits that exist only on a replaced primary, from the WAL that its replication slot keeps."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from threefold.engine.health.active_site import PrimaryAddress
from threefold.engine.health.loss import LossCount
from threefold.engine.production.judgement import SESSION
from threefold.engine.production.succession import Succession
from threefold.engine.protect.comparison import wal_of_primary
from threefold.engine.undo.losses.count import read_names
from threefold.engine.undo.losses.fork import Fork
from threefold.engine.undo.losses.tally import LossTally
from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.wal.layout import parse_size

_PIECE_BYTES: Final = 16 * 2**20
_MAX_SECONDS: Final = 3.0  # a person waits for `status`; the count of more WAL is a lower bound


async def count_unstored(primary: PrimaryAddress, by: Succession | None, clock: Clock) -> LossCount:
    """Count the primary's transactions after the last WAL that the stores have of it.

    ``by`` is the succession that has replaced it. Raises ThreefoldError if the primary no longer has that WAL.
    """
    async with await ReplicationLink.connect(primary.dsn, application_name=SESSION) as link:
        identity, slot = await link.identify(), await link.read_slot(primary.slot)
        segment_bytes = parse_size(await link.show("wal_segment_size"))
    if by is not None and by.replaced_timeline == identity.timeline:
        stored = Lsn(by.end)
    elif slot is not None and slot.restart is not None:
        stored = slot.restart
    else:
        raise NotFound("the primary has lost its replication slot")
    start = stored - stored % segment_bytes  # transactions may have begun earlier
    tally = LossTally(await read_names(lambda: link.dsn), start, Fork(stored))
    position = tally.seek(int(start), segment_bytes)
    until = clock.monotonic() + _MAX_SECONDS
    while position < identity.flushed and clock.monotonic() < until:
        end = min(position + _PIECE_BYTES, identity.flushed)
        wal = await wal_of_primary(link.dsn, clock, Lsn(position), Lsn(end), identity.timeline)
        await asyncio.to_thread(tally.feed, wal)
        position = end
    # A primary that ends before the log is an older clone, whose own commits begin at an unknown position.
    return replace(tally.result(), exact=stored <= identity.flushed <= position)

"""Decides whether the protection of a recovered database can continue from a stored snapshot.

That snapshot is the *base*. It serves if the log leads from it to the database, across the recovery's new timeline. A
second recovery then restores the same snapshot, and replays the log of both timelines. Prune keeps all of that, because
it is the newest usable snapshot.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from enum import StrEnum

from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.majority import QUORUM
from threefold.protect.reports.lost_data import DATABASE, read_integrity
from threefold.protect.snapshot.needed_log import SnapshotLog
from threefold.recover.plan.replay_plan import choose, usable_snapshots
from threefold.recover.plan.targets import Latest
from threefold.storage.quorum.recovery_reader import Extent
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import SnapshotCatalogue, Vault
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original


class StoredBase(StrEnum):
    """What the stores have for a recovery of the database that the log follows."""

    CURRENT = "current"  # a snapshot of its own timeline
    INHERITED = "inherited"  # a snapshot of an earlier timeline, and the log since then, on two stores
    ONE_COPY = "one-copy"  # the same, but only one store shows some of it, as after the loss of another
    MISSING = "missing"  # no snapshot leads to the database

    @property
    def protects(self) -> bool:
        """Return whether the protection is complete without a new snapshot."""
        return self in {StoredBase.CURRENT, StoredBase.INHERITED}


async def base_in_stores(vault: Vault, extent: Extent, catalogue: SnapshotCatalogue) -> StoredBase:
    """Find out what a recovery of the log's end would begin with. Raises Unavailable."""
    usable = usable_snapshots(catalogue.summaries, extent)
    if not usable:
        return StoredBase.MISSING
    if has_own_snapshot(usable, extent.part, extent.timeline):
        return StoredBase.CURRENT
    snapshot = choose(usable, extent, Latest()).snapshot
    integrity = await read_integrity(vault.stores, vault.keyring)
    if original(snapshot.id) in integrity.of(DATABASE).snapshots:
        return StoredBase.MISSING
    copies = min(len(catalogue.found_on[snapshot.id]), await _copies_of(vault, extent, snapshot))
    if copies >= QUORUM:
        return StoredBase.INHERITED
    return StoredBase.ONE_COPY if copies else StoredBase.MISSING


def has_own_snapshot(snapshots: Sequence[Summary], part: int, timeline: int) -> bool:
    """Decide whether one of the snapshots was taken in this part of the log, and on this timeline."""
    return any((each.part, each.timeline) == (part, timeline) for each in snapshots)


async def _copies_of(vault: Vault, extent: Extent, snapshot: Summary) -> int:
    """Count the stores that show the rarest pack of a snapshot, or the rarest segment after it. Raises Unavailable.

    The entries after the last segment are left out: a new leader copies them to a second store when it takes over.
    """
    try:
        manifest = await vault.manifest(snapshot.id)
    except (Damaged, NotFound):
        return 0
    log = SnapshotLog(vault.stores, extent, snapshot.start, extent.end)
    found = await asyncio.gather(
        vault.presence(packs.ends(manifest.places), enough=QUORUM), log.presence(enough=QUORUM)
    )
    return min((len(each.on) for objects in found for each in objects.values()), default=QUORUM)

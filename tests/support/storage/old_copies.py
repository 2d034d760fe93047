"""Pins snapshots of a stored history, and checks that each recovery point that the stores announce is whole."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from tests.support.storage.pruning import DAY
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, StoredData
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.targets import Immediate, Latest
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import SnapshotCatalogue, Vault
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.pinning import Pinning

WITH_GAPS = RetentionPolicy(pitr=2 * DAY, daily=6, grace=DAY, log_between_copies=False)


def pinning(stores: Mapping[str, ObjectStore]) -> Pinning:
    return Pinning(Vault(stores, KEYRING, CLOCK, read_timeout_s=0.5))


async def check_points(
    system: StoredData, needed: Collection[str], names: Collection[str] = NAMES
) -> SnapshotCatalogue:
    """Read the chunks and the WAL of the ``needed`` snapshots from these stores: without a gap, to the log's end."""
    stores = {name: system.stores[name] for name in names}
    vault = Vault(stores, KEYRING, CLOCK, read_timeout_s=0.5)
    catalogue, extent = await vault.catalogue(), await read_extent(stores, KEYRING, CLOCK)
    by_id = {each.id: each for each in catalogue.summaries}
    for name in needed:
        target = Immediate() if by_id[name].is_single else Latest()
        plan = choose(catalogue.summaries, extent, target, snapshot=name)
        pieces = read_wal(stores, KEYRING, CLOCK, extent, start=plan.start, end=plan.end)
        assert b"".join([data async for *_, data in pieces]) == system.wal[plan.start : plan.end]
        for chunk in (await vault.manifest(name)).known().items():
            await vault.chunks([chunk])
    return catalogue

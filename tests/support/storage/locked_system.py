"""Stored data with retention locks."""

from __future__ import annotations

import random
from collections.abc import Mapping
from datetime import timedelta

from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, SHORT_RETENTION, ManualClock
from tests.support.storage.stored_data import (
    KEYRING,
    NAMES,
    SEGMENT,
    T0,
    EpochWriter,
    StoredData,
    initialize_stores,
)
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.stores.locking import LockingStore
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.prune.prune import Prune, PruneReport
from threefold.upkeep.prune.renew import Renewal, RenewalResult


class LockedSystem:
    """A system with a daily snapshot on stores that lock objects for ``period``."""

    def __init__(self, period: timedelta) -> None:
        self.clock = ManualClock(T0, random.Random(7))
        self.period = period
        self.data = StoredData({name: MemoryStore(name, self.clock) for name in NAMES})
        self.stores: dict[str, ObjectStore] = {
            name: LockingStore(store, self.clock, period) for name, store in self.data.stores.items()
        }

    async def day(self, number: int) -> None:
        self.clock.at = T0 + number * DAY
        writer = await EpochWriter(self.stores).begin()
        await self.data.write(writer, 2 * SEGMENT)
        await writer.trim()
        await writer.end()
        begin = Lsn(number * 2 * SEGMENT + 100)
        summary = await self.data.snapshot(
            at=self.clock.at, start=begin, stop=Lsn(begin + 200), share=2 if number else 0, stores=self.stores
        )
        await self.renewal().snapshot(Vault(self.stores, KEYRING, self.clock), summary.id)

    def renewal(self, stores: Mapping[str, ObjectStore] | None = None) -> Renewal:
        return Renewal(stores or self.stores, NAMES, KEYRING, self.clock, SHORT_RETENTION, self.period)

    async def renew(self) -> RenewalResult:
        return await self.renewal().run_pass()

    async def prune(self, *, dry_run: bool = False) -> PruneReport:
        work = Prune(self.stores, KEYRING, self.clock, NoProgress(), SHORT_RETENTION, fork_bytes=SEGMENT)
        return await work.run(dry_run=dry_run)

    async def delete_everything(self) -> None:
        for store in self.data.stores.values():
            for key in list(store.objects):
                await store.delete([key])


async def locked_system(period: timedelta, days: int = 8) -> LockedSystem:
    made = LockedSystem(period)
    await initialize_stores(made.stores)
    for number in range(days):
        await made.day(number)
    return made

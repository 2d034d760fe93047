"""Prunes that are paused, or see only some of the stores."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from datetime import timedelta

from tests.support.storage.memory import MemoryStore
from tests.support.storage.pausing_store import PausingStore
from tests.support.storage.pruning import DAY, ManualClock, prune
from tests.support.storage.stored_data import T0, StoredData
from threefold.storage.stores.store import ObjectStore
from threefold.upkeep.prune.prune import PruneReport


class StoreView(MemoryStore):
    """The same store as another process sees it."""

    def __init__(self, of: MemoryStore) -> None:
        super().__init__(of.name)
        self.objects = of.objects


class AdvancingClock(ManualClock):
    """A clock that `sleep` moves."""

    async def sleep(self, seconds: float) -> None:
        self.at += timedelta(seconds=seconds)
        await asyncio.sleep(0)


async def upload(stores: Mapping[str, ObjectStore], bodies: Mapping[str, bytes]) -> None:
    for key, body in bodies.items():
        for store in stores.values():
            await store.create(key, body)


async def paused_prune(system: StoredData) -> tuple[asyncio.Task[PruneReport], asyncio.Event]:
    """A prune that pauses before its first delete until the event is set. Its objects were marked before."""
    await prune(system, T0 + 8 * DAY)
    deleting, resume = asyncio.Event(), asyncio.Event()
    plain = system.stores
    system.stores = {name: PausingStore(store, deleting, resume) for name, store in plain.items()}
    running = asyncio.create_task(prune(system, T0 + 10 * DAY))
    await deleting.wait()
    system.stores = plain
    return running, resume


def stores_with(stores: Mapping[str, MemoryStore], key: str) -> list[str]:
    return [name for name, store in stores.items() if key in store.objects]

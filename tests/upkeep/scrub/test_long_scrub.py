"""A scrub that takes longer than the grace period, so that its first listings are outdated."""

from __future__ import annotations

import asyncio

from tests.support.storage.interrupted_prunes import StoreView, stores_with
from tests.support.storage.memory import MemoryStore
from tests.support.storage.pausing_store import PausingStore
from tests.support.storage.pruning import DAY, ManualClock, history, prune
from tests.support.storage.stored_data import KEYRING, T0
from threefold.kernel.output.progress import NoProgress
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import Gone, ListedObject, Page, Unknown
from threefold.storage.vault.manifest import snapshot_key
from threefold.upkeep.scrub.scrub import Scrub


class PausesAtPacks(StoreView):
    """A store that pauses after the first list of packs."""

    def __init__(self, of: MemoryStore, reached: asyncio.Event, resume: asyncio.Event) -> None:
        super().__init__(of)
        self._reached, self._resume = reached, resume

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        page = await super().list(prefix, after=after, limit=limit)
        if prefix == "packs":
            self._reached.set()
            await self._resume.wait()
        return page


async def test_a_scrub_longer_than_the_grace_period_reports_no_pruned_objects_as_lost() -> None:
    """Otherwise it would report objects that prune deleted as lost, and their recovery points as unusable."""
    system = await history()
    reached, resume = asyncio.Event(), asyncio.Event()
    stores = {name: PausesAtPacks(store, reached, resume) for name, store in system.stores.items()}
    clock = ManualClock(T0 + 8 * DAY)
    running = asyncio.create_task(Scrub(stores, KEYRING, clock, HealthBook(list(stores)), NoProgress()).run_pass())
    await reached.wait()  # it has read which packs are needed
    await prune(system, T0 + 8 * DAY)
    assert (await prune(system, T0 + 10 * DAY)).deleted
    clock.at += 2 * DAY
    resume.set()
    report = await running
    assert report.lost == []
    assert report.unmended == []


async def test_a_listed_manifest_that_no_store_returns_is_lost() -> None:
    system = await history(3)
    key = snapshot_key(system.snapshots[1].id)

    class ListsMissing(StoreView):
        async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
            page = await super().list(prefix, after=after, limit=limit)
            if prefix != "snapshots" or not isinstance(page, Page):
                return page
            return Page(
                tuple(sorted((*page.objects, ListedObject(key, 400)), key=lambda each: each.key)), last=page.last
            )

    for store in system.stores.values():
        del store.objects[key]
    stores = {name: ListsMissing(store) if name == "S1" else store for name, store in system.stores.items()}
    report = await Scrub(stores, KEYRING, ManualClock(), HealthBook(list(stores)), NoProgress()).run_pass()
    assert report.lost == [key]


async def test_a_missing_pack_is_lost_even_if_its_manifest_cannot_be_read_again() -> None:
    system = await history(3)
    pack = (await system.vault().manifest(system.snapshots[2].id)).pack_keys()[-1]
    reached, resume = asyncio.Event(), asyncio.Event()

    class ManifestReadsFail(PausesAtPacks):
        async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
            if self._reached.is_set() and key.startswith("snapshots/"):
                return Unknown("timed out")
            return await super().read(key, start=start, length=length)

    stores = {name: ManifestReadsFail(store, reached, resume) for name, store in system.stores.items()}
    for store in system.stores.values():
        del store.objects[pack]
    running = asyncio.create_task(
        Scrub(stores, KEYRING, ManualClock(), HealthBook(list(stores)), NoProgress()).run_pass()
    )
    await reached.wait()
    resume.set()
    assert pack in (await running).lost


async def test_a_scrub_during_a_prune_restores_no_deleted_objects() -> None:
    """The scrub began when the packs were only marked."""
    system = await history()
    packs = [key for key in (await prune(system, T0 + 8 * DAY)).marked if key.startswith("packs/")]
    reached, resume = asyncio.Event(), asyncio.Event()
    stores = {name: PausesAtPacks(store, reached, resume) for name, store in system.stores.items()}
    clock = ManualClock(T0 + 8 * DAY)
    running = asyncio.create_task(Scrub(stores, KEYRING, clock, HealthBook(list(stores)), NoProgress()).run_pass())
    await reached.wait()
    deleting, resume_prune = asyncio.Event(), asyncio.Event()
    plain = dict(system.stores)
    system.stores = {**plain, "S2": PausingStore(plain["S2"], deleting, resume_prune)}
    pruning = asyncio.create_task(prune(system, T0 + 10 * DAY))
    await deleting.wait()
    clock.at += 2 * DAY
    resume.set()
    await running
    resume_prune.set()
    await pruning
    assert all(stores_with(plain, key) == [] for key in packs)

"""Prunes that run at the same time as snapshots and other prunes: each reported snapshot stays complete."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from datetime import timedelta

import pytest

from tests.support.sampling import sampled
from tests.support.storage.memory import MemoryStore
from tests.support.storage.pausing_store import PausingStore
from tests.support.storage.pruning import DAY, SHORT_RETENTION, ManualClock, check_restorable, history, prune
from tests.support.storage.stored_data import (
    KEYRING,
    SEGMENT,
    T0,
    EpochWriter,
    StoredData,
    check_unaffected,
    create_stored_data,
    keys_of,
)
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.stores.store import CreateResult, Gone, Page, Unknown
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Summary, snapshot_key
from threefold.storage.vault.retention import RetentionPolicy, kept
from threefold.upkeep.prune.prune import Prune


async def yield_control(number: int) -> None:
    for _ in range(number):
        await asyncio.sleep(0)


async def take_snapshot(
    system: StoredData, clock: ManualClock, *, fresh: int, share: int, pauses: Sequence[int] = (0, 0)
) -> Summary:
    """The steps of snapshot/run.py without PostgreSQL: upload the packs, publish the manifest, check for prunes."""
    begin = Lsn(max(len(system.wal) - SEGMENT - 500, 0))
    vault = Vault(system.stores, KEYRING, clock)
    summary, manifest, bodies = await system.drafted(
        at=clock.now(), start=begin, stop=Lsn(begin + 100), fresh=fresh, share=share
    )
    await yield_control(pauses[0])
    for key, body in bodies.items():
        for store in system.stores.values():
            await store.create(key, body)
    await yield_control(pauses[1])
    await vault.publish(manifest)
    await check_unaffected(vault, manifest)
    return summary


@pytest.mark.parametrize("second_prune", [False, True], ids=["one run", "another run ends first"])
async def test_a_snapshot_whose_pack_is_being_deleted_is_withdrawn(second_prune: bool) -> None:
    """A second run removes its own delete intent and the mark, but not the intent of the run that still deletes."""
    system = await history()
    clock = ManualClock(T0 + 9 * DAY)
    old = await system.vault().manifest(system.snapshots[0].id)
    unneeded = next(key for key in old.pack_keys() if key.startswith("packs/"))
    _, manifest, bodies = await system.drafted(at=clock.now(), start=Lsn(100), stop=Lsn(200), share=3)
    await prune(system, T0 + 8 * DAY)
    deleting, resume = asyncio.Event(), asyncio.Event()
    plain = dict(system.stores)
    system.stores = {name: PausingStore(store, deleting, resume) for name, store in plain.items()}
    late = type(manifest)(
        manifest.summary, manifest.files, (), [*manifest.names, *old.names], [*manifest.places, *old.places]
    )
    running = asyncio.create_task(prune(system, T0 + 10 * DAY))
    await deleting.wait()
    system.stores = plain
    vault = system.vault()
    for key, body in bodies.items():
        for store in system.stores.values():
            await store.create(key, body)
    await vault.publish(late)
    if second_prune:
        assert unneeded in (await prune(system, T0 + 10 * DAY)).spared
    with pytest.raises(Unavailable, match="prune"):
        await check_unaffected(vault, late)
    resume.set()
    await running
    assert unneeded not in system.stores["S1"].objects
    assert not any(late.summary.id in key for key in keys_of(system.stores, "snapshots/"))


async def test_a_run_that_was_suspended_for_a_day_deletes_nothing_more() -> None:
    """Its delete intent may have been removed since, and a new snapshot may use the objects."""
    system = await history()
    marked = (await prune(system, T0 + 8 * DAY)).marked
    deleting, resume = asyncio.Event(), asyncio.Event()
    clock = ManualClock(T0 + 10 * DAY)
    stores = {name: PausingStore(store, deleting, resume) for name, store in system.stores.items()}
    running = asyncio.create_task(
        Prune(stores, KEYRING, clock, NoProgress(), SHORT_RETENTION, fork_bytes=SEGMENT).run()
    )
    await deleting.wait()
    clock.at += DAY
    resume.set()
    report = await running
    assert report.away.keys() == system.stores.keys()
    packs = {key for key in marked if key.startswith("packs/")}
    assert packs <= system.stores["S1"].objects.keys()
    assert (await prune(system, T0 + 11 * DAY)).deleted
    assert keys_of(system.stores, "prune/") == []


async def test_chunks_in_marked_packs_are_not_reused() -> None:
    system = await history(3)
    known = {place.pack for place in (await system.vault().known_chunks()).values()}
    orphan = max(known)
    for store in system.stores.values():
        for snapshot in system.snapshots[1:]:
            store.objects.pop(snapshot_key(snapshot.id))
    assert orphan in {place.pack for place in (await system.vault().known_chunks()).values()}
    one = await prune(system, T0 + 50 * DAY)
    assert not any(key.endswith(orphan) for key in one.marked)  # the next snapshot may use it: it is not even marked


class DelayedStore(MemoryStore):
    def __init__(self, of: MemoryStore, chance: random.Random) -> None:
        super().__init__(of.name)
        self.objects = of.objects
        self._chance = chance

    async def _delay(self) -> None:
        for _ in range(self._chance.randrange(5)):
            await asyncio.sleep(0)

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        await self._delay()
        return await super().create(key, body)

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await self._delay()
        return await super().read(key, start=start, length=length)

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        await self._delay()
        if self._chance.random() < 0.01:
            return Unknown("timed out")
        page = await super().list(prefix, after=after, limit=limit)
        await self._delay()
        return page

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        for key in keys:
            await self._delay()
            await super().delete([key])
        return None


async def _run_concurrently(seed: int) -> tuple[int, int, int]:
    """Prune without a grace period during snapshots. Every reported snapshot must be restorable."""
    chance = random.Random(seed)
    system = await create_stored_data(epochs=1, each=3 * SEGMENT, snapshots=1)
    system.stores = {name: DelayedStore(store, chance) for name, store in system.stores.items()}
    clock = ManualClock(T0 + DAY, chance)
    policy = RetentionPolicy(
        pitr=timedelta(hours=chance.randrange(1, 20)), daily=chance.randrange(2), grace=timedelta(0)
    )
    counts = {"taken": 0, "withdrawn": 0, "deleted": 0}

    async def snapshots(rounds: int, slow: int) -> None:
        for _ in range(rounds):
            clock.at += timedelta(hours=chance.randrange(1, 30))
            try:
                pauses = chance.randrange(slow), chance.randrange(slow)
                fresh, share = chance.randrange(1, 3), chance.randrange(6)
                system.snapshots.append(await take_snapshot(system, clock, fresh=fresh, share=share, pauses=pauses))
                counts["taken"] += 1
            except (Unavailable, NotFound, Damaged):
                counts["withdrawn"] += 1
            await yield_control(chance.randrange(100))

    async def prunes() -> None:
        while True:
            try:
                report = await Prune(system.stores, KEYRING, clock, NoProgress(), policy, fork_bytes=SEGMENT).run()
                counts["deleted"] += sum(report.deleted.values())
            except (Unavailable, NotFound):
                pass
            await asyncio.sleep(0)

    async def lead() -> None:
        while True:
            writer = await EpochWriter(system.stores).begin()
            await system.write(writer, chance.randrange(400, 2 * SEGMENT))
            await writer.trim()
            await writer.end()
            await yield_control(chance.randrange(2000))

    background = [asyncio.create_task(work) for work in (prunes(), prunes(), lead())]
    try:
        await asyncio.wait_for(asyncio.gather(snapshots(10, 50), snapshots(4, 1000), snapshots(4, 1000)), 120)
    finally:
        for task in background:
            task.cancel()
        ended = await asyncio.gather(*background, return_exceptions=True)
    assert all(isinstance(end, asyncio.CancelledError) for end in ended), ended
    for name in kept(system.snapshots, policy, clock.now()):
        await check_restorable(system, next(each for each in system.snapshots if each.id == name))
    return counts["taken"], counts["withdrawn"], counts["deleted"]


@pytest.mark.parametrize("seed", sampled(range(6), quick=1))
async def test_concurrent_prunes_never_delete_needed_objects(seed: int) -> None:
    taken, _, deleted = await _run_concurrently(seed)
    assert min(taken, deleted) > 5  # enough of both happened; the few snapshots that collide with a prune are withdrawn

"""Simulates a fail-over's take-over while a store is emptied and goes on answering.

In the other worlds, an emptied store refuses the clients that knew its old content. A real store does not, so
`checked_fence` has to notice it. That function performs I/O, and therefore runs here on stores in memory.
"""

import asyncio
import random

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import ManualClock
from tests.support.storage.stored_data import KEYRING, EpochWriter, create_stored_data, keys_of
from threefold.features.failover.switching import switch
from threefold.kernel.errors import Unavailable
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.stores.store import Unknown

SEEDS = range(100)
REQUESTS = 60  # about as many as a take-over sends without faults


class Faults:
    """Empties S1 at one request, and silences each store for some requests. All stores share the count."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.requests, self.emptied_at = rng, 0, rng.randrange(REQUESTS)
        starts = {name: rng.randrange(2 * REQUESTS if name != "S2" else REQUESTS) for name in ("S1", "S2", "S3")}
        self.silences = {name: range(start, start + rng.randrange(REQUESTS)) for name, start in starts.items()}
        self.stores: dict[str, MemoryStore] = {}

    def store(self, name: str, objects: dict[str, bytes]) -> None:
        store = self.stores[name] = MemoryStore(name)
        store.objects = dict(objects)
        for method in ("create", "read", "list"):
            setattr(store, method, self._with_faults(name, getattr(store, method)))

    def _with_faults(self, name: str, perform):
        async def request(*arguments, **options):
            for _ in range(self.rng.randrange(4)):  # lets other requests overtake this one
                await asyncio.sleep(0)
            if self.requests == self.emptied_at:
                self.stores["S1"].objects.clear()
            self.requests += 1
            return Unknown("silent") if self.requests in self.silences[name] else await perform(*arguments, **options)

        return request


async def _no_surplus(*_) -> bytes:
    return b""


async def _lost_bytes(system, seed: int) -> int:
    """Fences as often as it takes. Returns how many confirmed bytes the fail-over, or a later reader, misses."""
    rng = random.Random(seed)
    faults, clock = Faults(rng), ManualClock(chance=rng)
    for name, store in system.stores.items():
        faults.store(name, store.objects)
    for _ in range(REQUESTS):
        try:
            fenced = await switch.set_fence(faults.stores, KEYRING, clock, _no_surplus, EntryCache())
        except Unavailable:
            continue
        faults.silences = dict.fromkeys(faults.stores, range(0))
        faults.stores["S1"].objects.clear()
        return system.settled - min(fenced.end, (await read_extent(faults.stores, KEYRING, clock)).end)
    raise AssertionError(f"seed {seed}: no take-over succeeds after the faults have ended")


@pytest.fixture
async def system():
    """A log whose last confirmed entry is only on S1 and S2."""
    system = await create_stored_data(epochs=1, each=300, snapshots=0)
    leader = await EpochWriter(system.stores).begin()
    await system.write(leader, 300)
    await leader.end()
    del system.stores["S3"].objects[keys_of(system.stores, "log/")[-1]]
    return system


async def test_no_confirmed_byte_is_lost(system) -> None:
    assert [seed for seed in SEEDS if await _lost_bytes(system, seed)] == []


async def test_a_take_over_without_the_check_is_detected(system, monkeypatch) -> None:
    monkeypatch.setattr(switch, "checked_fence", lambda driver, scope, *_: driver.run(fence(scope)))
    for seed in SEEDS:
        if await _lost_bytes(system, seed):
            return
    pytest.fail("no seed loses a confirmed byte")

"""A prune on stores whose quota is used up."""

from __future__ import annotations

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, check_restorable, history, prune
from tests.support.storage.stored_data import NAMES, T0, StoredData
from threefold.kernel.errors import Unavailable
from threefold.operations.upkeep.full_stores import measure_rooms
from threefold.storage.kinds import unknown_keys
from threefold.storage.stores.reserve import keep_reserves
from threefold.storage.stores.store import CreateResult, Full, Unknown


class StoreWithQuota(MemoryStore):
    """A store whose quota is what ``store`` holds now."""

    def __init__(self, store: MemoryStore) -> None:
        super().__init__(store.name)
        self.objects = store.objects
        self.quota = self.used()

    def used(self) -> int:
        return sum(map(len, self.objects.values()))

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        return Full("full") if self.used() + len(body) > self.quota else await super().create(key, body)

    async def write(self, key: str, body: bytes) -> None | Unknown:
        return Full("full") if self.used() + len(body) > self.quota else await super().write(key, body)


def use_up_room(system: StoredData, names: tuple[str, ...] = NAMES) -> None:
    system.stores.update({name: StoreWithQuota(system.stores[name]) for name in names})


async def test_the_reserve_takes_the_mark_and_the_intent_although_the_log_takes_all_freed_room() -> None:
    system = await history()
    await keep_reserves(system.stores)
    reserve = {key for key in system.stores["S1"].objects if key.startswith("probe/")}
    use_up_room(system)
    assert (await measure_rooms(system.stores, may_write=True)).full() == list(NAMES)
    marked = (await prune(system, T0 + 8 * DAY)).marked
    use_up_room(system)
    assert (await prune(system, T0 + 9 * DAY)).deleted == dict.fromkeys(NAMES, len(marked))
    await check_restorable(system, system.snapshots[-1], copies=3)
    assert reserve <= system.stores["S3"].objects.keys()  # two stores were enough
    system.stores["S1"].quota *= 2
    await keep_reserves(system.stores)
    assert reserve <= system.stores["S1"].objects.keys()
    assert unknown_keys(reserve) == []


async def test_without_an_intent_on_two_stores_nothing_is_deleted_and_the_error_says_what_to_do() -> None:
    system = await history()
    await prune(system, T0 + 8 * DAY)
    use_up_room(system, ("S1", "S2"))
    before = {name: set(store.objects) for name, store in system.stores.items()}
    with pytest.raises(Unavailable, match="no reserve is left on S1, S2") as raised:
        await prune(system, T0 + 9 * DAY)
    assert "raise the quota" in raised.value.hint
    assert all(before[name] <= store.objects.keys() for name, store in system.stores.items())
    system.stores["S1"].quota += 10_000
    assert (await prune(system, T0 + 9 * DAY)).deleted.keys() == set(NAMES)

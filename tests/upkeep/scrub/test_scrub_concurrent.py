"""Scrubs beside leaders: they never make a settled entry look absent, and do not report a trimmed one."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.scrubbing import damage, scrub
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, SEGMENT, EpochWriter, create_stored_data, keys_of
from tests.support.waiting import HANG_S
from threefold.kernel.errors import Damaged
from threefold.kernel.output.progress import NoProgress
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.objects import SEAL_BYTES, Codec
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import CreateResult, Gone, Unknown
from threefold.upkeep.scrub.repair import Repairer
from threefold.upkeep.scrub.scrub import Scrub


class DelayedStore(MemoryStore):
    """A store that answers late, and sometimes loses a request or a reply."""

    def __init__(self, of: MemoryStore, chance: random.Random, trimmed: set[str]) -> None:
        super().__init__(of.name)
        self.objects = of.objects
        self._chance = chance
        self.trimmed = trimmed

    async def delay(self) -> None:
        for _ in range(self._chance.randrange(4)):
            await asyncio.sleep(0)

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        await self.delay()
        if self._chance.random() < 0.02:
            return Unknown("the request was lost")
        answer = await super().create(key, body)
        await self.delay()
        return Unknown("the reply was lost") if self._chance.random() < 0.02 else answer

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await self.delay()
        return await super().read(key, start=start, length=length)

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        self.trimmed.update(keys)
        await self.delay()
        return await super().delete(keys)


class CheckedDeletes(DelayedStore):
    """The store as the scrub sees it. Each delete must be of an entry that two other stores have intact."""

    others: dict[str, CheckedDeletes]
    replaced = 0

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        await self.delay()
        (key,) = keys
        assert not key.startswith("epochs/")
        if key.startswith("log/"):
            intact = [name for name, store in self.others.items() if store is not self and is_intact_entry(store, key)]
            assert len(intact) == 2 or key in self.trimmed, (key, intact)
            assert len(self.objects.get(key, b"")) != SEAL_BYTES
        self.replaced += 1
        return await MemoryStore.delete(self, keys)


def is_intact_entry(store: MemoryStore, key: str) -> bool:
    try:
        return not Codec(KEYRING, 7).open(store.objects.get(key, b"")).is_seal
    except Damaged:
        return False


async def _run_concurrently(seed: int) -> int:
    """Leaders append, trim and replace each other while copies are damaged and scrubs run continuously."""
    chance = random.Random(seed)
    system = await create_stored_data(epochs=1)
    trimmed: set[str] = set()
    stores = {name: DelayedStore(store, chance, trimmed) for name, store in system.stores.items()}
    checked = {name: CheckedDeletes(store, chance, trimmed) for name, store in system.stores.items()}
    for store in checked.values():
        store.others = checked

    async def lead() -> None:
        for _ in range(3):
            writer = await EpochWriter(stores).begin()
            for _ in range(chance.randrange(1, 4)):
                await system.write(writer, chance.randrange(500, 6000))
                if chance.random() < 0.5:
                    await writer.trim()
            await writer.end()

    async def damage_copies() -> None:
        store = stores[chance.choice(NAMES)]  # only one store, so that nothing is lost
        while True:
            for _ in range(chance.randrange(60)):
                await asyncio.sleep(0)
            key = chance.choice(sorted(store.objects))
            if not key.startswith("beacons/") and key != object_keys.FORMAT:
                damage(store, key, chance.choice(["first byte", "last byte", "longer"]))

    async def scrubs() -> None:
        while True:
            await Scrub(checked, KEYRING, CLOCK, HealthBook(NAMES), NoProgress()).run_pass(fresh=True)

    background = [asyncio.create_task(work()) for work in (damage_copies, scrubs, scrubs)]
    try:
        await asyncio.wait_for(lead(), HANG_S)
    finally:
        for task in background:
            task.cancel()
        ended = await asyncio.gather(*background, return_exceptions=True)
    for end in ended:
        assert isinstance(end, asyncio.CancelledError), end
    await system.same_log()
    await (await EpochWriter(system.stores).begin()).end()  # the next leader finds the same log
    await system.same_log()
    return sum(store.replaced for store in checked.values())


async def test_concurrent_scrubs_never_make_settled_entries_look_absent() -> None:
    """How many copies one seed replaces depends on the machine's load, so seeds are added until there are enough."""
    replaced = 0
    for seed in range(100):
        replaced += await _run_concurrently(seed)
        if seed >= 11 and replaced > 20:
            return
    pytest.fail(f"only {replaced} copies were replaced, too few for a meaningful test")


@pytest.mark.parametrize(
    ("deleted_on", "damaged_on", "is_in_segment", "expected"),
    [
        (NAMES, None, True, []),
        (("S1",), None, True, []),
        (("S1", "S2"), "S3", True, [("S3", "damaged")]),
        (NAMES, None, False, [(name, "missing") for name in NAMES]),
        (("S1", "S2"), "S3", False, [("", "lost"), ("S1", "missing"), ("S2", "missing"), ("S3", "damaged")]),
    ],
)
async def test_an_entry_that_goes_after_the_listing_is_missing_only_if_no_segment_holds_it(
    monkeypatch, deleted_on, damaged_on, is_in_segment, expected
):
    system = await create_stored_data(epochs=0)
    writer = await EpochWriter(system.stores).begin()
    await system.write(writer, SEGMENT - 1000)
    entry = keys_of(system.stores, "log/")[1]
    read_copies, pending = Repairer.read_copies, {entry}

    async def read_after_the_trim(repairer, seen, **options):
        if seen.key in pending:
            pending.clear()
            await system.write(writer, SEGMENT if is_in_segment else 1)
            for name in deleted_on:
                await system.stores[name].delete([entry])
            if damaged_on:
                damage(system.stores[damaged_on], entry, "last byte")
        return await read_copies(repairer, seen, **options)

    monkeypatch.setattr(Repairer, "read_copies", read_after_the_trim)
    report = await scrub(system)
    await writer.end()
    assert not pending
    assert [(each.store, each.what) for each in report.findings] == expected
    assert all(("not needed" in each.why) == is_in_segment for each in report.findings)

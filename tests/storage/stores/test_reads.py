"""Hedged reads: their additional requests are limited, and a store that hangs does not delay them."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.waiting import delay
from threefold.kernel.clock import SystemClock
from threefold.storage.quorum.single_copies import SINGLE
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import Gone, Unknown

NAMES = ("S1", "S2", "S3")


class Slow(MemoryStore):
    def __init__(self, name: str, seconds: float) -> None:
        super().__init__(name)
        self.objects["k"] = b"x"
        self.seconds = seconds
        self.reads = 0

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        self.reads += 1
        await delay(self.seconds)
        return await super().read(key, start=start, length=length)


async def _accept(data: bytes) -> bytes:
    return data


async def _read(stores: dict[str, Slow], count: int, tasks: int) -> None:
    reader = Reader(stores, SystemClock(), lambda _: None)
    remaining = iter(range(count))

    async def work() -> None:
        for _ in remaining:
            assert await reader.read("k", _accept, length=1) == b"x"

    await asyncio.gather(*(work() for _ in range(tasks)))


@pytest.mark.usefixtures("virtual_time")
async def test_if_all_stores_are_slow_few_reads_are_repeated() -> None:
    """Each read takes longer than the delay after which the reader asks another store."""
    stores = {name: Slow(name, 0.9) for name in NAMES}
    await _read(stores, 200, 100)
    reads = sum(store.reads for store in stores.values())
    assert 200 < reads <= 200 * 1.05 + 16


@pytest.mark.usefixtures("virtual_time")
async def test_reads_of_a_hanging_store_are_repeated_at_another() -> None:
    stores = {"S1": Slow("S1", 3600), "S2": Slow("S2", 0.01), "S3": Slow("S3", 0.01)}
    async with asyncio.timeout(8):
        await _read(stores, 60, 8)
    assert sum(store.reads for store in stores.values()) <= 60 + 16


@pytest.mark.parametrize(("key", "is_noted"), [("log/k", True), (f"{SINGLE}/k", False)])
async def test_a_store_is_not_expected_to_have_a_single_copy(key: str, is_noted: bool) -> None:
    stores = {name: MemoryStore(name) for name in NAMES}
    stores["S3"].objects[key] = b"x"
    notes: list[str] = []
    assert await Reader(stores, SystemClock(), notes.append).read(key, _accept) == b"x"
    assert any("lacks" in note for note in notes) == is_noted

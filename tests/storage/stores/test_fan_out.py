"""A store that hangs is recognised after a second. Requests no longer wait for it until it answers again."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.requests import FanOut, Procedure, Read
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.observed import HANGS_S, ObservedStore
from threefold.storage.stores.store import Gone, Unknown

pytestmark = pytest.mark.usefixtures("virtual_time")

NAMES = ("S1", "S2", "S3")


class BlockableStore(MemoryStore):
    """A store that hangs while ``available`` is cleared. With ``refuses``, it fails immediately."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.objects["k"] = b"x"
        self.available = asyncio.Event()
        self.available.set()
        self.refuses = False

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        if self.refuses:
            return Unknown("connection refused")
        await self.available.wait()
        return await super().read(key, start=start, length=length)


def _three_stores() -> tuple[dict[str, BlockableStore], dict[str, ObservedStore]]:
    health, inner = HealthBook(NAMES), {name: BlockableStore(name) for name in NAMES}
    return inner, {name: ObservedStore(store, SystemClock(), health) for name, store in inner.items()}


async def _timed(stores: dict[str, ObservedStore]) -> tuple[set[str], float]:
    began = SystemClock().monotonic()
    return set(await answers_before_deadline(stores, lambda store: store.read("k"))), SystemClock().monotonic() - began


async def test_a_hanging_store_is_waited_for_once_until_it_answers() -> None:
    inner, stores = _three_stores()
    inner["S2"].available.clear()
    replies, took = await _timed(stores)
    assert replies == {"S1", "S3"}
    assert 0.9 < took < 2
    assert [stores[name].hangs for name in NAMES] == [False, True, False]
    replies, took = await _timed(stores)
    assert replies == {"S1", "S3"}
    assert took < 0.6
    inner["S2"].available.set()
    assert (await _timed(stores))[0] == set(NAMES), "its first reply does not count"
    assert not stores["S2"].hangs


async def test_a_store_that_fails_immediately_does_not_hang() -> None:
    inner, stores = _three_stores()
    inner["S2"].refuses = True
    for _ in range(3):
        await _timed(stores)
        await asyncio.sleep(HANGS_S / 2)
    assert not stores["S2"].hangs


async def test_a_store_without_requests_does_not_hang() -> None:
    _, stores = _three_stores()
    await _timed(stores)
    await asyncio.sleep(HANGS_S * 1.1)
    assert not any(store.hangs for store in stores.values())


@pytest.mark.parametrize("known", [True, False])
async def test_a_new_driver_does_not_wait_for_a_store_that_is_known_to_hang(known: bool) -> None:
    """Each step of a switch creates a driver, which would otherwise wait again."""
    inner, stores = _three_stores()
    inner["S1"].available.clear()
    if known:
        await _timed(stores)

    def two_replies() -> Procedure[int]:
        answers = yield FanOut(tuple(Read(name, "k") for name in NAMES), lambda answers: len(answers) >= 2, 0.8)
        return len(answers)

    began = SystemClock().monotonic()
    assert await Driver(stores, SystemClock()).run(two_replies()) == 2
    assert (SystemClock().monotonic() - began < 0.5) is known
    inner["S1"].available.set()


class DistantStore(MemoryStore):
    """A store with a latency of 0.25 s. With ``cut``, it never answers."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.objects["k"] = b"x"
        self.cut = False
        self.seconds = 0.25

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await asyncio.sleep(3600 if self.cut else self.seconds)
        return await super().read(key, start=start, length=length)


async def test_distant_stores_are_used_again_after_a_network_failure() -> None:
    """Each reply is too late for its own request, but shows that the store answers."""
    health, inner = HealthBook(NAMES), {name: DistantStore(name) for name in NAMES}
    stores = {name: ObservedStore(store, SystemClock(), health) for name, store in inner.items()}
    assert (await _timed(stores))[0] == set(NAMES)
    for store in inner.values():
        store.cut = True
    assert (await _timed(stores))[0] == set()
    for store in inner.values():
        store.cut = False
    assert (await _timed(stores))[0] == set(NAMES), "a store was skipped although fewer than two others answered"
    inner["S2"].cut = True
    await _timed(stores)
    inner["S2"].cut = False
    await asyncio.sleep(0.1)
    replies = [await _timed(stores) for _ in range(4)]
    assert replies[-1][0] == set(NAMES)


async def test_cancelled_and_large_reads_do_not_mark_a_store_as_hanging() -> None:
    inner, stores = {"S1": DistantStore("S1")}, {}
    inner["S1"].objects["packs/1"] = b"much"
    stores["S1"] = ObservedStore(inner["S1"], SystemClock(), HealthBook(NAMES))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(stores["S1"].read("k"), 0.05)
    await asyncio.sleep(HANGS_S * 1.1)
    assert not stores["S1"].hangs
    inner["S1"].seconds = HANGS_S * 1.5
    pack = asyncio.create_task(stores["S1"].read("packs/1"))
    await asyncio.sleep(HANGS_S * 1.2)
    assert not stores["S1"].hangs
    await pack


async def test_a_patient_request_waits_for_a_hanging_store() -> None:
    inner, stores = _three_stores()
    inner["S2"].available.clear()
    await _timed(stores)
    assert stores["S2"].hangs
    began = SystemClock().monotonic()
    await answers_before_deadline(stores, lambda store: store.read("k"), 0.6, wait_for_all=True)
    assert SystemClock().monotonic() - began > 0.5

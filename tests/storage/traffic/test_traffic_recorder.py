"""The traffic records in the stores are extended, and never replaced because of a late or unreadable reply."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.waiting import delay, outlast
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import NONCE_BYTES, Keyring
from threefold.protect.registry.feature_registry import Registry
from threefold.protect.registry.registration import registered
from threefold.storage.stores.health import HealthBook, StoreOperation
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import Gone, Unknown
from threefold.storage.traffic.request_counts import Count, TrafficRecord, key_of
from threefold.storage.traffic.traffic_recorder import TrafficRecorder, counts_beacon, read_record

NAMES = ("S1", "S2", "S3")
KEYRING, OTHER_KEYRING = Keyring(bytes(range(32))), Keyring(bytes(range(1, 33)))
CLOCK = SystemClock()
CELL = ("S1", "log entries", StoreOperation.CREATE)
KEY = key_of("protect")


class Slow(MemoryStore):
    """A memory store whose reads take ``seconds``."""

    seconds = 0.0

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await delay(self.seconds)
        return await super().read(key, start=start, length=length)


class System:
    """Three stores, and the traffic recorder of a ``protect`` process."""

    def __init__(self) -> None:
        self.stores = {name: Slow(name) for name in NAMES}
        health = HealthBook(NAMES)
        self.observed = {name: ObservedStore(store, CLOCK, health) for name, store in self.stores.items()}
        self.recorder = TrafficRecorder("protect", self.observed, health, KEYRING, CLOCK)

    async def store_record(self, keyring: Keyring, *names: str, beat: int = 7, count: int = 5_000_000) -> TrafficRecord:
        """Write a record of eight days to the stores ``names``."""
        record = TrafficRecord(beat=beat - 1)
        began = datetime.now(UTC) - timedelta(days=9)
        record.add(began, datetime.now(UTC) - timedelta(days=1), {CELL: Count(count)})
        record.beat = beat
        for name in names:
            await self.stores[name].write(KEY, counts_beacon("protect").encode(record, keyring, bytes(NONCE_BYTES)))
        return record

    async def send_requests(self) -> None:
        for store in self.observed.values():
            await store.create(f"log/{CLOCK.new_id()}", b"entry")

    async def stored_record(self, keyring: Keyring = KEYRING) -> TrafficRecord:
        for store in self.stores.values():
            store.seconds = 0.0
        return await read_record(self.stores, "protect", keyring)


def requests(record: TrafficRecord) -> int:
    return sum(cells[CELL].requests for cells in record.days.values() if CELL in cells)


@pytest.mark.usefixtures("virtual_time")
async def test_the_files_agent_registers_and_saves_its_counts_only_while_it_works() -> None:
    stores = System().observed
    recording = asyncio.create_task(TrafficRecorder("files", stores, HealthBook(NAMES), KEYRING, CLOCK).run())
    async with registered("files", stores, KEYRING, CLOCK):
        for _ in range(2):
            await CLOCK.sleep(5)
            before = stores["S1"].requests(*StoreOperation)
            await CLOCK.sleep(1900)
            assert stores["S1"].requests(*StoreOperation) == before
            await stores["S1"].create(f"files/journal/a/{CLOCK.new_id()}", b"entry")
        await CLOCK.sleep(5)
    recording.cancel()
    (agent,) = await Registry(stores, KEYRING, CLOCK).processes()
    assert agent.role == "files"
    assert CLOCK.now() - datetime.fromisoformat(agent.seen) < timedelta(seconds=10)
    days = (await read_record(stores, "files", KEYRING)).days.values()
    assert sum(cells.get(("S1", "files", StoreOperation.CREATE), Count()).requests for cells in days) == 2


async def test_a_late_reply_does_not_count_as_a_missing_record() -> None:
    system = System()
    before = await system.store_record(KEYRING, *NAMES)
    await system.send_requests()
    for store in system.stores.values():
        store.seconds = 1.3
    await system.recorder.flush()
    assert await system.stored_record() == before
    await system.recorder.flush()  # the next flush adds the missing counts
    after = await system.stored_record()
    assert (requests(after), after.beat, after.since) == (5_000_001, 8, before.since)


@pytest.mark.usefixtures("virtual_time")
async def test_a_store_that_hangs_does_not_delay_the_last_counts() -> None:
    system = System()
    await system.send_requests()
    system.stores["S2"].seconds = 60
    system.observed["S2"].presume_silent()
    began = CLOCK.monotonic()
    await system.recorder.flush()
    assert CLOCK.monotonic() - began < 0.5
    assert requests(await system.stored_record()) == 1
    await system.observed["S2"].read(KEY)
    assert not system.observed["S2"].hangs


async def test_an_old_record_on_one_store_does_not_replace_unread_newer_ones() -> None:
    system = System()
    before = await system.store_record(KEYRING, "S1", "S2", beat=90)
    await system.store_record(KEYRING, "S3", beat=2, count=1)  # S3 has been unavailable since
    await system.send_requests()
    system.stores["S1"].seconds = system.stores["S2"].seconds = 1.3
    await system.recorder.flush()
    assert await system.stored_record() == before


async def test_a_record_with_another_key_is_not_overwritten() -> None:
    system = System()
    before = await system.store_record(OTHER_KEYRING, *NAMES)
    await system.send_requests()
    await system.recorder.flush()
    assert await system.stored_record(OTHER_KEYRING) == before


@pytest.mark.parametrize(("unavailable", "written"), [((), True), (("S3",), True), (("S2", "S3"), False)])
async def test_the_first_record_needs_two_stores_without_one(unavailable: tuple[str, ...], written: bool) -> None:
    system = System()
    await system.send_requests()
    for name in unavailable:
        system.stores[name].seconds = 1.3
    await system.recorder.flush()
    assert requests(await system.stored_record()) == (1 if written else 0)


async def test_a_new_record_begins_with_its_first_count() -> None:
    system = System()
    await outlast(0.01)
    await system.send_requests()
    await system.recorder.flush()
    first = await system.stored_record()
    for store in system.stores.values():
        await store.delete([KEY])
    await outlast(0.01)
    await system.send_requests()
    await system.recorder.flush()
    second = await system.stored_record()
    assert requests(second) == 1
    assert second.since >= first.until

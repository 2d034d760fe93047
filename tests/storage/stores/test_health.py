from __future__ import annotations

import asyncio

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.waiting import forever
from threefold.kernel.clock import SystemClock
from threefold.storage.stores.health import WINDOW, HealthBook, StoreOperation
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import Gone, Unknown

READ, CREATE = StoreOperation.READ, StoreOperation.CREATE


def _book(**seconds: float) -> HealthBook:
    book = HealthBook(["S1", "S2", "S3"])
    for name, each in seconds.items():
        for at in range(40):
            book.record(name, READ, each, 8192, None, float(at))
    return book


def test_percentiles_cover_the_recent_requests() -> None:
    book = HealthBook(["S1"])
    for number in range(1, 101):
        book.record("S1", CREATE, number / 1000, 100, None, 0.0)
    (health,) = book.snapshot(1.0)
    (latency,) = health.latencies
    assert (latency.operation, latency.samples) == (CREATE, 100)
    assert latency.p50 == pytest.approx(0.050)
    assert latency.p99 == pytest.approx(0.099)
    (later,) = book.snapshot(WINDOW + 2)
    assert later.latencies[0].samples == 0


def test_large_transfers_do_not_count_as_latency() -> None:
    book = _book(S1=0.01, S2=0.01, S3=0.01)
    book.record("S1", READ, 30.0, 64 << 20, None, 40.0)
    assert book.snapshot(40)[0].latencies[0].p99 == pytest.approx(0.01)


def test_an_answer_ends_a_row_of_failures() -> None:
    book = HealthBook(["S1"])
    for error, in_a_row in (("S1 answered 503", 1), ("S1 did not answer in time", 2), (None, 0)):
        book.record("S1", READ, 5.0, 0, error, 0.0)
        assert book.snapshot(0.0)[0].consecutive_failures == in_a_row
    assert book.failures("S1") == 2


async def test_traffic_is_counted_by_operation_and_purpose() -> None:
    book = HealthBook(["S1"])
    store = ObservedStore(MemoryStore("S1"), SystemClock(), book)
    await store.create("log/1/1", b"12345")
    await store.create("log/1/1", b"12345")
    await store.create("beacons/a", b"1")
    await store.write("beacons/a", b"22")
    await store.read("log/1/1")
    await store.read("log/1/2")
    await store.list("log")
    await store.delete(["log/1/1", "log/1/2"])
    counted = {
        (one.operation.value, one.purpose): (one.requests, one.unknown, one.bytes_out, one.bytes_in)
        for one in store.traffic()
    }
    assert counted == {
        ("create", "beacons"): (1, 0, 1, 0),
        ("create", "log"): (2, 0, 10, 0),
        ("delete", "log"): (1, 0, 0, 0),
        ("list", "log"): (1, 0, 0, 0),
        ("read", "log"): (2, 0, 0, 5),
        ("write", "beacons"): (1, 0, 2, 0),
    }
    (health,) = book.snapshot(SystemClock().monotonic())
    assert (health.requests, health.failures) == (8, 0)


class _Stuck(MemoryStore):
    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await forever()
        return b""

    async def create(self, key: str, body: bytes) -> Unknown:
        return Unknown("S1 answered 503")


@pytest.mark.usefixtures("virtual_time")
async def test_failures_and_cancelled_reads_are_counted() -> None:
    book = HealthBook(["S1"])
    store = ObservedStore(_Stuck("S1"), SystemClock(), book)
    assert await store.create("log/1", b"x") == Unknown("S1 answered 503")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(store.read("wal/1"), 0.05)
    (health,) = book.snapshot(SystemClock().monotonic())
    assert (health.requests, health.failures) == (2, 1)
    assert health.consecutive_failures == 1  # the cancelled read is neither a success nor a failure
    assert health.latencies[0].p50 == pytest.approx(0.05, abs=0.001)
    assert {(one.operation, one.purpose, one.unknown) for one in store.traffic()} == {
        (CREATE, "log", 1),
        (READ, "wal", 0),
    }

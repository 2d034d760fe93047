"""On a narrow line, the copies that commits wait for go first, and no byte is sent twice."""

import asyncio

import pytest

from tests.support.storage.files import memory_set
from tests.support.storage.memory import MemoryStore
from tests.support.storage.narrow_line import NarrowLine
from tests.support.waiting import delay
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.storage.line.carrier import Rules, Urgency, is_watched, report_progress
from threefold.storage.line.sharing import background_rules, in_background, the_line
from threefold.storage.stores.copy_order import awaited_bytes
from threefold.storage.vault.uploads import create_with_retry

pytestmark = pytest.mark.usefixtures("virtual_time")

CLOCK = SystemClock()
RATE = 250e3
BODY = bytes(3_000_000)
COPY_S = len(BODY) / RATE


def behind_line(rate=RATE):
    line = NarrowLine(rate)
    return line, memory_set(store=line.store)


async def copies_of_time(work):
    """Returns how many copies the line could have carried during ``work``."""
    began = CLOCK.monotonic()
    await work
    return (CLOCK.monotonic() - began) / COPY_S


async def upload(stores, packs, *, awaited):
    async with stores.uploads(awaited=awaited) as uploads:
        for number in range(packs):
            await uploads.put(f"packs/{awaited}{number}", BODY)
        await uploads.finish()
    return uploads.missing


async def test_commits_wait_for_two_copies_and_the_third_follows():
    line, stores = behind_line()
    assert await copies_of_time(upload(stores, 4, awaited=True)) == pytest.approx(8, rel=0.05)
    await delay(5 * COPY_S)
    assert [len(each.objects) for each in stores.stores.values()] == [5, 5, 5]
    assert line.sent == 12 * len(BODY)


@pytest.mark.parametrize("answer_s", [0.6, 1.5])
@pytest.mark.parametrize("size", [200_000, 900_000])
async def test_stores_that_are_slow_to_answer_get_their_creates_together(size, answer_s):
    class SlowToAnswer(MemoryStore):
        async def create(self, key, body):
            await delay(answer_s)
            return await super().create(key, body)

    stores = memory_set(store=SlowToAnswer)
    await stores.put("first", bytes(size))
    began = CLOCK.monotonic()
    await asyncio.gather(*(stores.put(f"next{number}", bytes(size)) for number in range(8)))
    assert CLOCK.monotonic() - began == pytest.approx(answer_s, abs=0.2)
    await stores.close()


async def test_copies_that_are_held_back_leave_room_for_those_of_small_entries(monkeypatch):
    monkeypatch.setattr("threefold.storage.vault.uploads._MAX_BYTES", len(BODY))
    _, stores = behind_line()
    stores.stores["S3"].own_rate = RATE / 10
    await stores.put("large", BODY)
    await stores.put("small", bytes(10_000))
    await stores.close()
    assert "small" in stores.stores["S3"].objects


async def test_on_a_fast_line_all_copies_begin_together():
    _, stores = behind_line(1e9)
    await stores.put("first", BODY)
    stores.stores["S1"].own_rate = stores.stores["S2"].own_rate = 0
    putting = asyncio.create_task(stores.put("second", BODY))
    await delay(0.01)
    assert all("second" in each.creates for each in stores.stores.values())
    putting.cancel()


@pytest.mark.parametrize(("own_rate", "refusals", "first"), [(0, 0, 2), (RATE / 20, 0, 3.1), (RATE, 9, 4)])
async def test_the_spare_replaces_a_dead_slow_or_refusing_store(own_rate, refusals, first):
    _, stores = behind_line()
    stores.stores["S1"].own_rate, stores.stores["S1"].refusals = own_rate, refusals
    assert await copies_of_time(stores.put("one", BODY)) == pytest.approx(first, rel=0.1)
    assert await copies_of_time(stores.put("two", BODY)) == pytest.approx(2, rel=0.1)
    await stores.close()


async def test_a_background_upload_pauses_for_commits_and_then_continues():
    line, stores = behind_line()
    background = asyncio.create_task(upload(stores, 2, awaited=False))
    await delay(COPY_S)
    assert await copies_of_time(stores.put("entry", BODY)) == pytest.approx(2, rel=0.1)
    assert await background == {}
    await delay(2 * COPY_S)
    assert line.sent == 9 * len(BODY)


async def test_a_slow_store_gets_whole_packs_or_none():
    line, stores = behind_line(4 * RATE)
    stores.stores["S3"].own_rate = RATE / 2
    missing = await upload(stores, 8, awaited=False)
    assert list(missing) == ["S3"]
    assert line.sent == (24 - len(missing["S3"])) * len(BODY)


async def test_a_third_copy_that_another_process_has_made_is_not_sent():
    line, stores = behind_line()
    stores.stores["S3"].objects["entry"] = BODY
    await stores.put("entry", BODY)
    await delay(COPY_S)
    assert line.sent == 2 * len(BODY)


async def test_a_write_may_take_any_time_but_fails_without_two_stores():
    _, stores = behind_line(RATE / 6)
    assert await stores.put("slow", BODY)
    stores.stores["S1"].own_rate = stores.stores["S2"].own_rate = 0
    failing = asyncio.create_task(stores.put("never", BODY))
    await delay(COPY_S)
    assert awaited_bytes(stores.stores.values()) == 0, "the line is not to blame"
    with pytest.raises(Unavailable):
        await failing


async def test_a_failure_at_the_end_of_a_long_create_is_retried():
    store = NarrowLine(RATE).store("S1")
    store.refusals = 1
    await create_with_retry(store, "pack", BODY, CLOCK, timeout_s=COPY_S / 2)
    assert "pack" in store.objects


async def test_a_paused_create_waits_or_trickles():
    line = NarrowLine(RATE)
    store, paused = line.store("S1"), True

    async def create():
        async with in_background(store, len(BODY)):
            await store.create("segment", BODY)

    with background_rules(Rules(paused=lambda: paused)):
        creating = asyncio.create_task(create())
    await delay(COPY_S)
    assert line.sent == 0
    paused = False
    await delay(COPY_S / 2)
    paused = True
    await delay(COPY_S)
    assert 0.5 < line.sent / len(BODY) < 0.55
    paused = False
    await creating
    assert line.sent == len(BODY)


async def test_the_progress_that_a_client_reports_gives_the_rate_of_the_line():
    store = NarrowLine(RATE).store("S1")
    async with the_line().turn(store, len(BODY), lambda: Urgency.AWAITED):
        for _ in range(30):
            report_progress(int(RATE / 10), crowded=True)
            await delay(0.1)
        assert the_line().rate == pytest.approx(RATE, rel=0.1)


async def test_a_task_that_inherits_the_context_of_a_transfer_is_not_slowed_down():
    async def entry_is_watched():
        return is_watched()

    store = NarrowLine(RATE).store("S1")
    async with in_background(store, len(BODY)):
        assert is_watched()
        assert not await asyncio.create_task(entry_is_watched())


async def test_stores_that_keep_refusing_whole_uploads_are_not_taken_for_a_full_line():
    _, stores = behind_line()
    stores.stores["S1"].refusals = stores.stores["S2"].refusals = 1000
    failing = asyncio.create_task(stores.put("never", BODY))
    await delay(7 * COPY_S)
    for _ in range(10):
        assert awaited_bytes(stores.stores.values()) == 0
        await delay(1)
    with pytest.raises(Unavailable):
        await failing


async def test_a_long_write_in_the_background_neither_delays_commits_nor_is_said_to():
    _, stores = behind_line(RATE / 5)
    manifest = asyncio.create_task(stores.put("manifest", BODY, awaited=False))
    await delay(11 * COPY_S)
    assert awaited_bytes(stores.stores.values()) == 0
    assert await stores.put("entry", BODY[:1_000_000])
    assert not manifest.done()
    assert await manifest
    await stores.close()


@pytest.mark.parametrize(("prompt", "lags"), [((), True), (("S2", "S3"), False)])
async def test_a_store_away_from_the_site_does_not_lag_behind_one_at_the_site(prompt, lags):
    line = NarrowLine(RATE)
    stores = memory_set(store=lambda name: MemoryStore(name) if name == "S1" else line.store(name))
    stores.prompt = prompt
    stores.stores["S3"].own_rate = 0.45 * RATE
    await stores.put("entry", BODY)
    async with stores.uploads(awaited=True) as uploads:
        for key in ("pack", "next"):
            await uploads.put(key, BODY)
            await uploads.settle()
        assert bool({"entry", "pack"} - stores.stores["S3"].objects.keys()) is lags
    await stores.close()


async def test_the_only_distant_store_gets_all_of_a_large_upload():
    line = NarrowLine(RATE)
    stores = memory_set(store=lambda name: line.store(name) if name == "S3" else MemoryStore(name))
    stores.prompt = ["S3"]
    async with stores.uploads(awaited=True) as uploads:
        for number in range(20):
            await uploads.put(f"pack{number}", BODY)
        await uploads.settle()
    await stores.put("entry", b"small")
    await delay(25 * COPY_S)
    assert stores.stores["S3"].objects.keys() == stores.stores["S1"].objects.keys()
    await stores.close()

"""A spared store has its entries in short bundles. Readers, take-overs, filling, scrub and trim all know that."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.storage.scrubbing import damage, scrub
from tests.support.storage.stored_data import (
    CLOCK,
    KEYRING,
    SEGMENT,
    EpochWriter,
    StoredData,
    initialize_stores,
    keys_of,
)
from tests.support.waiting import outlast
from threefold.kernel.errors import Damaged
from threefold.protect.leader.fill import fill
from threefold.storage.quorum.object_keys import FORMAT, bundled_slot_keys, short_bundle_key, slot_key
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.stores.store import Unknown
from threefold.storage.terms import BUNDLE_PERIOD_S, StoreTerms
from threefold.storage.verification import verify_object

pytestmark = pytest.mark.usefixtures("virtual_time")

BUNDLED = slot_key(1, 20)


class Spared(StoredData):
    async def commits(self, count):
        for _ in range(count):
            await self.write(self.leading, 10)

    async def bundle(self):
        await outlast(BUNDLE_PERIOD_S + 0.1)
        await self.leading.settled()

    def on_s1(self, prefix):
        return keys_of({"S1": self.stores["S1"]}, prefix)

    async def wal_of(self, *names):
        stores = {name: self.stores[name] for name in names}
        extent = await read_extent(stores, KEYRING, CLOCK, timeout_s=5)
        read = read_wal(stores, KEYRING, CLOCK, extent, start=extent.start, end=extent.end)
        return b"".join([data async for _, _, data in read])

    async def fill_s1(self, **options):
        target, *sources = self.stores.values()
        return await fill(target, sources, KEYRING, self.leading.scope.codec, lambda *_: True, **options)


@pytest.fixture
async def here(virtual_time):
    """S1 has slots 1 to 8, and two bundles up to slot 80."""
    here = Spared()
    await initialize_stores(here.stores)
    here.leading = await EpochWriter(here.stores).begin(terms={"S1": StoreTerms(5.0)})
    for _ in range(2):
        await here.commits(40)
        await here.bundle()
        here.leading.appender.dispatcher.bundler._last_cut_at = CLOCK.monotonic()  # as without the pause
    assert here.on_s1("bundles") == [short_bundle_key(1, range(9, 41)), short_bundle_key(1, range(41, 81))]
    assert len(here.on_s1("log")) == 9
    yield here
    await here.leading.end()


@pytest.mark.parametrize("later_epoch", [False, True])
async def test_the_spared_store_alone_has_the_log(here, later_epoch):
    if later_epoch:
        await (await EpochWriter(here.stores).begin()).end()
    assert await here.wal_of("S1") == here.wal


@pytest.mark.parametrize("request_name", ["list", "read"])
async def test_a_failed_request_does_not_end_the_log_of_one_store(here, request_name, monkeypatch):
    real, failures = getattr(here.stores["S1"], request_name), [Unknown("time-out")] * 2

    async def fail_at_first(key, **options):
        is_short = "/s" in key + options.get("after", "")
        return failures.pop() if failures and is_short else await real(key, **options)

    monkeypatch.setattr(here.stores["S1"], request_name, fail_at_first)
    assert await here.wal_of("S1") == here.wal
    assert not failures


@pytest.mark.parametrize("other", ["S2", "S3"])
async def test_two_stores_have_everything_without_the_bundles(here, other):
    await here.commits(10)
    await here.stores["S1"].delete(here.on_s1("bundles"))
    assert await here.wal_of("S1", other) == here.wal


@pytest.mark.parametrize("how", ["middle byte", "removed"])
async def test_a_bundle_saves_an_entry_whose_other_copies_are_gone(here, how):
    damage(here.stores["S3"], BUNDLED, how)
    assert await here.wal_of("S1", "S3") == here.wal


async def test_a_take_over_copies_only_unbundled_entries_and_those_in_one_round_trip(here, monkeypatch):
    await here.commits(60)
    await here.leading.end()
    create = here.stores["S1"].create

    async def slowly(key, body):
        await CLOCK.sleep(0.1)
        return await create(key, body)

    monkeypatch.setattr(here.stores["S1"], "create", slowly)
    began = CLOCK.monotonic()
    after = await EpochWriter({name: here.stores[name] for name in ("S1", "S3")}).begin()
    assert CLOCK.monotonic() - began < 1.5
    assert after.appender.settled == len(here.wal)
    assert bundled_slot_keys(here.on_s1("bundles")).isdisjoint(here.on_s1("log"))
    assert slot_key(1, 140) in here.on_s1("log")
    await after.end()


async def test_filling_copies_only_what_no_bundle_brings(here):
    await here.commits(10)
    assert (await here.fill_s1(pending=lambda: here.leading.appender.dispatcher.pending_keys("S1"))).objects == 0
    assert (await here.fill_s1()).objects == 10
    damage(here.stores["S2"], BUNDLED, "removed")
    assert (await here.fill_s1()).objects == 1


async def test_a_store_that_is_filled_from_the_spared_one_alone_gets_the_bundled_entries(here):
    spared, emptied, codec = here.stores["S1"], here.stores["S2"], here.leading.scope.codec
    await here.leading.end()
    format_body = emptied.objects[FORMAT]
    await emptied.delete(list(emptied.objects))
    assert (await fill(emptied, [spared], KEYRING, codec, lambda *_: True)).complete
    await emptied.create(FORMAT, format_body)
    after = await EpochWriter({"S1": spared, "S2": emptied}).begin()
    await after.end()
    assert after.appender.settled == len(here.wal)


async def test_a_store_is_not_complete_if_a_bundle_of_its_only_source_is_damaged(here):
    spared, emptied = here.stores["S1"], here.stores["S2"]
    await emptied.delete(list(emptied.objects))
    damage(spared, here.on_s1("bundles")[0], "middle byte")
    done = await fill(emptied, [spared], KEYRING, here.leading.scope.codec, lambda *_: True)
    assert (done.complete, done.damaged) == (False, (here.on_s1("bundles")[0],))


async def test_a_scrub_accepts_bundles_and_waits_for_the_open_one(here):
    await here.commits(10)
    await asyncio.gather(scrub(here), here.bundle())
    assert len(here.on_s1("log")) == 9


async def test_a_scrub_replaces_a_damaged_bundle_by_its_entries(here):
    damage(here.stores["S1"], here.on_s1("bundles")[0], "middle byte")
    await scrub(here)
    assert len(here.on_s1("log")) == 41
    assert await here.wal_of("S1") == here.wal


async def test_a_scrub_repairs_a_damaged_entry_whose_third_copy_is_bundled(here):
    damage(here.stores["S2"], BUNDLED, "middle byte")
    await scrub(here)
    assert here.stores["S2"].objects[BUNDLED] == here.stores["S3"].objects[BUNDLED]


async def test_a_scrub_repairs_an_entry_that_only_a_bundle_has_intact(here):
    body = here.stores["S2"].objects[BUNDLED]
    damage(here.stores["S2"], BUNDLED, "middle byte")
    damage(here.stores["S3"], BUNDLED, "removed")
    await scrub(here)
    assert [store.objects[BUNDLED] for store in here.stores.values()] == [body] * 3


async def test_a_trim_deletes_only_the_bundles_that_a_segment_covers(here):
    await here.write(here.leading, SEGMENT)
    await here.bundle()
    *_, straddling = here.on_s1("bundles")
    await here.leading.trim()
    assert here.on_s1("bundles") == [straddling]
    assert await here.wal_of("S1") == here.wal


async def test_a_bundle_is_valid_only_under_its_own_key(here):
    key, codec = here.on_s1("bundles")[0], here.leading.scope.codec
    body = here.stores["S1"].objects[key]
    assert verify_object(key, body, KEYRING, codec)
    with pytest.raises(Damaged):
        verify_object(short_bundle_key(1, range(9, 42)), body, KEYRING, codec)

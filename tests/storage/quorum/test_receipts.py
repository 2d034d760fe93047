"""A store has to show what it has last confirmed: after a new connection, and to the reader of a beacon."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, SEGMENT, EpochWriter, StoredData, initialize_stores
from tests.support.waiting import outlast
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.notes import Doubt
from threefold.protect.reports import rollbacks
from threefold.recover.before.rolled_back import without_rolled_back
from threefold.storage.quorum.object_keys import FORMAT, slot_key
from threefold.storage.quorum.receipts import rollback_reason
from threefold.storage.quorum.trim import trim
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import Unknown, Unreadable

pytestmark = pytest.mark.usefixtures("virtual_time")


class Server(MemoryStore):
    reconnections = 0
    reads = 0
    failure = None

    async def read(self, key, **options):
        self.reads += 1
        await asyncio.sleep(0)
        return self.failure or await super().read(key, **options)

    def restart(self, image=None):
        self.objects = dict(self.objects if image is None else image)
        self.reconnections += 1


class System(StoredData):
    async def offer(self):
        """Offers an entry while S3 is away, and returns whether it is confirmed."""
        self.leading.appender.drop("S3")
        self.leading.writer.offer(b"x" * 10)
        await outlast(30)
        return self.leading.appender.settled == self.leading.appender.received

    def beacon(self):
        receipts = self.leading.appender.receipts.by_store()
        return SimpleNamespace(epoch=1, receipts={str(NAMES.index(name)): keys for name, keys in receipts.items()})

    async def find(self, beacon, monkeypatch, stores=None):
        async def read_leader(*_):
            return beacon

        monkeypatch.setattr(rollbacks, "read_leader", read_leader)
        return await rollbacks.read_voters(stores or self.stores, KEYRING, CLOCK)


@pytest.fixture
async def here(virtual_time):
    """Slots 1 and 2 are on all stores, and ``image`` has S1 as it was after slot 1."""
    here = System({name: Server(name) for name in NAMES})
    await initialize_stores(here.stores)
    here.leading = await EpochWriter(here.stores).begin()
    await here.write(here.leading, 10)
    here.image = dict(here.stores["S1"].objects)
    await here.write(here.leading, 10)
    yield here
    await here.leading.end()


async def test_an_open_connection_needs_no_check_and_a_new_one_needs_one(here):
    server = here.stores["S1"]
    before = server.reads
    await here.write(here.leading, 1500)
    assert server.reads == before
    server.restart()
    assert await here.offer()
    assert await here.offer()
    assert server.reads == before + 1


async def test_a_store_that_lacks_only_its_last_entry_confirms_nothing(here):
    here.stores["S1"].restart(here.image)
    assert not await here.offer()
    assert here.leading.writer.gate.rolled_back == {"S1": slot_key(1, 2)}


async def test_a_client_with_a_new_access_key_counts_as_a_new_connection():
    first, second = Server("S1"), Server("S1")
    first.reconnections = second.reconnections = 1
    store = ObservedStore(first, CLOCK, HealthBook(["S1"]))
    before = store.reconnections
    await store.use(second)
    assert store.reconnections != before


async def test_a_failed_check_counts_for_nothing_and_is_repeated(here):
    server = here.stores["S1"]
    server.restart()
    server.failure = Unknown("time-out")
    assert not await here.offer()
    assert not here.leading.writer.gate.rolled_back
    server.failure = None
    assert await here.offer()


async def test_an_unreadable_receipt_is_no_roll_back(here):
    here.stores["S1"].restart()
    here.stores["S1"].failure = Unreadable("permission denied")
    assert await here.offer()


async def test_commits_go_on_if_each_request_opens_a_connection(here, monkeypatch):
    server = here.stores["S1"]
    monkeypatch.setattr(Server, "reconnections", property(lambda each: each.reads + len(each.objects)))
    assert await here.offer()
    assert await here.offer()
    assert slot_key(1, 4) in server.objects


async def test_a_trim_keeps_the_receipt_of_a_store_that_lags(here):
    leading = here.leading
    leading.appender.drop("S1")
    await here.write(leading, 2 * SEGMENT)
    await leading._driver.run(trim(leading.scope, (), 1, leading.appender.covered, leading.appender.receipts.last))
    assert [key for key in here.stores["S1"].objects if key.startswith("log/")] == [slot_key(1, 0), slot_key(1, 2)]
    assert slot_key(1, 2) not in here.stores["S2"].objects


async def test_a_trim_lists_from_the_lowest_entry_that_the_last_one_has_found(here, monkeypatch):
    leading, starts, listed_after = here.leading, {}, []
    list_page = Server.list

    async def noting(store, prefix, *, after="", **options):
        if store is here.stores["S2"] and prefix.startswith("log"):
            listed_after.append(after)
        return await list_page(store, prefix, after=after, **options)

    async def write_and_trim(receipts):
        await here.write(leading, 2 * SEGMENT)
        await leading._driver.run(trim(leading.scope, (), 1, leading.appender.covered, receipts, starts))
        return leading.appender.covered[1]

    monkeypatch.setattr(Server, "list", noting)
    first = await write_and_trim({"S1": slot_key(1, 2)})
    await write_and_trim({"S1": slot_key(1, 2)})
    last = await write_and_trim({})
    assert listed_after == ["", slot_key(1, 0), slot_key(1, first - 1)]
    for store in here.stores.values():
        assert [key for key in store.objects if slot_key(1, 0) < key < slot_key(1, last)] == []


@pytest.mark.parametrize("names", [NAMES, ("S2", "S3", "S1")])
async def test_a_beacon_shows_the_roll_back_under_any_name(here, names, monkeypatch):
    here.stores["S1"].restart(here.image)
    found = await here.find(here.beacon(), monkeypatch, dict(zip(names, here.stores.values(), strict=True)))
    assert found.rolled_back == {names[0]: rollback_reason(slot_key(1, 2))}
    assert found.members.keys() == set(names[1:])


async def test_the_beacon_of_an_earlier_epoch_shows_it_too(here, monkeypatch):
    beacon = here.beacon()
    await (await EpochWriter({name: here.stores[name] for name in ("S2", "S3")}).begin()).end()
    here.stores["S1"].restart(here.image)
    assert (await here.find(beacon, monkeypatch)).members.keys() == {"S2", "S3"}


async def test_it_keeps_its_vote_if_the_others_are_no_quorum(here, monkeypatch):
    here.stores["S1"].restart(here.image)
    here.stores["S2"].failure = Unknown("time-out")
    found = await here.find(here.beacon(), monkeypatch)
    assert (found.members.keys(), found.rolled_back.keys()) == ({"S1", "S3"}, {"S1"})


async def test_a_silent_or_emptied_store_is_not_rolled_back(here, monkeypatch):
    del here.stores["S1"].objects[FORMAT]
    here.stores["S2"].failure = Unknown("time-out")
    found = await here.find(here.beacon(), monkeypatch)
    assert (found.rolled_back, found.members.keys()) == ({}, {"S3"})


@pytest.mark.parametrize("by_next_leader", [False, True])
async def test_a_trim_after_the_beacon_is_no_roll_back(here, by_next_leader, monkeypatch):
    beacon = here.beacon()
    if by_next_leader:
        await here.leading.end()
        here.leading = await EpochWriter(here.stores).begin()
    await here.write(here.leading, 2 * SEGMENT)
    await here.leading.trim()
    assert slot_key(1, 2) not in here.stores["S1"].objects
    found = await here.find(beacon, monkeypatch)
    assert (found.rolled_back, found.members.keys()) == ({}, set(NAMES))


async def test_a_segment_shows_the_roll_back_when_the_last_entry_may_be_trimmed(here, monkeypatch):
    await here.write(here.leading, 2 * SEGMENT)
    beacon = here.beacon()
    await here.write(here.leading, 2 * SEGMENT)
    await here.leading.trim()
    here.stores["S1"].restart(here.image)
    assert "it lacks wal/" in (await here.find(beacon, monkeypatch)).rolled_back["S1"]


async def test_a_slow_log_does_not_clear_a_store_that_lacks_its_receipt(here, monkeypatch):
    async def too_slow(*_, **__):
        raise Unavailable("too few stores answered")

    here.stores["S1"].restart(here.image)
    monkeypatch.setattr(rollbacks, "read_extent", too_slow)
    with pytest.raises(Unavailable):
        await here.find(here.beacon(), monkeypatch)

    parts = SimpleNamespace(stores=here.stores, keyring=KEYRING, clock=CLOCK)
    async with without_rolled_back(parts, None, is_latest=True) as (_, notes):
        assert [type(each) for each in notes] == [Doubt]

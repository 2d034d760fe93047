"""The quorum log on real storage servers, with a stalled writer, stale listings and changed objects."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator

import pytest

from tests.support.storage.server_process import BUCKET, KEY, SECRET, Launch
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, SEGMENT, EpochWriter, flip_bit, initialize_stores
from tests.support.waiting import HANG_S, until
from threefold.kernel.errors import Damaged
from threefold.storage.quorum import object_keys, recovery_reader
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.quorum.slot_view import Keep
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.store import ABSENT, ObjectStore, Page

Stores = dict[str, ObjectStore]


@pytest.fixture
async def stores(launch: Launch) -> AsyncIterator[Stores]:
    options = {"access_key_id": KEY, "secret_access_key": SECRET, "log_timeout": HANG_S}
    found = {
        name: open_store(StoreConfig(name, f"s3://{BUCKET}/log", endpoint=launch(name).endpoint, **options))
        for name in NAMES
    }
    await initialize_stores(found)
    yield found
    for store in found.values():
        await store.close()


async def _all_have(leader: EpochWriter, key: str) -> bool:
    answers = [await store.read(key) for store in leader.stores.values()]
    return all(isinstance(each, bytes) for each in answers)


async def _append(leader: EpochWriter, size: int) -> bytes:
    """Appends random WAL, and returns it when all stores have its entries and segments."""
    wal = os.urandom(size)
    leader.writer.offer(wal)
    if segments := leader.appender.received // SEGMENT:
        await until(lambda: _all_have(leader, object_keys.segment_key(1, segments - 1)), "last segment")
    await until(lambda: leader.appender.idle, "WAL on all stores")
    return wal


async def _write_epoch(stores: Stores, size: int) -> bytes:
    leader = await EpochWriter(stores).begin()
    wal = await _append(leader, size)
    await leader.trim()
    await leader.end()
    return wal


async def _read(stores: Stores) -> bytes:
    extent = await read_extent(stores, KEYRING, CLOCK)
    parts = read_wal(stores, KEYRING, CLOCK, extent, start=extent.start, end=extent.end)
    return b"".join([data async for _, _, data in parts])


async def test_a_stalled_writer_finds_its_seal_after_a_trim(stores: Stores) -> None:
    stalled = await EpochWriter(stores).begin()
    wal = await _append(stalled, 700)
    wal += await _write_epoch(stores, 2 * SEGMENT)
    assert [await store.read(object_keys.slot_key(1, 1)) for store in stores.values()] == [ABSENT] * 3

    stalled.writer.offer(b"too late")
    await until(lambda: stalled.appender.fenced or stalled.appender.settled > 700, "outcome of the entry")
    await stalled.end()
    assert stalled.appender.settled == 700, "the writer of an ended epoch has settled an entry"
    assert await _read(stores) == wal


async def test_stale_listings_hide_no_part_of_the_log(stores: Stores, monkeypatch: pytest.MonkeyPatch) -> None:
    wal = await _write_epoch(stores, SEGMENT + 700)
    for store in stores.values():
        listing = await store.list("")
        assert isinstance(listing, Page)

        async def stale(prefix: str, *, after: str = "", listing: Page = listing, **_: object) -> Page:
            return Page(tuple(e for e in listing.objects if e.key.startswith(prefix) and e.key > after), last=True)

        monkeypatch.setattr(store, "list", stale)
    wal += await _write_epoch(stores, 700)
    assert await _read(stores) == wal, "the reader lacks settled WAL"


async def test_an_extent_without_wal_has_the_same_positions(stores: Stores) -> None:
    await _write_epoch(stores, SEGMENT + 700)
    await _write_epoch(stores, 700)
    whole = await read_extent(stores, KEYRING, CLOCK)
    lean = await read_extent(stores, KEYRING, CLOCK, keeps=Keep.HEADER)
    assert (lean.pieces(), lean.found.segment) == (whole.pieces(), whole.found.segment)
    assert {each.payload + each.body for each in lean.found.recent if each.header.slot} == {b""}


async def test_a_reader_with_little_memory_gets_the_same_wal(stores: Stores, monkeypatch: pytest.MonkeyPatch) -> None:
    wal = await _write_epoch(stores, 2 * SEGMENT + 700) + await _write_epoch(stores, 700)
    monkeypatch.setattr(recovery_reader, "is_memory_short", lambda: True)
    assert await _read(stores) == wal
    assert (await read_extent(stores, KEYRING, CLOCK)).found.recent[-1].body == b""


async def test_a_changed_segment_is_never_returned(stores: Stores) -> None:
    """Each copy is overwritten through its server, so that the server's own checksum is valid."""
    wal = await _write_epoch(stores, 2 * SEGMENT + 700)
    key = object_keys.segment_key(1, 0)
    body = await stores["S1"].read(key)
    assert isinstance(body, bytes)
    changed = flip_bit(body, len(body) // 2)
    for name in ("S1", "S2"):
        assert await stores[name].write(key, changed) is None
    assert await _read(stores) == wal, "the reader has returned a damaged copy"

    assert await stores["S3"].write(key, changed) is None
    with pytest.raises(Damaged):
        await _read(stores)

"""Damaged objects of the log: another store's copy is used and reported. Without one, the read fails."""

from __future__ import annotations

import os

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import EpochWriter, initialize_stores
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.recovery_reader import _LogBytes, read_extent, read_wal
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import Gone, Unknown

KEYRING = Keyring(bytes(range(32)))
WRITER = "0123456789abcdef" * 2
SEGMENT = 4096
WAL = os.urandom(SEGMENT + 1000)


def _stores() -> dict[str, MemoryStore]:
    """Three equal stores with one segment, which the first entry filled, and two later entries."""
    codec = Codec(KEYRING, 7)
    before = codec.encode(Header(ObjectKind.START, 1, 0, WRITER, 1, Lsn(0), Lsn(0)), encode_start((), b""))
    segment = codec.encode(Header(ObjectKind.SEGMENT, 1, 2, WRITER, 1, Lsn(0), Lsn(SEGMENT)), WAL[:SEGMENT])
    objects = {
        object_keys.epoch_key(1): b"writer",
        object_keys.slot_key(1, 0): before.body,
        object_keys.segment_key(1, 0): segment.body,
    }
    for slot, (start, end) in enumerate(((0, SEGMENT), (SEGMENT, SEGMENT + 400), (SEGMENT + 400, len(WAL))), 1):
        header = Header(ObjectKind.ENTRY, 1, slot, WRITER, 1, Lsn(start), Lsn(end), before.digest)
        before = codec.encode(header, WAL[start:end])
        objects[object_keys.slot_key(1, slot)] = before.body
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    for number, store in enumerate(stores.values()):
        store.objects.update(objects)
        found = Format(7, KEYRING.key_id, str(number), SEGMENT, SEGMENT)
        store.objects[object_keys.FORMAT] = found.encode()
    return stores


def _damage(store: MemoryStore, key: str) -> None:
    body = bytearray(store.objects[key])
    body[-20] ^= 1
    store.objects[key] = bytes(body)


async def _read(stores: dict[str, MemoryStore]) -> tuple[bytes, list[str]]:
    notes: list[str] = []
    clock = SystemClock()
    extent = await read_extent(stores, KEYRING, clock, notes.append, timeout_s=1)
    wal = read_wal(stores, KEYRING, clock, extent, start=extent.start, end=extent.end, note=notes.append)
    return b"".join([data async for _, _, data in wal]), notes


async def test_an_intact_log_is_read_without_notes() -> None:
    assert await _read(_stores()) == (WAL, [])


@pytest.mark.parametrize("key", [object_keys.slot_key(1, 2), object_keys.slot_key(1, 3), object_keys.segment_key(1, 0)])
async def test_a_damaged_copy_is_skipped_and_reported(key: str) -> None:
    stores = _stores()
    _damage(stores["S1"], key)
    data, notes = await _read(stores)
    assert data == WAL
    assert notes == [f"{key} is damaged on S1: another store's copy is used"]


@pytest.mark.parametrize("may_stop", [False, True])
async def test_a_short_read_that_may_stop_fetches_nothing_ahead(
    monkeypatch: pytest.MonkeyPatch, may_stop: bool
) -> None:
    stores, clock, started, read = _stores(), SystemClock(), [], _LogBytes.read
    monkeypatch.setattr(_LogBytes, "read", lambda log, part: started.append(part) or read(log, part))
    extent = await read_extent(stores, KEYRING, clock)
    wal = read_wal(stores, KEYRING, clock, extent, start=extent.start, end=extent.end, may_stop=may_stop)
    await anext(wal)
    await wal.aclose()
    assert len(started) == (1 if may_stop else 2)


async def test_several_damaged_copies_are_reported_together() -> None:
    stores = _stores()
    for slot in (2, 3):
        _damage(stores["S1"], object_keys.slot_key(1, slot))
    data, notes = await _read(stores)
    assert data == WAL
    assert notes == [f"{object_keys.slot_key(1, 2)} and 1 more are damaged on S1: another store's copy is used"]


async def test_an_entry_with_one_intact_copy_is_read() -> None:
    stores = _stores()
    for name in ("S1", "S2"):
        _damage(stores[name], object_keys.slot_key(1, 2))
    data, notes = await _read(stores)
    assert data == WAL
    assert len(notes) == 2


@pytest.mark.parametrize("key", [object_keys.slot_key(1, 2), object_keys.segment_key(1, 0)])
async def test_an_object_without_an_intact_copy_is_never_skipped(key: str) -> None:
    stores = _stores()
    for store in stores.values():
        _damage(store, key)
    with pytest.raises((Damaged, Unavailable)):
        await _read(stores)


class _FailsOnce(MemoryStore):
    """A store whose first reply is an error."""

    failed = False
    delay_s = 0.0

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        if not self.failed:
            self.failed = True
            await SystemClock().sleep(self.delay_s)
            return Unknown("503")
        return await super().read(key, start=start, length=length)


class _UnreachableStore(MemoryStore):
    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("cannot be reached")


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("delay_s", [0, 5], ids=["error", "time-out"])
async def test_with_one_store_unreachable_a_single_error_of_another_is_retried(delay_s: float) -> None:
    stores = _stores()
    flaky = _FailsOnce("S2")
    flaky.delay_s = delay_s
    flaky.objects = dict(stores["S2"].objects)
    stores |= {"S1": _UnreachableStore("S1"), "S2": flaky}
    extent = await read_extent(stores, KEYRING, SystemClock(), timeout_s=5)
    assert extent.end == len(WAL)


async def test_two_unreachable_stores_are_reported() -> None:
    stores = _stores()
    stores |= {"S1": _UnreachableStore("S1"), "S2": _UnreachableStore("S2")}
    with pytest.raises(Unavailable, match="only S3 answers with the log"):
        await read_extent(stores, KEYRING, SystemClock(), timeout_s=5)


async def test_a_log_without_a_history_file_is_reported_as_damaged() -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    await initialize_stores(stores)
    writer = await EpochWriter(stores, timeline=2).begin()
    await writer.append(os.urandom(100))
    await writer.end()
    with pytest.raises(Damaged, match="the history file of timeline"):
        await read_extent(stores, KEYRING, SystemClock(), timeout_s=5)

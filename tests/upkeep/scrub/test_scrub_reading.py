"""A scrub with failing reads: a transmission error, an incomplete reply or no reply does not prove damage."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from tests.support.storage.file_history import SilentStore
from tests.support.storage.memory import MemoryStore
from tests.support.storage.scrubbing import damage, scrub
from tests.support.storage.stored_data import KEYRING, T0, StoredData, create_stored_data, flip_bit, keys_of
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.stores.store import Gone, Unknown, Unreadable
from threefold.upkeep.scrub import scrub as scrub_module
from threefold.upkeep.scrub.repair import Defect
from threefold.upkeep.scrub.scrub_record import COMPLETE_KEY, FINDINGS_MAX, ScrubRecord, read_record
from threefold.upkeep.scrub.scrub_words import last_scrub, verdict


class UnreliableReads(MemoryStore):
    """A store that damages the bytes of one key in transit ``times`` times, or reports that it cannot read them."""

    damaged_key: str = ""
    times = 1
    deleted = 0
    unreadable = False

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        body = await super().read(key, start=start, length=length)
        if key == self.damaged_key and isinstance(body, bytes):
            if self.unreadable:
                return Unreadable("S2 answered 500 ObjectDamaged")
            if self.times > 0:
                self.times -= 1
                return flip_bit(body, len(body) - 1)
        return body

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        self.deleted += len(keys)
        self.unreadable = False
        return await super().delete(keys)


def replace_s2(system: StoredData) -> UnreliableReads:
    store = UnreliableReads("S2")
    store.objects = system.stores["S2"].objects
    system.stores["S2"] = store
    return store


async def test_an_object_that_was_damaged_in_transit_is_not_deleted() -> None:
    system = await create_stored_data()
    store = replace_s2(system)
    store.damaged_key = object_keys.segment_key(1, 1)
    (finding,) = (await scrub(system)).findings
    assert "intact when read again" in finding.why
    assert store.deleted == 0


async def test_an_object_that_the_store_reports_as_damaged_is_replaced() -> None:
    system = await create_stored_data()
    store = replace_s2(system)
    store.damaged_key, store.unreadable = object_keys.segment_key(1, 1), True
    (finding,) = (await scrub(system)).findings
    assert finding.mended
    assert store.deleted == 1


class IncompleteReads(MemoryStore):
    """Like our storage server with a bad block: the status shows it only if it is the first block of the request."""

    key, block = "", 4096

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        body = await super().read(key, start=start, length=length)
        bad = len(self.objects.get(key, b"")) * 2 // 3 // self.block
        if key != self.key or not isinstance(body, bytes) or not body:
            return body
        blocks = range(start // self.block, (start + len(body) - 1) // self.block + 1)
        if blocks[0] == bad:
            return Unreadable("S2 answered 500 ObjectDamaged")
        return Unknown("S2 sent half an answer") if bad in blocks else body

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        self.key = ""
        return await super().delete(keys)


async def test_the_bad_block_of_a_large_object_is_located() -> None:
    system = await create_stored_data(snapshots=0)
    await system.snapshot(at=T0, start=Lsn(100), stop=Lsn(300), fresh=200, share=0)
    store = IncompleteReads("S2")
    store.objects = system.stores["S2"].objects
    system.stores["S2"] = store
    (store.key,) = keys_of(system.stores, "packs/")
    (finding,) = (await scrub(system)).findings
    assert (finding.what, finding.mended) == ("damaged", True)
    assert "ObjectDamaged" in finding.why


class UnavailableStore(MemoryStore):
    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("down") if key != object_keys.FORMAT else await super().read(key)


async def test_objects_on_an_unavailable_store_are_neither_missing_nor_lost() -> None:
    system = await create_stored_data()
    down = UnavailableStore("S3")
    down.objects = system.stores["S3"].objects
    system.stores["S3"] = down
    (pack, *_) = keys_of(system.stores, "packs/")
    for name in ("S1", "S2"):
        damage(system.stores[name], pack, "cut")
    report = await scrub(system)
    assert report.lost == []  # S3 may have it
    assert report.away == {"S3": "down"}
    assert {each.store for each in report.findings if each.key == pack} == {"S1", "S2"}


@pytest.mark.usefixtures("virtual_time")
async def test_a_scrub_without_a_store_is_not_complete() -> None:
    system = await create_stored_data()
    system.stores["S3"] = SilentStore("S3")
    report = await scrub(system)
    record = await read_record(system.stores, KEYRING)
    assert list(report.away) == ["S3"]
    assert not record.is_complete
    assert COMPLETE_KEY not in system.stores["S1"].objects
    assert verdict(report, None) == "Incomplete: S3 could not be read. The objects that were read are intact."
    assert last_scrub(record).endswith("finished without S3.")
    assert verdict(await scrub(system, only="S3"), "S3").startswith("Incomplete: S3 could not be read.")


@pytest.mark.parametrize("killed", [False, True])
async def test_a_store_that_was_away_before_an_interruption_keeps_the_scrub_incomplete(killed, monkeypatch) -> None:
    system = await create_stored_data()
    if killed:
        monkeypatch.setattr(scrub_module, "_SAVE_INTERVAL_S", 0)

    class Interrupts(MemoryStore):
        async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
            if key.startswith("packs/") and length is None:
                last_saved.update({} if last_saved else {name: dict(each.objects) for name, each in healthy.items()})
                raise asyncio.CancelledError
            return await super().read(key, start=start, length=length)

    healthy, last_saved = dict(system.stores), {}
    system.stores.update(S2=Interrupts("S2"), S3=UnavailableStore("S3"))
    for name in ("S2", "S3"):
        system.stores[name].objects = healthy[name].objects
    with pytest.raises(asyncio.CancelledError):
        await scrub(system)
    system.stores.update(healthy)
    if killed:  # the scrub has not written its record at the end
        for name, objects in last_saved.items():
            healthy[name].objects = objects
    report = await scrub(system)
    assert report.resumed
    assert verdict(report, None).startswith("Incomplete: S3")
    assert not (await scrub(system)).away


def test_repaired_defects_do_not_crowd_out_a_lost_object() -> None:
    record = ScrubRecord()
    for number in range(FINDINGS_MAX):
        record.add(Defect("S3", f"wal/{number}", "missing", "", mended=True))
    record.add(lost := Defect("", "packs/a", "lost", ""))
    assert (len(record.findings), record.findings[-1]) == (FINDINGS_MAX, lost)

"""What a scrub finds, what it repairs, and what it leaves unchanged."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.scrubbing import DAMAGES, damage, scrub
from tests.support.storage.stored_data import KEYRING, NAMES, SEGMENT, EpochWriter, create_stored_data, keys_of
from tests.support.storage.wrong_replies import send_wrong_formats
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.objects import SEAL_BYTES, Codec
from threefold.storage.stores.store import Gone, Unknown
from threefold.upkeep.scrub.repair import Defect


def is_valid_claim(body: bytes) -> bool:
    try:
        return "writer" in json.loads(body)
    except ValueError:
        return False


def is_seal(body: bytes) -> bool:
    return len(body) == SEAL_BYTES


@pytest.mark.parametrize("how", DAMAGES)
async def test_damage_on_one_store_is_repaired_except_seals_and_claims(how: str) -> None:
    system = await create_stored_data()
    expected = system.objects("S2")
    for key, body in expected.items():
        damage(system.stores["S2"], key, how)
        damaged = dict(system.stores["S2"].objects)
        report = await scrub(system)
        # A changed claim that is still readable cannot be recognised as damaged.
        undetectable = key.startswith("epochs/") and is_valid_claim(damaged.get(key, b""))
        assert [(each.store, each.key) for each in report.findings] == ([] if undetectable else [("S2", key)]), report
        as_short_as_a_seal = key.startswith("log/") and len(damaged.get(key, b"")) <= SEAL_BYTES
        if how != "removed" and (key.startswith("epochs/") or is_seal(body) or as_short_as_a_seal):
            assert undetectable or not report.findings[0].mended
            assert system.stores["S2"].objects[key] == damaged[key]
            system.stores["S2"].objects[key] = body
        else:
            assert report.findings[0].mended, (key, report.findings)
            assert system.objects("S2") == expected
        assert system.objects("S1") == system.objects("S3") == expected
        await system.same_log()
    assert (await scrub(system)).findings == []


async def test_a_damaged_copy_is_replaced_only_if_two_others_are_intact() -> None:
    system = await create_stored_data()
    (pack, *_) = keys_of(system.stores, "packs/")
    for name in ("S1", "S2"):
        damage(system.stores[name], pack, "last byte")
    before = {name: dict(system.objects(name)) for name in NAMES}
    report = await scrub(system)
    assert not report.lost
    assert [finding.mended for finding in report.findings] == [False, False]
    assert "once two others have it" in report.findings[0].why
    assert {name: system.objects(name) for name in NAMES} == before
    del system.stores["S2"].objects[pack]
    report = await scrub(system, fresh=True)  # first the missing copy is restored, then the damaged one
    assert {(each.store, each.what, each.mended) for each in report.findings} == {
        ("S1", "damaged", True),
        ("S2", "missing", True),
    }
    assert system.objects("S1") == system.objects("S2") == system.objects("S3")


async def test_lost_objects_are_reported_with_the_newest_recovery_point() -> None:
    system = await create_stored_data(epochs=3, snapshots=3)
    newest = system.snapshots[-1]
    (pack,) = (
        set((await system.vault().manifest(newest.id)).pack_keys())
        - set((await system.vault().manifest(system.snapshots[0].id)).pack_keys())
        - set((await system.vault().manifest(system.snapshots[1].id)).pack_keys())
    )
    for name, how in zip(NAMES, ("last byte", "cut", "removed"), strict=True):
        damage(system.stores[name], pack, how)
    report = await scrub(system)
    assert report.lost == [pack]
    assert report.newest_point is not None
    assert report.newest_point.snapshot == system.snapshots[1].id
    assert report.newest_point.lsn == len(system.wal)
    segment = object_keys.segment_key(1, 6)
    for name in NAMES:
        damage(system.stores[name], segment, "removed")
    report = await scrub(system, fresh=True)
    assert set(report.lost) == {pack, segment}
    assert report.newest_point is not None
    assert (report.newest_point.snapshot, report.newest_point.lsn) == (system.snapshots[1].id, 6 * SEGMENT)


async def test_a_lost_end_of_the_log_is_reported_with_the_remaining_recovery_point() -> None:
    """No store has an intact copy of a slot of the history. The log is unreadable, but its segments are readable."""
    system = await create_stored_data()
    (*_, lost_slot) = keys_of(system.stores, "log/00000002/")
    await (await EpochWriter(system.stores).begin()).end()
    for name in NAMES:
        damage(system.stores[name], lost_slot, "last byte")
    report = await scrub(system)
    assert lost_slot in report.lost[0]
    assert {each.key for each in report.findings} == {lost_slot}
    assert not any(each.mended for each in report.findings)
    assert report.newest_point is not None
    assert (report.newest_point.snapshot, report.newest_point.lsn) == (system.snapshots[1].id, 6 * SEGMENT)


class LockedStore(MemoryStore):
    """A store that refuses to delete. With ``reports_success``, it reports success."""

    def __init__(self, name: str, *, reports_success: bool) -> None:
        super().__init__(name)
        self.reports_success = reports_success

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        return None if self.reports_success else Unknown("S2 answered 403 AccessDenied")


@pytest.mark.parametrize("reports_success", [False, True])
async def test_a_copy_under_a_retention_lock_is_reported(reports_success: bool) -> None:
    system = await create_stored_data()
    locked = LockedStore("S2", reports_success=reports_success)
    locked.objects = system.stores["S2"].objects
    system.stores["S2"] = locked
    key = object_keys.segment_key(1, 1)
    damage(locked, key, "middle byte")
    (finding,) = (await scrub(system)).findings
    assert not finding.mended
    assert "retention lock" in finding.why


async def test_entries_never_replace_seals_or_extend_the_log() -> None:
    """A damaged seal after the log's end, and an entry that a fenced writer left on one store, are not changed."""
    system = await create_stored_data()
    (*_, seal) = keys_of(system.stores, "log/00000001/")
    codec = Codec(KEYRING, 7)
    assert codec.open(system.stores["S1"].objects[seal]).is_seal
    damage(system.stores["S1"], seal, "first byte")
    await scrub(system)
    assert len(system.stores["S1"].objects[seal]) == SEAL_BYTES
    del system.stores["S1"].objects[seal]
    report = await scrub(system, fresh=True)
    assert [(each.key, each.mended) for each in report.findings] == [
        (seal, True)
    ]  # the epoch has ended, so seals are copied
    (*_, last) = keys_of(system.stores, "log/00000002/")
    after_end = object_keys.slot_key(2, int(last.rpartition("/")[2], 16) + 1)
    stray = system.stores["S1"].objects[last]
    system.stores["S1"].objects[after_end] = stray
    report = await scrub(system, fresh=True)
    assert report.findings == []
    assert any(f"{after_end} on S1 is ignored" in note for note in report.notes)
    assert after_end not in system.stores["S2"].objects


async def test_entries_that_a_segment_contains_are_not_restored() -> None:
    """A leader deletes such entries on one store after the other. An entry that it has deleted is not missing."""
    system = await create_stored_data(epochs=1)
    writer = await EpochWriter(system.stores).begin()
    await system.write(writer, 3 * SEGMENT)
    (covered, *_) = keys_of(system.stores, "log/00000002/")[1:]
    del system.stores["S2"].objects[covered]
    damage(system.stores["S3"], covered, "last byte")
    (finding,) = (await scrub(system)).findings
    assert (finding.store, finding.mended) == ("S3", False)
    assert "a segment holds its bytes" in finding.why
    assert covered not in system.stores["S2"].objects
    await writer.end()


async def test_an_interrupted_scrub_continues_at_its_cursor() -> None:
    system = await create_stored_data()
    read: list[str] = []

    class CancelsAfterFiveReads(MemoryStore):
        async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
            if key.startswith("wal/") and length is None:
                read.append(key)
                if len(read) == 5:
                    raise asyncio.CancelledError
            return await super().read(key, start=start, length=length)

    plain = system.stores["S2"]
    cancelling = CancelsAfterFiveReads("S2")
    cancelling.objects = plain.objects
    system.stores["S2"] = cancelling
    with pytest.raises(asyncio.CancelledError):
        await scrub(system)
    damage(system.stores["S1"], object_keys.segment_key(1, 0), "cut")  # before the cursor: the next scrub finds it
    report = await scrub(system)
    assert report.resumed
    assert report.findings == []
    assert read.count(object_keys.segment_key(1, 0)) == 1
    next_scrub = await scrub(system)
    assert not next_scrub.resumed
    assert [each.key for each in next_scrub.findings] == [object_keys.segment_key(1, 0)]


async def test_a_damaged_format_object_is_reported() -> None:
    system = await create_stored_data()
    damage(system.stores["S3"], object_keys.FORMAT, "cut")
    findings = (await scrub(system)).findings
    assert [(each.store, each.key, each.mended) for each in findings] == [("S3", object_keys.FORMAT, False)]


@pytest.mark.parametrize("timeouts", [1, 2, 3])
async def test_a_format_object_that_is_damaged_in_transit_is_not_reported(timeouts: int) -> None:
    system = await create_stored_data()
    send_wrong_formats(system.stores["S3"], [*[Unknown("timed out")] * timeouts, b"garbled"])
    assert not (await scrub(system)).findings


def test_a_finding_names_its_store() -> None:
    assert Defect("S1", "packs/x", "missing", "", mended=True).store == "S1"

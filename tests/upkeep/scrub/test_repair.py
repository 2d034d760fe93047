"""Repair copies missing and damaged objects to one store. An emptied store is filled without becoming a member."""

from __future__ import annotations

from tests.support.storage.scrubbing import damage, scrub
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, create_stored_data
from threefold.storage.quorum import object_keys
from threefold.storage.stores.health import HealthBook
from threefold.upkeep.scrub.inventory import take_inventory


async def test_repair_restores_one_store_with_few_reads() -> None:
    system = await create_stored_data()
    complete = system.objects("S2")
    missing = [key for number, key in enumerate(sorted(complete)) if number % 3 == 0]
    for key in missing:
        del system.stores["S2"].objects[key]
    damage(system.stores["S1"], object_keys.segment_key(1, 3), "cut")
    report = await scrub(system, only="S2")
    assert system.objects("S2") == complete
    assert sum(report.objects.values()) <= 2 * len(missing) + 3
    assert len(system.stores["S1"].objects[object_keys.segment_key(1, 3)]) < len(
        complete[object_keys.segment_key(1, 3)]
    )  # S1 was not to be repaired


async def test_repair_continues_with_the_findings_of_the_last_scrub() -> None:
    system = await create_stored_data()
    key = object_keys.segment_key(1, 1)
    damage(system.stores["S2"], key, "last byte")
    kept = system.stores["S1"].objects.pop(key), system.stores["S3"].objects.pop(key)
    await scrub(system)
    system.stores["S1"].objects[key], system.stores["S3"].objects[key] = kept
    report = await scrub(system, only="S2")
    assert [(each.store, each.key, each.mended) for each in report.findings] == [("S2", key, True)]
    status = await take_inventory(system.stores, KEYRING, CLOCK, HealthBook(NAMES))
    found = {each.name: each.found for each in status.stores}
    assert found["S2"] == {"damaged": 1, "mended": 1}


async def test_repair_fills_an_emptied_store_without_making_it_a_member() -> None:
    system = await create_stored_data()
    complete = system.objects("S3")
    system.stores["S3"].objects.clear()
    report = await scrub(system)
    assert system.stores["S3"].objects.keys() <= {"beacons/scrub", "beacons/scrub-complete"}
    assert "S3 holds no log" in report.notes[0]
    await scrub(system, only="S3")
    assert system.objects("S3") == complete
    assert object_keys.FORMAT not in system.stores["S3"].objects

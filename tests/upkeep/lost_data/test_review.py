"""The results of a scrub and of a verification become findings, which end when the data is stored again."""

import asyncio
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest

from tests.support.storage.file_history import SilentStore
from tests.support.storage.pruning import DAY, history, prune
from tests.support.storage.scrubbing import damage, scrub
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, T0, create_stored_data, keys_of
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.reports.lost_data import DATABASE, KEY, Damage, read_integrity, record_integrity
from threefold.protect.reports.lost_data_signal import POLL_S, announce, keep_healed
from threefold.recover.plan.recovery_log import open_quorum_log
from threefold.recover.verify_stored import verify_stored
from threefold.upkeep.lost_data.daily_check import of_scrub, of_verification
from threefold.upkeep.lost_data.integrity_findings import describe_gone, integrity_findings
from threefold.upkeep.lost_data.loss_review import record_failed_run, review

pytestmark = pytest.mark.usefixtures("virtual_time")


async def findings_after(command, here, warn=pytest.fail, *, deep=True):
    evidence = None
    if command == "scrub":
        evidence = of_scrub(await scrub(here), None)
    elif command == "verify":
        log = await open_quorum_log(here.stores, KEYRING, CLOCK, lambda _: None)
        evidence = of_verification(await verify_stored(here.vault(), log, NoProgress(), deep=deep), deep=deep)
    await review(here.vault(), warn, evidence)
    return [each.id for each in integrity_findings(await read_integrity(here.stores, KEYRING), (), NAMES)]


@pytest.mark.parametrize("prefix", ["packs", "wal"])
@pytest.mark.parametrize(("command", "how"), [("snapshot", "removed"), ("scrub", "cut"), ("verify", "middle byte")])
async def test_a_loss_is_a_finding_until_the_objects_are_back(command, how, prefix):
    here = await create_stored_data()
    assert await findings_after(command, here) == []
    assert KEY not in here.stores["S1"].objects
    keys = keys_of(here.stores, prefix)
    whole = {key: here.stores["S1"].objects[key] for key in (keys[:-1] if prefix == "wal" else keys)}
    for store in here.stores.values():
        for key in whole:
            damage(store, key, how)
    assert await findings_after(command, here) == ["data-lost/database"]
    assert await findings_after("snapshot", here) == ["data-lost/database"]
    (gone,) = (await read_integrity(here.stores, KEYRING)).of(DATABASE).gone
    assert ("before the gap" in gone.reason) == (prefix == "wal")
    here.stores["S1"].objects |= whole
    here.stores["S2"].objects |= whole
    assert await findings_after("scrub", here) == []


async def test_a_damaged_copy_is_a_finding_until_a_scrub_repairs_it():
    here = await create_stored_data()
    damage(here.stores["S2"], keys_of(here.stores, "packs")[0], "middle byte")
    assert await findings_after("verify", here) == ["verify-failed/S2"]
    assert await findings_after("snapshot", here) == ["verify-failed/S2"]
    assert await findings_after("scrub", here) == []


async def test_a_pack_that_only_one_answering_store_has_is_not_lost():
    here = await create_stored_data()
    for key in keys_of(here.stores, "packs"):
        damage(here.stores["S1"], key, "removed")
    here.stores["S2"] = SilentStore("S2")
    assert await findings_after("snapshot", here) == []


@pytest.mark.parametrize("prefix", ["packs", "wal"])
async def test_what_a_silent_store_may_have_is_not_called_lost(prefix):
    here = await create_stored_data()
    keys = keys_of(here.stores, prefix)
    for key in keys[:-1] if prefix == "wal" else keys:
        damage(here.stores["S1"], key, "removed")
        damage(here.stores["S2"], key, "removed")
    third, here.stores["S3"] = here.stores["S3"], SilentStore("S3")
    assert await findings_after("snapshot", here) == ["data-lost/database"]
    found = (await read_integrity(here.stores, KEYRING)).of(DATABASE)
    for text in (found.current, *found.snapshots.values(), *map(describe_gone, found.gone)):
        assert "may still be on S3" in text
        assert {"lost", "gone"}.isdisjoint(text.split())
    here.stores["S3"] = third
    assert await findings_after("snapshot", here) == []


@pytest.mark.parametrize("command", ["scrub", "verify"])
@pytest.mark.parametrize("kept_bytes", [20, -1])
async def test_a_damaged_newest_manifest_is_a_finding_until_the_next_snapshot(kept_bytes, command):
    here = await create_stored_data()
    start = (await here.vault().catalogue()).summaries[-1].start
    key = keys_of(here.stores, "snapshots")[-1]
    for store in here.stores.values():
        store.objects[key] = store.objects[key][:kept_bytes]
    assert await findings_after(command, here) == ["data-lost/database"]
    assert await findings_after("snapshot", here) == ["data-lost/database"]
    await here.snapshot(at=T0 + timedelta(days=3), start=Lsn(start + 300), stop=Lsn(start + 400))
    assert await findings_after("snapshot", here) == []


@pytest.mark.parametrize("command", ["scrub", "verify"])
async def test_a_failed_run_is_a_finding_until_the_next_one_works(command):
    here = await create_stored_data()
    await record_failed_run(here.vault(), command, Unavailable("no answer"))
    assert await findings_after("snapshot", here) == [f"{command}-failed"]
    assert await findings_after(command, here, deep=False) == []


async def test_a_log_that_ends_before_a_snapshot_is_lost():
    here = await create_stored_data()
    newest = (await here.vault().catalogue()).summaries[-1]
    await here.snapshot(at=T0 + timedelta(days=3), start=newest.stop, stop=Lsn(newest.stop + 2**30))
    assert await findings_after("snapshot", here) == ["data-lost/database"]


async def test_a_damaged_snapshot_replaces_no_intact_one_in_a_prune():
    here = await history(8)
    kept = (await prune(here, T0 + 8 * DAY)).kept
    await record_integrity(here.stores, KEYRING, CLOCK, {DATABASE: Damage(snapshots={min(kept): "damaged"})})
    assert min((await prune(here, T0 + 8 * DAY)).kept) < min(kept)


async def test_two_writers_keep_each_others_results():
    here = await create_stored_data()
    subjects = {DATABASE, "files/uploads"}
    await asyncio.gather(*(record_integrity(here.stores, KEYRING, CLOCK, {each: Damage("lost")}) for each in subjects))
    assert (await read_integrity(here.stores, KEYRING)).subjects.keys() == subjects


async def test_without_wal_the_record_is_read_only_at_the_start():
    reads = []

    async def heal():
        reads.append(CLOCK.monotonic())
        return True

    task = asyncio.create_task(keep_healed("idle", heal, lambda: 1, KEYRING, CLOCK))
    await CLOCK.sleep(3 * POLL_S)
    await cancel_and_wait(task)
    assert len(reads) == 1


async def test_each_process_with_the_same_master_key_learns_of_a_change():
    healers = [AsyncMock(return_value=True) for _ in range(3)]
    tasks = [asyncio.create_task(keep_healed("shared", each, lambda: 1, KEYRING, CLOCK)) for each in healers]
    await CLOCK.sleep(1)
    announce(KEYRING, ["shared"])
    await CLOCK.sleep(5)
    await cancel_and_wait(*tasks)
    assert [each.call_count for each in healers] == [2, 2, 2]

"""Retention locks during maintenance: prune waits for them, renewal extends them, and repaired copies are locked."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

import pytest

from tests.support.storage.locked_system import LockedSystem, locked_system
from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, SHORT_RETENTION, ManualClock
from tests.support.storage.stored_data import (
    KEYRING,
    LOG,
    NAMES,
    T0,
    create_stored_data,
    flip_bit,
)
from threefold.kernel.output.progress import NoProgress
from threefold.protect.leader.fill import fill
from threefold.storage.quorum.objects import Codec
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.locking import LockingStore
from threefold.storage.stores.store import CreateResult, Locked, NotLocked, Unknown
from threefold.storage.vault.manifest import snapshot_key
from threefold.upkeep.prune.prune import Prune
from threefold.upkeep.prune.surveyor import Surveyor
from threefold.upkeep.scrub.scrub import Scrub

pytestmark = pytest.mark.usefixtures("quick_passphrases")

LOCKED = ("keys/", "timelines/", "wal/", "packs/", "snapshots/")


async def test_locked_objects_survive_an_attacker_with_our_credentials() -> None:
    system = await locked_system(30 * DAY)
    before = {name: set(store.objects) for name, store in system.data.stores.items()}
    await system.delete_everything()
    for name, store in system.data.stores.items():
        kept = {key for key in before[name] if key.startswith(LOCKED)}
        assert set(store.objects) == kept
        assert any(key.startswith("packs/") for key in kept)


async def test_prune_reports_locked_objects_and_deletes_them_later() -> None:
    system = await locked_system(30 * DAY)
    system.clock.at = T0 + 8 * DAY
    first = await system.prune()
    assert first.marked
    before = {name: dict(store.objects) for name, store in system.data.stores.items()}
    system.clock.at += DAY
    preview = await system.prune(dry_run=True)
    second = await system.prune()
    assert second.deleted == {} == second.held
    assert preview.due == []
    assert second.locked
    assert preview.locked == second.locked
    assert set(first.marked) == set(second.locked) | (set(first.marked) - set(second.locked))
    assert max(second.locked.values()) <= system.clock.at + 30 * DAY
    assert second.spared == []
    for name, store in system.data.stores.items():
        for key, body in before[name].items():
            assert store.objects[key] == body
    system.clock.at = max(second.locked.values()) + timedelta(seconds=1)
    third = await system.prune()
    assert third.deleted == dict.fromkeys(NAMES, len(first.marked))
    assert third.locked == {}
    assert not any(key in store.objects for store in system.data.stores.values() for key in first.marked)


async def test_unlocked_packs_stay_while_a_locked_manifest_references_them() -> None:
    system = await locked_system(30 * DAY)
    system.clock.at = T0 + 8 * DAY
    marked = (await system.prune()).marked
    oldest = system.data.snapshots[0]
    manifest = await system.data.vault().manifest(oldest.id)
    for store in system.data.stores.values():
        for key in marked:
            store.locks.pop(key, None)
        store.locks[snapshot_key(oldest.id)] = T0 + 40 * DAY
    system.clock.at += DAY
    report = await system.prune()
    assert report.deleted
    assert set(report.locked) == {snapshot_key(oldest.id)}
    assert report.waits_for_locked > 0
    for key in [snapshot_key(oldest.id), *manifest.pack_keys(), "wal/00000001/0000000000"]:
        assert all(key in store.objects for store in system.data.stores.values()), key
    system.clock.at = T0 + 41 * DAY
    report = await system.prune()
    assert not any(snapshot_key(oldest.id) in store.objects for store in system.data.stores.values())
    assert report.locked == {}


async def test_a_lock_found_only_by_the_delete_does_not_stop_other_deletes() -> None:
    system = await locked_system(timedelta(seconds=1))
    system.clock.at = T0 + 8 * DAY
    marked = (await system.prune()).marked
    pack = next(key for key in marked if key.startswith("packs/"))

    class UnknownLocks(LockingStore):
        async def locked_until(self, key: str) -> datetime | None | Unknown:
            return Unknown("S2 does not report locks")

    system.stores["S2"] = UnknownLocks(system.data.stores["S2"], system.clock, timedelta(seconds=1))
    system.data.stores["S2"].locks[pack] = T0 + 20 * DAY
    system.clock.at += DAY
    report = await system.prune()
    assert report.locked == {pack: T0 + 20 * DAY}
    assert report.held == {}
    assert report.deleted == {"S1": len(marked), "S2": len(marked) - 1, "S3": len(marked)}
    assert pack in system.data.stores["S2"].objects
    system.clock.at = T0 + 21 * DAY
    assert (await system.prune()).deleted == {"S2": 1}


async def test_needed_objects_stay_locked_and_others_expire() -> None:
    system = await locked_system(4 * DAY)
    for hour in range(8 * 24, 20 * 24, 6):
        system.clock.at = T0 + timedelta(hours=hour)
        done = await system.renew()
        assert done.failed == {}
        seen = await Surveyor(system.stores, KEYRING, system.clock, NoProgress(), SHORT_RETENTION).survey()
        needed = {key for keys in seen.survey.listed.values() for key in keys} - seen.verdict.keys
        assert needed
        for store in system.data.stores.values():
            for key in needed | {key for key in store.objects if key.startswith(("keys/", "timelines/"))}:
                assert store.locks[key] >= system.clock.at + system.period / 3, key
    free = seen.verdict.keys
    assert free
    assert all(store.locks[key] < system.clock.at for store in system.data.stores.values() for key in free)


async def test_a_pack_that_a_new_snapshot_shares_is_locked_as_long_as_the_snapshot() -> None:
    system = await locked_system(10 * DAY, days=1)
    await system.day(9)
    summary = system.data.snapshots[-1]
    shared = set((await system.data.vault().manifest(summary.id)).pack_keys())
    assert len(shared) > 1
    for store in system.data.stores.values():
        for key in shared | {snapshot_key(summary.id)}:
            assert store.locks[key] >= system.clock.at + 5 * DAY


async def test_all_locks_are_extended_if_the_log_is_unreadable() -> None:
    system = await locked_system(4 * DAY)
    await system.delete_everything()
    system.clock.at = T0 + 9 * DAY
    assert any(
        store.locks[key] < system.clock.at + 2 * DAY for store in system.data.stores.values() for key in store.locks
    )
    done = await system.renew()
    assert any("all locks are extended" in note for note in done.notes)
    for store in system.data.stores.values():
        assert all(store.locks[key] >= system.clock.at + 2 * DAY for key in store.objects)


async def test_renewal_does_not_lock_a_snapshot_that_may_still_be_withdrawn() -> None:
    system = await locked_system(30 * DAY, days=3)
    young = system.data.snapshots[-1]
    for store in system.data.stores.values():
        store.locks.pop(snapshot_key(young.id))
    system.clock.at += timedelta(hours=2)  # after the end of the backup: the upload of its packs may take that long
    renewal = system.renewal(system.stores)
    await renewal.run_pass()
    assert not any(snapshot_key(young.id) in store.locks for store in system.data.stores.values())
    system.clock.at += timedelta(hours=1)
    await renewal.run_pass()
    assert all(snapshot_key(young.id) in store.locks for store in system.data.stores.values())


async def test_a_store_that_refuses_locks_is_reported_and_the_others_are_locked() -> None:
    system = await locked_system(4 * DAY, days=3)

    class RefusesLocks(LockingStore):
        async def lock(self, key: str, until: datetime) -> None | Unknown:
            return NotLocked("S2 answered 400 InvalidRequest")

    refusing = RefusesLocks(system.data.stores["S2"], system.clock, system.period)
    system.clock.at += 3 * DAY
    done = await system.renewal({**system.stores, "S2": refusing}).run_pass()
    assert done.why == {"S2": "S2 answered 400 InvalidRequest"}
    assert len(done.failed["S2"]) == done.longer["S1"] == done.longer["S3"] > 0


async def test_a_store_without_locks_still_receives_objects() -> None:
    class NoBucketLock(MemoryStore):
        async def create_locked(self, key: str, body: bytes, until: datetime) -> CreateResult | Unknown:
            return NotLocked("S1 answered 400 InvalidRequest")

    system = LockedSystem(30 * DAY)
    plain = NoBucketLock("S1")
    store = LockingStore(plain, system.clock, 30 * DAY)
    assert await store.create("wal/1/1", b"x") is CreateResult.CREATED
    assert plain.objects == {"wal/1/1": b"x"}


@pytest.mark.parametrize("prefix", LOCKED[:-1])
async def test_copies_made_by_scrub_or_filling_are_locked(prefix: str) -> None:
    system = await locked_system(30 * DAY, days=3)
    raw = system.data.stores["S2"]
    for key in [key for key in raw.objects if key.startswith(prefix)]:
        del raw.objects[key], raw.locks[key]
    report = await Scrub(system.stores, KEYRING, system.clock, HealthBook(NAMES), NoProgress()).run_pass()
    assert report.findings
    assert all(finding.mended for finding in report.findings)
    keys = [key for key in raw.objects if key.startswith(prefix)]
    assert keys
    assert all(raw.locks[key] == system.clock.at + 30 * DAY for key in keys)
    if prefix == "wal/":
        return  # filling expects segments of the regular size, and these are smaller
    for key in keys:
        del raw.objects[key], raw.locks[key]
    sources = [system.stores["S1"], system.stores["S3"]]
    await fill(system.stores["S2"], sources, KEYRING, Codec(KEYRING, LOG), lambda *_: True)
    assert all(raw.locks[key] == system.clock.at + 30 * DAY for key in keys)


async def test_a_locked_damaged_copy_is_repaired_after_the_lock_ends() -> None:
    system = await locked_system(30 * DAY, days=3)
    raw = system.data.stores["S3"]
    key = next(key for key in raw.objects if key.startswith("wal/"))
    raw.objects[key] = flip_bit(raw.objects[key], 200)

    async def scrub() -> Sequence[object]:
        return (
            await Scrub(system.stores, KEYRING, system.clock, HealthBook(NAMES), NoProgress()).run_pass(fresh=True)
        ).findings

    (finding,) = await scrub()
    assert not finding.mended
    assert f"under a retention lock until {raw.locks[key]:%Y-%m-%d}" in finding.why
    system.clock.at = raw.locks[key] + timedelta(seconds=1)
    (finding,) = await scrub()
    assert finding.mended
    assert isinstance(await raw.delete([key]), Locked)  # the new copy is locked, too


async def test_prune_works_without_locks() -> None:
    system = await create_stored_data()
    report = await Prune(system.stores, KEYRING, ManualClock(T0 + 9 * DAY), NoProgress(), SHORT_RETENTION).run()
    assert report.locked == {}

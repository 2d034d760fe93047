"""Prune deletes nothing on the basis of missing replies or of listings alone, and never withdraws a revision."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from itertools import combinations

import pytest

from tests.support.storage.changing_database import (
    DAY,
    EAGER,
    HOUR,
    ChangingDatabase,
    KillableStore,
    ManualClock,
    ProcessLife,
    changing_database,
    sparse_database,
)
from tests.support.storage.stored_data import KEYRING, NAMES, flip_bit, keys_of
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused
from threefold.kernel.output.progress import NoProgress
from threefold.storage.stores.store import CreateResult, Gone, ObjectStore, Page, Unknown
from threefold.storage.vault import pack as packs
from threefold.storage.vault.delete_intents import Mark, encode, read_marks
from threefold.storage.vault.manifest import snapshot_key
from threefold.storage.vault.retention import RetentionPolicy
from threefold.storage.vault.revisions import original
from threefold.upkeep.prune.prune import Prune


async def daily(days: int = 5) -> ChangingDatabase:
    """A system with a snapshot each day, all of which are kept."""
    system = await changing_database(12)
    system.policy = RetentionPolicy(pitr=HOUR, daily=30, grace=DAY)
    await system.take()
    for day in range(days):
        system.clock.at += DAY
        await system.take({2 * day, 2 * day + 1})
    return system


async def own_pack(system: ChangingDatabase, snapshot: str) -> str:
    """The key of a pack that this snapshot needs and the newest does not."""
    manifest, newest = await system.vault().manifest(snapshot), await system.vault().manifest(max(system.needed))
    return packs.pack_key(max(set(manifest.packs()) - set(newest.packs())))


def keys_under(system: ChangingDatabase, prefix: str) -> set[str]:
    return set(keys_of(system.here.stores, prefix))


async def check_any_two_stores(system: ChangingDatabase) -> None:
    for names in combinations(NAMES, 2):
        await system.check_restores(names)


async def test_a_snapshot_is_kept_while_one_store_lacks_a_pack_and_another_is_unavailable() -> None:
    system = await daily()
    old = sorted(system.needed)[1]
    del system.here.stores["S2"].objects[await own_pack(system, old)]
    system.away = frozenset({"S3"})
    await system.prune(HOUR, repack=None)
    await system.prune(DAY + HOUR, repack=None)
    system.away = frozenset()
    await system.prune(HOUR, repack=None)
    assert old in system.needed
    await check_any_two_stores(system)


async def test_a_snapshot_with_a_pack_on_only_one_store_is_kept() -> None:
    system = await daily()
    old = sorted(system.needed)[1]
    pack = await own_pack(system, old)
    for name in ("S2", "S3"):
        del system.here.stores[name].objects[pack]
    for _ in range(3):
        await system.prune(DAY + HOUR, repack=None)
    assert old in system.needed
    await system.check_restores(["S1"])


async def test_a_snapshot_with_a_lost_pack_is_deleted() -> None:
    system = await daily()
    old = sorted(system.needed)[1]
    pack = await own_pack(system, old)
    for name in NAMES:
        del system.here.stores[name].objects[pack]
    for _ in range(2):
        await system.prune(DAY + HOUR, repack=None)
    assert snapshot_key(old) not in keys_under(system, "snapshots/")


async def test_failed_reads_do_not_make_a_pack_lost() -> None:
    system = await daily()
    slow_pack = await own_pack(system, sorted(system.needed)[1])

    class Slow(KillableStore):
        async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
            return Unknown("503") if key == slow_pack else await super().read(key, start=start, length=length)

    stores = {
        name: (KillableStore if name == "S1" else Slow)(store, ProcessLife())
        for name, store in system.here.stores.items()
    }
    for _ in range(2):
        await Prune(stores, KEYRING, system.clock, NoProgress(), system.policy, fork_bytes=4096).run()
        system.clock.at += DAY + HOUR
    await check_any_two_stores(system)


class PruneDuringSleep(ManualClock):
    """A clock that runs another prune while this one waits before it lists the delete intents again."""

    def __init__(self, system: ChangingDatabase, silent_store: ObjectStore, runs: int) -> None:
        super().__init__(9)
        self.at = system.clock.at
        self._here, self._silent_store, self._runs = system, silent_store, runs

    async def sleep(self, seconds: float) -> None:
        if seconds >= 2 and self._runs and isinstance(await self._silent_store.list("prune"), Unknown):
            self._runs -= 1
            await self._here.prune(repack=None)
        await super().sleep(seconds)


async def repack_without_mark_lists(system: ChangingDatabase, runs: int) -> None:
    """Repack while two stores stop listing marks after a new revision, and another process prunes ``runs`` times."""
    before = {key for key in keys_under(system, "snapshots/") if "." in key}

    class NoMarkList(KillableStore):
        async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
            revised = any("." in key and key.startswith("snapshots/") and key not in before for key in self.objects)
            return Unknown("time-out") if prefix == "prune" and revised else await super().list(prefix, after=after)

    stores: dict[str, ObjectStore] = {
        name: (KillableStore if name == "S1" else NoMarkList)(store, ProcessLife())
        for name, store in system.here.stores.items()
    }
    clock = PruneDuringSleep(system, stores["S2"], runs)
    work = Prune(stores, KEYRING, clock, NoProgress(), system.policy, fork_bytes=4096, repack=EAGER)
    with pytest.raises(Exception, match="too few stores"):
        await work.run()


async def test_a_revision_that_another_prune_uses_is_not_withdrawn() -> None:
    system = await sparse_database()
    system.policy = RetentionPolicy(pitr=2 * DAY, grace=timedelta(0))
    system.clock.at += DAY
    kept = system._kept(system.needed)
    await repack_without_mark_lists(system, 2)
    assert kept <= {original(key.rpartition("/")[2]) for key in keys_under(system, "snapshots/")}
    system.needed = kept
    await check_any_two_stores(system)


async def test_a_revision_is_not_withdrawn_with_an_older_mark() -> None:
    """The older mark stays because it contains a locked object."""
    system = await sparse_database()
    for store in system.here.stores.values():
        store._clock = system.clock
    long_retention, everything, first = system.policy, set(system.needed), min(system.needed)
    system.policy = replace(long_retention, pitr=HOUR)
    await system.prune(DAY, repack=None)
    system.here.stores["S1"].locks[snapshot_key(first)] = system.clock.at + 20 * DAY
    system.policy = replace(long_retention, pitr=3 * DAY)
    system.needed = system._kept(everything)
    await system.prune(2 * DAY, repack=None)
    system.needed &= {original(key.rpartition("/")[2]) for key in keys_under(system, "snapshots/")}
    kept = set(system.needed)
    await check_any_two_stores(system)
    await repack_without_mark_lists(system, 1)
    assert system.needed == kept
    await check_any_two_stores(system)


async def test_a_revision_with_an_unreadable_manifest_replaces_nothing() -> None:
    system = await sparse_database()
    first = await system.prune(DAY)
    assert first is not None
    for revision in first.repack.revised.values():
        for name in ("S2", "S3"):
            objects, key = system.here.stores[name].objects, snapshot_key(revision)
            objects[key] = flip_bit(objects[key], 60)
    await system.check_restores(("S2", "S3"))
    await system.prune(2 * DAY)
    await check_any_two_stores(system)


async def test_a_revision_that_another_prune_may_be_deleting_replaces_nothing() -> None:
    system = await sparse_database()
    first = await system.prune(DAY)
    assert first is not None
    snapshot, revision = next(iter(first.repack.revised.items()))
    intent = Mark("20261101T000000Z-00000000", system.clock.at, frozenset({snapshot_key(revision)}), (), "another0")
    for store in system.here.stores.values():
        store.objects[intent.key] = encode(intent, KEYRING, bytes(12))
    await system.prune(2 * DAY)
    assert snapshot_key(snapshot) in keys_under(system, "snapshots/")


async def test_an_unreadable_delete_intent_ends_the_run_before_any_delete() -> None:
    system = await sparse_database()
    await system.prune(DAY)
    newer_keyring = Keyring(bytes(range(32)), bytes(range(1, 33)))
    intent = Mark("20261101T000000Z-00000000", system.clock.at, frozenset({"packs/a"}), (), "another0")
    for store in system.here.stores.values():
        store.objects[intent.key] = encode(intent, newer_keyring, bytes(12))
    before = keys_under(system, "")
    with pytest.raises(Refused, match="cannot read the delete intent"):
        await system.prune(2 * DAY)
    assert keys_under(system, "") == before


async def test_a_kept_object_has_a_full_grace_period_after_it_is_marked_again() -> None:
    system = await sparse_database()
    for store in system.here.stores.values():
        store._clock = system.clock
    long_retention, first = system.policy, min(system.needed)
    system.policy = replace(long_retention, pitr=HOUR)
    marked = await system.prune(DAY, repack=None)
    system.here.stores["S1"].locks[snapshot_key(first)] = system.clock.at + 20 * DAY
    system.policy = replace(long_retention, pitr=3 * DAY)
    second = await system.prune(2 * DAY, repack=None)
    system.policy = replace(long_retention, pitr=HOUR)
    third = await system.prune(HOUR, repack=None)
    assert marked is not None
    assert second is not None
    assert third is not None
    spared = {key for key in second.spared if key.startswith("snapshots/")}
    assert spared
    assert spared <= set(third.marked)
    assert spared <= keys_under(system, "snapshots/")
    await system.prune(DAY, repack=None)
    assert not spared & keys_under(system, "snapshots/")
    await system.prune(20 * DAY, repack=None)
    await system.prune(2 * DAY, repack=None)
    assert snapshot_key(first) not in keys_under(system, "")
    assert not keys_under(system, "prune/")


async def test_an_old_mark_on_a_returning_store_does_not_shorten_the_grace_period() -> None:
    system = await sparse_database()
    long_retention = system.policy
    system.policy = replace(long_retention, pitr=HOUR)
    await system.prune(DAY, repack=None)
    system.away = frozenset({"S3"})
    system.policy = replace(long_retention, pitr=3 * DAY)
    second = await system.prune(2 * DAY, repack=None)
    system.away = frozenset()
    system.policy = replace(long_retention, pitr=HOUR)
    await system.prune(HOUR, repack=None)
    assert second is not None
    spared = {key for key in second.spared if key.startswith("snapshots/")}
    assert spared
    assert spared <= keys_under(system, "snapshots/")


async def test_the_age_of_a_mark_does_not_include_the_repack() -> None:
    system = await sparse_database()
    system.clock.at += DAY
    began = system.clock.at

    class SlowPackUploads(KillableStore):
        async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
            system.clock.at += 5 * HOUR if key.startswith("packs/") else timedelta(0)
            return await super().create(key, body)

    stores: dict[str, ObjectStore] = {
        name: SlowPackUploads(store, ProcessLife()) for name, store in system.here.stores.items()
    }
    await Prune(stores, KEYRING, system.clock, NoProgress(), system.policy, fork_bytes=4096, repack=EAGER).run()
    (mark,) = (await read_marks(stores, KEYRING)).marks
    assert mark.at >= began + 5 * HOUR


async def test_delete_intents_are_removed_before_their_mark() -> None:
    system = await sparse_database()
    await system.prune(DAY, repack=None)
    deleted: list[str] = []

    class RecordsDeletes(KillableStore):
        async def delete(self, keys: Sequence[str]) -> None | Unknown:
            deleted.extend(key for key in keys if key.startswith("prune/"))
            return await super().delete(keys)

    stores: dict[str, ObjectStore] = {
        name: RecordsDeletes(store, ProcessLife()) for name, store in system.here.stores.items()
    }
    system.clock.at += 2 * DAY
    await Prune(stores, KEYRING, system.clock, NoProgress(), system.policy, fork_bytes=4096).run()
    assert [key.endswith("-now") for key in deleted] == [True] * 3 + [False] * 3


async def test_a_delete_intent_without_a_mark_is_removed_after_its_run_must_have_ended() -> None:
    system = await sparse_database()
    intent = Mark("20261101T000000Z-00000000", system.clock.at, frozenset({"packs/a"}), (), "another0")
    for store in system.here.stores.values():
        store.objects[intent.key] = encode(intent, KEYRING, bytes(12))
    await system.prune(HOUR, repack=None)
    assert intent.key in keys_under(system, "prune/")
    await system.prune(DAY, repack=None)
    assert intent.key not in keys_under(system, "prune/")

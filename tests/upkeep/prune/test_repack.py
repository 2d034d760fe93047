"""Repacking: which packs are rewritten, and the effects on readers, snapshots, locks and damaged copies."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import combinations

import pytest

from tests.support.storage.changing_database import DAY, EAGER, HOUR, ChangingDatabase, ProcessLife, sparse_database
from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import KEYRING, NAMES, SEGMENT, T0, check_unaffected, flip_bit, keys_of
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import NotFound
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.recover.plan.recovery_log import open_quorum_log
from threefold.recover.verify_stored import verify_stored
from threefold.storage.kinds import unknown_keys
from threefold.storage.stores.store import CreateResult, Unknown
from threefold.storage.vault import pack as packs
from threefold.storage.vault.delete_intents import Mark, encode
from threefold.storage.vault.manifest import Manifest, Summary, snapshot_key
from threefold.storage.vault.pack import ChunkLocation, PackBuilder
from threefold.storage.vault.revisions import by_original, original, revised_id
from threefold.upkeep.prune.prune import Prune
from threefold.upkeep.prune.sparse import Thresholds, plan_repack

SUMMARY = Summary("a", "", 7, 18, SEGMENT, 1, Lsn(0), Lsn(1), T0, T0, 0, 0)


def keys_under(system: ChangingDatabase, prefix: str) -> set[str]:
    return set(keys_of(system.here.stores, prefix))


async def test_sparse_packs_are_rewritten_and_deleted_with_their_manifests() -> None:
    system = await sparse_database()
    before = {name: dict(store.objects) for name, store in system.here.stores.items()}
    preview = await system.prune(DAY, dry_run=True)
    assert {name: dict(store.objects) for name, store in system.here.stores.items()} == before
    first = await system.prune()
    assert preview is not None
    assert first is not None
    assert (preview.repack.packs, preview.repack.won_bytes) == (first.repack.packs, first.repack.won_bytes)
    assert len(first.repack.packs) == 2
    assert unknown_keys(system.here.stores["S1"].objects) == [], "a listing would omit them"
    assert first.repack.revised.keys() == set(first.repack.snapshots)
    old = {*map(packs.pack_key, first.repack.packs), *map(snapshot_key, first.repack.snapshots)}
    assert old <= set(first.marked)
    assert old <= keys_under(system, "")  # old and new packs exist until the grace period ends
    assert (await system.prune(HOUR)).deleted == {}  # type: ignore[union-attr]
    stored_before = system.bytes_in("packs/")
    second = await system.prune(DAY)
    assert second is not None
    assert not old & keys_under(system, "")
    assert second.repack.packs == []  # the new packs are not sparse
    gone = stored_before - system.bytes_in("packs/")
    assert gone * 3 >= first.repack.won_bytes
    for names in [*combinations(NAMES, 2), *combinations(NAMES, 1)]:
        await system.check_restores(names)
    log = await open_quorum_log(system.vault().stores, KEYRING, system.clock, lambda _: None)
    proof = await verify_stored(system.vault(), log, NoProgress(), deep=True)
    assert proof.problems == []
    assert proof.snapshots == len(system.needed)


async def test_a_snapshot_keeps_its_name_in_every_revision() -> None:
    system = await sparse_database()
    report = await system.prune(DAY)
    assert report is not None
    catalogue = await system.vault().catalogue()
    ids = [each.id for each in catalogue.summaries]
    assert set(report.repack.revised.values()) <= set(ids)  # the latest revision, while both exist
    assert sorted(map(original, ids)) == sorted(set(map(original, ids)))
    for snapshot, revision in report.repack.revised.items():
        old, new = await system.vault().manifest(snapshot), await system.vault().manifest(revision)
        assert replace(new.summary, id=snapshot) == old.summary
        assert (new.files, new.names, new.backup_manifest) == (old.files, list(old.names), old.backup_manifest)
        for store in system.here.stores.values():  # if the latest is damaged, the previous one is used
            store.objects[snapshot_key(revision)] = flip_bit(store.objects[snapshot_key(revision)], 60)
    catalogue = await system.vault().catalogue()
    assert set(report.repack.revised) <= {each.id for each in catalogue.summaries}
    assert catalogue.damaged == ()


def test_revisions_sort_by_age_and_share_the_original_name() -> None:
    first = revised_id("20261130T023000Z-9f86d081", "60303ae2" * 4)
    second = revised_id(first, "00000000" * 4)
    assert "20261130T023000Z-9f86d081" < first < second
    assert original(second) == original(first) == "20261130T023000Z-9f86d081"
    assert by_original([second, first]) == {original(first): [first, second]}


async def test_small_savings_cause_no_repack() -> None:
    system = await sparse_database()
    report = await system.prune(DAY, repack=Thresholds(below=0.7, min_gain=10**6))
    assert report is not None
    assert report.repack.packs == []
    assert not any("." in key for key in keys_under(system, "snapshots/"))
    report = await system.prune(repack=None)
    assert report is not None
    assert report.repack.packs == []


def test_a_pack_is_sparse_by_its_used_chunks_without_its_frame() -> None:
    """A chunk that is in a pack twice counts twice. Counting it once could delete needed data."""
    builder = PackBuilder("p", KEYRING)
    name = bytes(32)
    places = [builder.add(name, 400, packs.compress(bytes([each]) * 400)) for each in range(4)]
    size = len(builder.finish())

    def planned(used: list[ChunkLocation], below: float) -> int:
        manifest = Manifest(SUMMARY, (), (), [name] * len(used), used)
        plan = plan_repack({"a": manifest}, {"packs/p": size}, (), {"a": 0}, Thresholds(below=below, min_gain=0))
        return len(plan.packs)

    assert planned(places, 0.99) == 0
    assert planned(places[:2], 0.5) == 0
    assert planned(places[:2], 0.51) == 1


async def test_one_run_repacks_the_sparsest_packs_up_to_a_limit() -> None:
    system = await sparse_database(9)
    everything = await system.prune(DAY, dry_run=True)
    assert everything is not None
    copied = everything.repack.copied_bytes // 3
    assert len(everything.repack.packs) > 1
    some = await system.prune(dry_run=True, repack=replace(EAGER, max_copied=copied - 1))
    assert some is not None
    assert 0 < len(some.repack.packs) < len(everything.repack.packs)


async def test_repacking_needs_all_three_stores() -> None:
    system = await sparse_database()
    system.away = frozenset({"S3"})
    before = keys_under(system, "packs/")
    report = await system.prune(DAY)
    assert report is not None
    assert "needs all three stores" in report.repack.put_off
    assert report.repack.packs  # the packs that would be rewritten
    assert keys_under(system, "packs/") == before
    system.away = frozenset()
    report = await system.prune()
    assert report is not None
    assert report.repack.revised


async def test_old_packs_are_kept_while_a_store_lacks_the_new_ones() -> None:
    """S3 loses the new packs before the old ones are deleted. The old packs must stay on all stores."""
    system = await sparse_database()
    before = keys_under(system, "packs/")
    first = await system.prune(DAY)
    assert first is not None
    new = keys_under(system, "packs/") - before
    assert new
    for key in new:
        del system.here.stores["S3"].objects[key]
    second = await system.prune(2 * DAY)
    assert second is not None
    assert {*map(packs.pack_key, first.repack.packs)} <= keys_under(system, "packs/")
    for names in combinations(NAMES, 2):
        await system.check_restores(names)
    await system.check_restores(["S3"])


async def test_damaged_copies_are_not_used_and_a_pack_without_a_good_copy_is_kept() -> None:
    system = await sparse_database()
    preview = await system.prune(DAY, dry_run=True)
    assert preview is not None
    one, other = preview.repack.packs
    for pack, names in ((one, ("S1", "S3")), (other, NAMES)):
        for snapshot in preview.repack.snapshots:
            for place in (await system.vault().manifest(snapshot)).places:
                for name in names if place.pack == pack else ():
                    objects, key = system.here.stores[name].objects, packs.pack_key(pack)
                    objects[key] = objects[key][: place.offset + 20] + bytes(9) + objects[key][place.offset + 29 :]
    report = await system.prune()
    assert report is not None
    assert report.repack.packs == [one]
    assert report.repack.left.keys() == {other}
    assert packs.pack_key(one) in report.marked
    assert packs.pack_key(other) not in report.marked
    revised = next(iter(report.repack.revised.values()))
    manifest = await system.vault().manifest(revised)
    good = [number for number, place in enumerate(manifest.places) if place.pack not in {one, other}]
    for name in NAMES:
        vault = system.vault([name])
        for number in good:
            await vault.chunks([(manifest.names[number], manifest.places[number])])


async def test_a_recovery_with_an_old_manifest_finds_its_chunks_in_the_new_packs() -> None:
    system = await sparse_database()
    preview = await system.prune(DAY, dry_run=True)
    assert preview is not None
    snapshot = preview.repack.snapshots[0]
    reading = system.vault()
    manifest = await reading.manifest(snapshot)
    await system.prune()
    await system.prune(2 * DAY)
    assert not {*map(packs.pack_key, preview.repack.packs)} & keys_under(system, "packs/")
    assert snapshot_key(snapshot) not in keys_under(system, "snapshots/")
    found = [
        (await reading.chunks([(manifest.names[number], manifest.places[number])]))[0]
        for number in manifest.files[0].chunks
    ]
    assert found == system.contents[snapshot]
    for key in [key for key in keys_under(system, "snapshots/") if original(key.rpartition("/")[2]) == snapshot]:
        for store in system.here.stores.values():
            del store.objects[key]
    lost = next(number for number, place in enumerate(manifest.places) if place.pack in preview.repack.packs)
    with pytest.raises(NotFound):
        await system.vault().chunks([(manifest.names[lost], manifest.places[lost])])


async def test_old_packs_are_kept_for_a_snapshot_that_is_published_during_the_repack() -> None:
    system = await sparse_database()
    vault = system.vault()
    late = await system._draft(vault, system.contents[sorted(system.needed)[-2]], 0)
    report = await system.prune(DAY)
    assert report is not None
    shared = {packs.pack_key(pack) for pack in report.repack.packs if pack in late.packs()}
    assert shared
    await vault.publish(late)
    await check_unaffected(vault, late)
    system.needed.add(late.summary.id)
    second = await system.prune(2 * DAY)
    assert second is not None
    assert shared <= keys_under(system, "packs/")
    for _ in range(2):
        await system.prune(2 * DAY)  # then the snapshot's own packs are rewritten
    assert not shared & keys_under(system, "packs/")
    for names in combinations(NAMES, 2):
        await system.check_restores(names)


async def test_locked_old_packs_are_reported_and_kept_until_the_lock_ends() -> None:
    system = await sparse_database()
    until = system.clock.at + 30 * DAY
    for store in system.here.stores.values():
        store._clock = system.clock
        for key in store.objects:
            if key.startswith(("packs/", "snapshots/")):
                store.locks[key] = until
    preview = await system.prune(DAY, dry_run=True)
    assert preview is not None
    assert preview.repack.locked_until == until
    report = await system.prune()
    assert report is not None
    assert report.repack.locked_until == until
    old = {*map(packs.pack_key, report.repack.packs)}
    second = await system.prune(2 * DAY)
    assert second is not None
    assert old <= keys_under(system, "packs/")
    assert old <= second.locked.keys()
    assert second.repack.packs == []
    await system.prune(30 * DAY)
    assert not old & keys_under(system, "packs/")
    await system.check_restores(NAMES[:2])


async def test_rewritten_packs_are_encrypted_with_the_current_key() -> None:
    system = await sparse_database()
    system.keyring = Keyring(bytes(range(32)), bytes(range(1, 33)))
    before, system.clock.at = keys_under(system, "packs/"), system.clock.at + DAY
    work = Prune(
        system.stores(), system.keyring, system.clock, NoProgress(), system.policy, fork_bytes=4096, repack=EAGER
    )
    report = await work.run()
    new = keys_under(system, "packs/") - before
    assert new
    frame = b"3FKY" + bytes.fromhex(system.keyring.key_id)
    for key in new:
        assert system.packs()[key][packs.HEADER_BYTES :].startswith(frame)
    for revision in report.repack.revised.values():
        assert frame in system.here.stores["S1"].objects[snapshot_key(revision)]
    await work.run()
    await system.check_restores(NAMES[:2])


async def test_a_damaged_new_pack_stops_the_repack_before_any_manifest() -> None:
    system = await sparse_database()

    class DamagesPacks(MemoryStore):
        async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
            return await super().create(key, flip_bit(body, 100) if key.startswith("packs/") else body)

    damaging = DamagesPacks("S2")
    damaging.objects = system.here.stores["S2"].objects
    stores = {**system.stores(), "S2": damaging}
    system.clock.at += DAY
    report = await Prune(
        stores, KEYRING, system.clock, NoProgress(), system.policy, fork_bytes=4096, repack=EAGER
    ).run()
    assert "S2 does not return packs/" in report.repack.put_off
    assert report.repack.revised == {}
    assert not any("." in key for key in keys_under(system, "snapshots/"))
    assert not {*map(packs.pack_key, report.repack.packs)} & set(report.marked)


async def test_objects_that_another_prune_may_be_deleting_replace_nothing() -> None:
    """The other prune listed the manifests before this revision, so it treats the revision's pack as unneeded."""
    system = await sparse_database()
    first = await system.prune(DAY)
    assert first is not None
    snapshot, revision = next(iter(first.repack.revised.items()))
    new = set((await system.vault().manifest(revision)).pack_keys()) - set(
        (await system.vault().manifest(snapshot)).pack_keys()
    )
    intent = Mark("20261101T000000Z-00000000", system.clock.at, frozenset(new), (), "another0")
    for store in system.here.stores.values():
        store.objects[intent.key] = encode(intent, KEYRING, bytes(12))
    second = await system.prune(2 * DAY)
    assert second is not None
    assert snapshot_key(snapshot) in keys_under(system, "snapshots/")
    assert snapshot_key(revision) in keys_under(system, "snapshots/")
    for key in new:
        for store in system.here.stores.values():
            del store.objects[key]  # the other prune deletes it
    for names in combinations(NAMES, 2):
        await system.check_restores(names)


async def test_concurrent_repacks_keep_all_snapshots_and_leave_one_revision() -> None:
    system = await sparse_database()
    system.clock.at += DAY
    await asyncio.gather(system.prune(), system.prune())
    for _ in range(3):
        await system.prune(2 * DAY)
        for names in combinations(NAMES, 2):
            await system.check_restores(names)
    ids = [key.rpartition("/")[2] for key in keys_under(system, "snapshots/")]
    assert len(ids) == len({original(each) for each in ids})


@pytest.mark.parametrize("later", [0, 2])
@pytest.mark.parametrize("first", [3, *(pytest.param(n, marks=pytest.mark.slow) for n in range(26, 164, 23))])
async def test_a_repack_that_is_killed_at_any_request_damages_nothing_and_is_continued(first: int, later: int) -> None:
    """The first prune rewrites and marks packs. The second one, ``later`` days after it, deletes them."""
    killed = 0
    for requests in range(first, 480, 161):
        system = await sparse_database(size=3)
        system.clock.at += DAY
        if later:
            await system.prune()
        killed += await system.prune(later * DAY, life=ProcessLife(requests, done=requests % 2 == 0)) is None
        for names in combinations(NAMES, 2):
            await system.check_restores(names)
        for _ in range(3):
            await system.prune(2 * DAY)
        for names in [*combinations(NAMES, 2), *combinations(NAMES, 1)]:
            await system.check_restores(names)
        preview = await system.prune(2 * DAY, dry_run=True)
        assert preview is not None
        assert preview.repack.packs == []
        assert len(keys_under(system, "snapshots/")) == len(system.needed)
    assert killed >= 2


async def test_with_an_unreadable_manifest_nothing_is_repacked() -> None:
    system = await sparse_database()
    key = snapshot_key(min(system.needed))
    for store in system.here.stores.values():
        store.objects[key] = flip_bit(store.objects[key], 60)
    report = await system.prune(DAY)
    assert report is not None
    assert report.repack.packs == []
    assert "are unknown" in report.notes[0]

"""If a manifest or a chunk cannot be read through one revision of a snapshot, another revision is used."""

from __future__ import annotations

from itertools import combinations

import pytest

from tests.support.storage.changing_database import DAY, ChangingDatabase, UnavailableStore, sparse_database
from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import KEYRING, NAMES, flip_bit
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.output.progress import NoProgress
from threefold.recover.plan.recovery_log import open_quorum_log
from threefold.recover.verify_stored import costs_recovery, verify_stored
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import Gone, Unknown
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest, snapshot_key
from threefold.storage.vault.revisions import original
from threefold.upkeep.scrub.scrub import Scrub


class FailingReads(MemoryStore):
    """A store whose reads of keys with these prefixes fail."""

    def __init__(self, of: MemoryStore, prefixes: tuple[str, ...]) -> None:
        super().__init__(of.name)
        self.objects, self.prefixes = of.objects, prefixes

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("503") if key.startswith(self.prefixes) else await super().read(key, start=start, length=length)


@pytest.mark.parametrize("names", [*combinations(NAMES, 2), NAMES])
async def test_a_damaged_revision_does_not_hide_the_previous_one(names: tuple[str, ...]) -> None:
    """The repack ended when the revision was on one store, and that copy was damaged after its summary."""
    system = await sparse_database()
    report = await system.prune(DAY)
    assert report is not None
    old, revision = next(iter(report.repack.revised.items()))
    key, stores = snapshot_key(revision), system.here.stores
    for name in ("S2", "S3"):
        del stores[name].objects[key]
    stores["S1"].objects[key] = flip_bit(stores["S1"].objects[key], len(stores["S1"].objects[key]) - 40)
    vault = system.vault(names)
    (latest,) = [each for each in (await vault.catalogue()).summaries if original(each.id) == old]
    assert (latest.id == revision) is ("S1" in names)
    assert (await vault.restorable(latest.id)).summary.id == old
    log = await open_quorum_log(vault.stores, KEYRING, system.clock, lambda _: None)
    proof = await verify_stored(vault, log, NoProgress(), deep=False)
    assert not any(costs_recovery(each) and key == each.subject for each in proof.problems)
    for store in stores.values():
        store.objects[snapshot_key(old)] = flip_bit(store.objects[snapshot_key(old)], 60)
    with pytest.raises((Damaged, NotFound)):
        await vault.restorable(latest.id)


async def test_a_scrub_finds_a_lost_pack_despite_a_damaged_latest_revision() -> None:
    system = await sparse_database()
    report = await system.prune(DAY)
    assert report is not None
    stores = system.here.stores
    old = report.repack.revised.keys()
    for name in ids(system) - system.needed - set(report.repack.revised.values()):
        for store in stores.values():
            del store.objects[snapshot_key(name)]
    newer = {key for name in ids(system) - old for key in (await system.vault().manifest(name)).pack_keys()}
    lost = min({key for name in old for key in (await system.vault().manifest(name)).pack_keys()} - newer)
    for store in stores.values():
        for key in [key for key in store.objects if key == lost or key.startswith("prune/")]:
            del store.objects[key]
        for key in map(snapshot_key, report.repack.revised.values()):
            store.objects[key] = flip_bit(store.objects[key], len(store.objects[key]) - 40)
    found = (await Scrub(stores, KEYRING, system.clock, HealthBook(NAMES), NoProgress()).run_pass()).findings
    assert lost in {each.key for each in found}


def ids(system: ChangingDatabase) -> set[str]:
    return {key.rpartition("/")[2] for key in system.here.stores["S1"].objects if key.startswith("snapshots/")}


async def repacked_during_recovery() -> tuple[ChangingDatabase, Manifest, list[int]]:
    """A repacked snapshot: its first manifest, and the chunks that are now only in the packs of the revision."""
    system = await sparse_database()
    preview = await system.prune(DAY, dry_run=True)
    assert preview is not None
    manifest = await system.vault().manifest(preview.repack.snapshots[0])
    await system.prune()
    await system.prune(2 * DAY)
    moved = [at for at, place in enumerate(manifest.places) if place.pack in preview.repack.packs]
    assert not {packs.pack_key(manifest.places[at].pack) for at in moved} & system.packs().keys()
    return system, manifest, moved


def vault_of_recovery(system: ChangingDatabase, manifest: Manifest, stores: dict[str, MemoryStore]) -> Vault:
    """The vault of a recovery that read this manifest before the repack."""
    vault = Vault(stores, KEYRING, system.clock, read_timeout_s=0.5)
    vault._read_snapshots.add(manifest.summary.id)
    return vault


@pytest.mark.parametrize("repeated", [1, 2])
async def test_a_recovery_longer_than_the_grace_period_continues_with_two_stores(repeated: int) -> None:
    system, manifest, moved = await repacked_during_recovery()
    vault = vault_of_recovery(system, manifest, {**system.here.stores, "S3": UnavailableStore("S3")})
    group = moved[:1] * repeated  # in one read
    for _ in range(2):
        before = system.clock.at
        found = await vault.chunks([(manifest.names[at], manifest.places[at]) for at in group])
        index = {name: number for number, name in enumerate(manifest.names)}
        contents = dict(zip(manifest.files[0].chunks, system.contents[manifest.summary.id], strict=True))
        assert found == [contents[index[manifest.names[at]]] for at in group]
    assert system.clock.at == before  # the timeout applies only once for a pack


@pytest.mark.parametrize("silent", ["snapshots/", "packs/"])
async def test_a_chunk_that_a_revision_may_have_is_not_reported_as_lost(silent: str) -> None:
    system, manifest, moved = await repacked_during_recovery()
    name, place = manifest.names[moved[0]], manifest.places[moved[0]]
    with pytest.raises(NotFound):  # this vault has read no manifest, so there is no revision to search
        await system.vault().chunks([(name, place)])
    hidden = tuple(system.packs()) if silent == "packs/" else (silent,)
    stores: dict[str, MemoryStore] = {each: FailingReads(store, hidden) for each, store in system.here.stores.items()}
    with pytest.raises(Unavailable):
        await vault_of_recovery(system, manifest, stores).chunks([(name, place)])

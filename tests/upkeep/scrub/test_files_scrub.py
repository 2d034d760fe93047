"""Scrub, repair and the status of the stores with the application's files."""

from __future__ import annotations

import pytest

from tests.support.storage.file_history import NAME, FileHistory, SilentStore
from tests.support.storage.scrubbing import damage, scrub
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES
from threefold.storage.files import set_keys
from threefold.storage.files.compaction import compact, needed
from threefold.storage.files.set_objects import JournalEntry, encode_entry, encode_marker
from threefold.storage.stores.health import HealthBook
from threefold.upkeep.scrub.inventory import take_inventory
from threefold.upkeep.scrub.repair_plan import FILES_SEAL_BYTES
from threefold.upkeep.scrub.scrub_record import ScrubRecord, write_record
from threefold.upkeep.scrub.scrub_words import loss

pytestmark = pytest.mark.usefixtures("virtual_time")
SLOT = set_keys.slot_key(NAME, 1, 900)
BODIES = {
    "seal": encode_marker(SLOT, KEYRING, bytes(12)),
    "entry": encode_entry(JournalEntry(), b"", SLOT, KEYRING, bytes(12)),
}


@pytest.fixture
async def here(virtual_time: None) -> FileHistory:
    """With a manifest, and a pack and two entries after it."""
    history = await FileHistory().days(1)
    await compact(history.set_on())
    for in_pack in (True, False):
        await history.change(in_pack=in_pack)
    return history


@pytest.mark.parametrize("how", ["removed", "middle byte", "last byte", "longer"])
async def test_every_copy_but_a_damaged_claim_is_repaired(here: FileHistory, how: str) -> None:
    keys = here.file_keys()
    for key in keys:
        damage(here.data.stores["S2"], key, how)
    report = await scrub(here.data)
    claims = [] if how == "removed" else [*here.file_keys("files/claims"), *here.file_keys("files/runs")]
    assert [each.key for each in report.findings] == keys
    assert [each.key for each in report.unmended] == claims
    assert all(here.data.objects("S2")[key] == here.data.objects("S1")[key] for key in keys if key not in claims)


@pytest.mark.parametrize("how", ["removed", "middle byte"])
async def test_an_object_that_is_lost_everywhere_is_reported_if_it_is_needed(here: FileHistory, how: str) -> None:
    wanted, whole = await needed(here.set_on()), here.data.objects("S1")
    # The last entry cannot be missed: the journal could end before it.
    for key in here.file_keys("files/journal")[:-1] + here.file_keys("files/packs"):
        for store in here.data.stores.values():
            damage(store, key, how)
        report = await scrub(here.data)
        assert report.lost == ([key] if key in wanted else [])
        assert not report.lost or "the database is not affected" in loss(report).hint
        for store in here.data.stores.values():
            store.objects[key] = whole[key]


@pytest.mark.parametrize("how", ["removed", "middle byte"])
async def test_a_lost_manifest_is_reported(here: FileHistory, how: str) -> None:
    await here.prune()
    await CLOCK.sleep(100_000)
    await here.prune()
    (key,) = here.file_keys("files/manifests")
    for store in here.data.stores.values():
        damage(store, key, how)
    assert f"files/manifests/{NAME}" in (await scrub(here.data)).lost


@pytest.mark.parametrize(
    ("first", "second", "third"),
    [("seal", "entry", "entry"), ("entry", "", "entry"), ("seal", "seal", "seal"), ("seal", "", "seal")],
)
async def test_a_slot_gets_the_entry_if_a_store_has_it(here: FileHistory, first: str, second: str, third: str) -> None:
    assert len(BODIES["seal"]) <= FILES_SEAL_BYTES < len(BODIES["entry"])
    for name, kind in (("S1", first), ("S2", second)):
        here.data.stores[name].objects |= {SLOT: BODIES[kind]} if kind else {}
    await scrub(here.data, only="S3")
    assert [here.data.objects(name)[SLOT] for name in ("S1", "S3")] == [BODIES[first], BODIES[third]]


async def test_a_single_seal_is_not_copied_while_another_store_may_have_the_entry(here: FileHistory) -> None:
    stores = here.data.stores
    stores["S1"].objects[SLOT], stores["S2"].objects[SLOT] = BODIES["seal"], BODIES["entry"][:-1]
    await scrub(here.data)
    stores["S2"] = SilentStore("S2")
    await scrub(here.data)
    assert SLOT not in stores["S3"].objects


@pytest.mark.parametrize(("after", "repaired"), [("documents/z", 2), ("files/d", 1)])
async def test_an_interrupted_scrub_resumes_within_the_files(here: FileHistory, after: str, repaired: int) -> None:
    for key in (*here.file_keys("files/claims"), *here.file_keys("files/runs")):
        damage(here.data.stores["S3"], key, "removed")
    await write_record(here.stores, ScrubRecord(run="interrupted", after=after), KEYRING, CLOCK)
    assert len((await scrub(here.data)).findings) == repaired


async def test_the_status_counts_the_files(here: FileHistory) -> None:
    inventory = await take_inventory(here.stores, KEYRING, CLOCK, HealthBook(NAMES))
    assert inventory.stores[0].holds["files"].objects == len(here.file_keys())

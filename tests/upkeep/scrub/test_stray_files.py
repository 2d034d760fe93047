"""Stray files on one store, and listings that silently lack objects, for every reader of listings."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import AsyncMock

import pytest

from tests.support.storage.files import memory_set
from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, check_restorable, history, prune
from tests.support.storage.scrubbing import scrub
from tests.support.storage.stored_data import CLOCK, KEYRING, LOG, NAMES, T0, EpochWriter, StoredData
from threefold.kernel.errors import Unavailable
from threefold.protect.leader.fill import LAST, fill
from threefold.protect.production.stored_chain import StoredChain, records_on
from threefold.protect.production.succession import Succession
from threefold.storage.files.set_keys import RUNS
from threefold.storage.files.set_stores import stored_sets
from threefold.storage.keys.wrapped import copies_on
from threefold.storage.quorum.declarations import list_declarations
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.validation import entry_filter
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import Obstructed, Page, Unknown, Unreadable
from threefold.storage.vault.delete_intents import read_marks
from threefold.storage.vault.manifest import snapshot_key

LATER = "20990101T000000Z-00000000"
PERIOD = f"degraded/guard/{7:016x}-00000001-{9:016x}-00000000"
SUCCESSION = "documents/successions/0000000001"
LIKE_KEYS = [
    *("epochs/7fffffff", "log/00000008/0000000fffff", "members/00000001", "timelines/00000009", f"keys/{7:016x}"),
    *(f"snapshots/{LATER}", f"packs/{LATER}", f"prune/{LATER}.00000000-now", PERIOD),
    *(SUCCESSION, "documents/plans/README.txt", "files/runs/copy/00000001"),
]


class Faulty(MemoryStore):
    """Cannot use the ``obstructed`` keys, and omits the ``unlisted`` ones from its listings."""

    def __init__(self, name: str, objects: dict[str, bytes] | None = None) -> None:
        super().__init__(name)
        self.objects = {} if objects is None else objects
        self.obstructed: set[str] = set()
        self.unlisted: set[str] = set()
        self.lists = True

    async def read(self, key, **part):
        return Obstructed(f"cannot read {key}") if key in self.obstructed else await super().read(key, **part)

    async def create(self, key, body):
        return Obstructed(f"cannot create {key}") if key in self.obstructed else await super().create(key, body)

    async def list(self, prefix, **part):
        page = await super().list(prefix, **part)
        shown = tuple(each for each in page.objects if each.key not in self.unlisted)
        return Page(shown, page.last) if self.lists else Unknown("away")


@pytest.fixture
async def system() -> StoredData:
    made = await history()
    made.stores = {name: Faulty(name, store.objects) for name, store in made.stores.items()}
    return made


@pytest.fixture(params=["readable", "unreadable"])
def strays(request, system) -> set[str]:
    """Puts strays into every folder of S1, and gives the stores the wrapper that a system's stores have."""
    store = system.stores["S1"]
    folders = {key.rpartition("/")[0] for key in [*store.objects, *LIKE_KEYS] if "/" in key} | {"intake", "switches"}
    added = {f"{key}{ending}": body for key, body in store.objects.items() for ending in ("~", ".bak")}
    added |= {f"{folder}/{name}": b"stray" * 99 for folder in folders for name in ("README.txt", "my notes", "x/1")}
    added |= dict.fromkeys(LIKE_KEYS, store.objects["epochs/00000001"])
    store.objects |= added
    store.obstructed = set(added) if request.param == "unreadable" else set()
    health = HealthBook(NAMES)
    for name, each in system.stores.items():
        system.stores[name] = ObservedStore(each, CLOCK, health)
        system.stores[name].objects = each.objects
    return set(added)


async def _fill(system: StoredData, target: MemoryStore, **options):
    writer = await EpochWriter(system.stores).begin()
    await writer.end()
    counts = entry_filter(writer.spans, writer.epoch, lambda: 0)
    sources = [system.stores["S1"], system.stores["S2"]]
    prefixes = [each for each in LAST if each != "wal"]  # these segments are smaller than a fill accepts
    return await fill(target, sources, KEYRING, Codec(KEYRING, LOG), counts, prefixes=prefixes, **options)


async def test_readers_ignore_strays(system, strays) -> None:
    await system.same_log()
    catalogue = await system.vault().catalogue()
    assert (len(catalogue.summaries), catalogue.damaged, catalogue.notes) == (len(system.snapshots), (), ())
    marks = await read_marks(system.stores, KEYRING)
    assert (marks.unreadable, marks.silent) == ([], [])
    may_be_real = isinstance(await system.stores["S1"].read(PERIOD), Obstructed)  # one store suffices for a period
    assert (await list_declarations(system.stores, KEYRING)).active() == [PERIOD] * may_be_real
    assert await StoredChain(system.stores, KEYRING, CLOCK).read() == ()
    assert await StoredDocuments(system.stores, KEYRING, CLOCK, "plans").names() == []
    assert await stored_sets(system.stores) == []
    assert await copies_on(system.stores["S1"], KEYRING)


async def test_prune_and_scrub_go_on_and_spread_nothing(system, strays) -> None:
    for day in (8, 10):
        await prune(system, T0 + day * DAY)
    assert snapshot_key(system.snapshots[0].id) not in system.objects("S1")
    await check_restorable(system, system.snapshots[-1])
    report = await scrub(system)
    assert (report.lost, [each for each in report.findings if not each.mended]) == ([], [])
    assert strays.isdisjoint({*system.objects("S2"), *system.objects("S3")})


async def test_a_stray_end_does_not_end_a_declaration(system) -> None:
    for store in system.stores.values():
        store.objects[PERIOD] = b"period"
    system.stores["S1"].objects[f"{PERIOD}.drained"] = b""
    assert (await list_declarations(system.stores, KEYRING)).active() == [PERIOD]


@pytest.mark.parametrize("answer", [Unknown("503"), Obstructed("permission denied")])
async def test_a_period_on_one_store_counts_although_it_cannot_be_read(system, answer, monkeypatch) -> None:
    async def fail(*_, **__):
        return answer

    system.stores["S1"].objects[PERIOD] = b"period"
    monkeypatch.setattr(system.stores["S1"], "read", fail)
    assert (await list_declarations(system.stores, KEYRING)).active() == [PERIOD]


async def test_a_scrub_without_one_store_calls_no_stray_file_a_lost_document(system) -> None:
    system.stores["S1"].objects["documents/plans/README.txt"] = b"stray" * 99
    system.stores["S3"].read = AsyncMock(return_value=Unknown("away"))
    report = await scrub(system)
    assert (report.lost, report.unmended, list(report.away)) == ([], [], ["S3"])
    assert "documents/plans/README.txt on S1" in report.notes[-1]


async def test_a_succession_is_stored_and_found_beside_a_stray_with_its_number() -> None:
    stores = {name: MemoryStore(name) for name in NAMES}
    stores["S1"].objects[SUCCESSION] = b"stray" * 99
    chain = StoredChain(stores, KEYRING, CLOCK)
    records = (Succession(1, server="first"), Succession(2, server="second"))
    for record in records:
        assert len(await chain.read()) + 1 == record.number
        assert await chain.put(record)
    assert await chain.read() == records
    assert await records_on(stores["S1"], KEYRING) == [records[1]]


@pytest.mark.parametrize("third", ["away", "no member"])
async def test_a_stray_takes_no_number_of_a_succession_while_a_store_is_lost(third) -> None:
    """Three stores would later report that number as the end of the chain, and so hide the next record."""
    stores = {name: MemoryStore(name) for name in NAMES}
    stores["S1"].objects[SUCCESSION] = b"stray" * 99
    stores["S3"].read = stores["S3"].create = AsyncMock(return_value=Unknown("away"))
    if third == "no member":
        del stores["S3"]
    chain = StoredChain(stores, KEYRING, CLOCK)
    with pytest.raises(Unavailable, match=f"{SUCCESSION} is damaged on S1"):
        await chain.read()
    with pytest.raises(Unavailable, match=f"{SUCCESSION} is damaged on S1"):
        await chain.put(Succession(1))


async def test_a_closed_folder_and_a_lost_store_leave_the_successions_unknown() -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2")}
    stores["S1"].read = AsyncMock(return_value=Unreadable("permission denied"))
    with pytest.raises(Unavailable, match=f"{SUCCESSION} is damaged on S1"):
        await StoredChain(stores, KEYRING, CLOCK).read()


@pytest.mark.parametrize("damaged_on", [["S1"], ["S1", "S2"]])
async def test_a_damaged_succession_keeps_its_number_if_it_was_certainly_stored(damaged_on) -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2")}
    for name in damaged_on:
        stores[name].objects[SUCCESSION] = b"damaged" * 99
    chain = StoredChain(stores, KEYRING, CLOCK)
    later = [Succession(2, server="second")] if len(damaged_on) == 1 else []
    for record in later:
        await chain.put(record)
    assert await chain.read() == (Succession(1), *later)


@pytest.mark.parametrize("is_one_lost", [False, True])
async def test_a_stray_claim_of_the_files_is_not_the_newest_run(is_one_lost) -> None:
    stores = memory_set()
    await stores.claim(RUNS)
    if is_one_lost:
        del stores.stores["S3"]
    stores.stores["S1"].objects["files/runs/attachments/7fffffff"] = b"stray"
    assert await type(stores)(stores.stores, KEYRING, CLOCK, stores.name).newest(RUNS) == 1


@pytest.mark.parametrize("has_left", [False, True])
async def test_a_joining_store_gets_no_strays(system, strays, has_left) -> None:
    """Without the leaving store, a name that an object can have may be that of the last copy."""
    if has_left:
        for key in set(LIKE_KEYS) - {"epochs/7fffffff", "log/00000008/0000000fffff"}:
            del system.stores["S1"].objects[key]
    joining = MemoryStore("S4")
    done = await _fill(system, joining, leaving=None if has_left else system.stores["S3"])
    assert (done.complete, done.damaged) == (True, ())
    assert strays.isdisjoint(joining.objects)
    assert snapshot_key(system.snapshots[0].id) in joining.objects


@pytest.mark.parametrize("kind", ["snapshots/", "log/00000008/", "documents/successions/"])
async def test_an_unreadable_object_is_taken_from_the_other_source_and_never_counts_as_absent(system, kind) -> None:
    await StoredDocuments(system.stores, KEYRING, CLOCK, "successions").put("0000000001", b"{}")
    key = min(each for each in system.objects("S1") if each.startswith(kind))
    system.stores["S1"].obstructed = {key}
    assert (await _fill(system, MemoryStore("S4"))).complete
    del system.stores["S2"].objects[key]
    done = await _fill(system, MemoryStore("S4"), leaving=system.stores["S3"])
    assert (done.complete, done.obstructed) == (False, (key,))


async def test_a_key_that_the_target_cannot_take_leaves_the_others_to_be_filled(system) -> None:
    target = Faulty("S4")
    target.obstructed = {"epochs/00000001"}
    assert not (await _fill(system, target)).complete
    assert snapshot_key(system.snapshots[0].id) in target.objects


async def test_a_store_is_not_complete_after_a_listing_that_lacks_objects(system) -> None:
    first, second = (snapshot_key(each.id) for each in system.snapshots[:2])
    del system.stores["S2"].objects[first]
    system.stores["S1"].unlisted = {first, second}
    assert not (await _fill(system, MemoryStore("S4"))).complete
    system.stores["S1"].unlisted = set()
    assert (await _fill(system, MemoryStore("S4"))).complete


async def test_prune_deletes_nothing_by_two_listings_of_which_one_lacks_manifests(system) -> None:
    """Only S1 and S3 have a kept manifest. S3 is away, and S1 lists only some of its manifests."""
    kept, newest = system.snapshots[-2:]
    del system.stores["S2"].objects[snapshot_key(kept.id)]
    system.stores["S1"].unlisted = {snapshot_key(kept.id), snapshot_key(newest.id)}
    system.stores["S3"].lists = False
    for hours in (0, 25):
        with pytest.raises(Unavailable, match=f"S1: its listing lacks {snapshot_key(newest.id)}"):
            await prune(system, T0 + 7 * DAY + timedelta(hours=hours))
    await check_restorable(system, kept)

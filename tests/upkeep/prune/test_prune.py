"""What prune deletes, and what it keeps, also with incomplete listings and during other operations."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, SHORT_RETENTION, ManualClock, check_restorable, history, prune
from tests.support.storage.stored_data import (
    CLOCK,
    KEYRING,
    NAMES,
    SEGMENT,
    T0,
    EpochWriter,
    create_stored_data,
    flip_bit,
    keys_of,
)
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.protect.leader.fill import fill
from threefold.storage.quorum.objects import Codec
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import Page, Unknown
from threefold.storage.vault.manifest import snapshot_key
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.prune import Prune
from threefold.upkeep.scrub.scrub import Scrub


async def test_unneeded_objects_are_marked_and_deleted_by_a_later_run() -> None:
    system = await history()
    end = T0 + 8 * DAY
    before = {name: set(system.objects(name)) for name in NAMES}
    preview = await prune(system, end, dry_run=True)
    assert {name: set(system.objects(name)) for name in NAMES} == before
    first = await prune(system, end)
    assert first.marked == preview.marked
    assert first.marked_bytes > 0
    assert first.deleted == {}
    assert {name: {key for key in system.objects(name) if not key.startswith("prune/")} for name in NAMES} == before
    assert (await prune(system, end + DAY / 2)).deleted == {}  # within the grace period
    preview = await prune(system, end + DAY, dry_run=True)
    assert preview.due == first.marked
    second = await prune(system, end + DAY)
    assert second.deleted == dict.fromkeys(NAMES, len(first.marked))
    assert second.freed_bytes == first.marked_bytes == preview.freed_bytes
    for name in NAMES:
        assert before[name] - set(system.objects(name)) == set(first.marked)
        assert not keys_of(system.stores, "prune/")
    # The retention window begins two days before the newest snapshot, with the snapshot of the sixth day.
    assert sorted(second.kept) == sorted(each.id for each in system.snapshots[5:])
    for snapshot in system.snapshots[5:]:
        await check_restorable(system, snapshot, copies=3)
    assert (await prune(system, end + DAY)).marked == []


async def test_only_snapshots_packs_and_segments_are_marked() -> None:
    system = await history()
    report = await prune(system, T0 + 100 * DAY)
    assert {key.partition("/")[0] for key in report.marked} == {"snapshots", "packs", "wal"}


async def test_the_log_of_the_newest_epoch_is_kept_without_a_snapshot() -> None:
    """A take-over with an outdated listing searches the newest segment from there, by key."""
    system = await create_stored_data(epochs=1, each=10 * SEGMENT, snapshots=0)
    for day in range(3):
        begin = Lsn((7 + day) * SEGMENT)
        await system.snapshot(at=T0 + 5 * day * DAY, start=begin, stop=Lsn(begin + 100))
    report = await prune(system, T0 + 20 * DAY)
    assert not any(key.startswith("wal/") for key in report.marked)
    assert any("the protection service's epoch began before them" in note for note in report.notes)
    await (await EpochWriter(system.stores).begin()).end()
    report = await prune(system, T0 + 20 * DAY, fork_bytes=4 * SEGMENT)
    assert [key for key in report.marked if key.startswith("wal/")] == [f"wal/00000001/{n:010x}" for n in range(6)]


class StaleSegmentList(MemoryStore):
    """A store with an outdated list of segments."""

    stale = False

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        if self.stale and prefix.startswith("wal"):
            return Page((), last=True)
        return await super().list(prefix, after=after, limit=limit)


async def test_after_a_prune_a_take_over_with_stale_listings_finds_the_whole_log() -> None:
    """Only the first byte of the newest epoch leads to the newest segment."""
    system = await create_stored_data(epochs=1, each=10 * SEGMENT, snapshots=0)
    for day in range(3):
        begin = Lsn((7 + day) * SEGMENT)
        await system.snapshot(at=T0 + 5 * day * DAY, start=begin, stop=Lsn(begin + 100))
    await prune(system, T0 + 20 * DAY)
    await prune(system, T0 + 22 * DAY)
    for name, store in system.stores.items():
        system.stores[name] = stale = StaleSegmentList(name)
        stale.objects, stale.stale = store.objects, True
    writer = await EpochWriter(system.stores).begin()
    assert writer.appender.settled == len(system.wal)
    await writer.end()


async def test_nothing_is_deleted_from_a_store_with_an_incomplete_listing() -> None:
    system = await history()
    await prune(system, T0 + 8 * DAY)

    class NoPackList(MemoryStore):
        async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
            return Unknown("S3 broke off") if prefix == "packs" else await super().list(prefix, after=after)

    original = system.stores["S3"]
    incomplete = NoPackList("S3")
    incomplete.objects = original.objects
    system.stores["S3"] = incomplete
    before = dict(incomplete.objects)
    report = await prune(system, T0 + 10 * DAY)
    assert set(report.deleted) == {"S1", "S2"}
    assert set(report.away) == {"S3"}
    assert before.items() <= incomplete.objects.items()
    # Neither filling nor a scrub copies the deleted objects back from the third store.
    deleted = set(before) - set(system.stores["S1"].objects)
    assert deleted
    await fill(system.stores["S1"], [incomplete, system.stores["S2"]], KEYRING, Codec(KEYRING, 7), lambda _, __: False)
    system.stores["S3"] = original
    scrubbed = await Scrub(system.stores, KEYRING, CLOCK, HealthBook(NAMES), NoProgress()).run_pass()
    assert scrubbed.findings == []
    assert not deleted & system.stores["S1"].objects.keys()
    report = await prune(system, T0 + 10 * DAY)
    assert set(report.deleted) == {"S3"}
    assert system.objects("S1").keys() == system.objects("S2").keys() == system.objects("S3").keys()


async def test_prune_needs_two_complete_listings() -> None:
    system = await history(4)

    class NoSnapshotList(MemoryStore):
        async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
            return Unknown("down") if prefix == "snapshots" else await super().list(prefix, after=after)

    for name in ("S1", "S2"):
        store = NoSnapshotList(name)
        store.objects = system.stores[name].objects
        system.stores[name] = store
    with pytest.raises(Unavailable, match="too few stores"):
        await prune(system, T0 + 50 * DAY)


async def test_a_listing_without_a_kept_snapshot_is_refused() -> None:
    system = await history()
    await prune(system, T0 + 8 * DAY)
    omitted = snapshot_key(system.snapshots[5].id)

    class IncompleteList(MemoryStore):
        async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
            page = await super().list(prefix, after=after, limit=limit)
            assert isinstance(page, Page)
            return Page(tuple(each for each in page.objects if each.key != omitted), page.last)

    for name, store in system.stores.items():
        system.stores[name] = IncompleteList(name)
        system.stores[name].objects = store.objects
    with pytest.raises(Refused, match="does not list it"):
        await prune(system, T0 + 10 * DAY)


async def test_with_an_unreadable_manifest_all_packs_are_kept() -> None:
    system = await history()
    oldest = snapshot_key(system.snapshots[0].id)
    for store in system.stores.values():
        store.objects[oldest] = flip_bit(store.objects[oldest], 40)
    report = await prune(system, T0 + 8 * DAY)
    assert {key.partition("/")[0] for key in report.marked} == {"snapshots"}
    assert oldest not in report.marked
    assert "are unknown" in report.notes[0]


async def test_a_snapshot_without_its_packs_does_not_replace_older_ones() -> None:
    system = await history(share=0)
    for snapshot in system.snapshots[5:]:
        (pack,) = (await system.vault().manifest(snapshot.id)).pack_keys()
        for name in ("S1", "S2"):
            del system.stores[name].objects[pack]
    report = await prune(system, T0 + 8 * DAY)
    assert {each.id for each in system.snapshots[2:5]} <= report.kept.keys()
    assert {each.id for each in system.snapshots[5:]} <= report.kept.keys()


async def test_a_clock_that_is_years_ahead_does_not_shorten_the_retention() -> None:
    system = await history()
    assert (await prune(system, T0 + 8 * DAY)).kept == (await prune(system, T0 + 3000 * DAY, dry_run=True)).kept


async def test_marked_objects_that_are_needed_again_are_kept() -> None:
    system = await history()
    marked = (await prune(system, T0 + 8 * DAY)).marked
    wider = RetentionPolicy(pitr=30 * DAY, grace=DAY)
    report = await prune(system, T0 + 10 * DAY, wider)
    assert report.deleted == {}
    assert report.spared == marked
    assert keys_of(system.stores, "prune/") == []


class LockedStore(MemoryStore):
    """A store that keeps locked keys, and then reports the whole request as refused, as providers do."""

    locked: frozenset[str] = frozenset()

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        await super().delete([key for key in keys if key not in self.locked])
        return Unknown("S2 answered AccessDenied") if self.locked & set(keys) else None


async def test_locked_objects_are_reported_and_their_mark_is_kept() -> None:
    system = await history()
    marked = (await prune(system, T0 + 8 * DAY)).marked
    locked = LockedStore("S2")
    locked.objects = system.stores["S2"].objects
    system.stores["S2"] = locked
    pack = next(key for key in marked if key.startswith("packs/"))
    manifest = next(key for key in marked if key.startswith("snapshots/"))
    locked.locked = frozenset({pack})
    report = await prune(system, T0 + 10 * DAY)
    assert report.held == {"S2": [pack]}
    assert report.deleted == {"S1": len(marked), "S2": len(marked) - 1, "S3": len(marked)}
    assert keys_of(system.stores, "prune/")
    locked.locked = frozenset()
    assert (await prune(system, T0 + 10 * DAY)).deleted == {"S2": 1}
    assert all(key.endswith("-now") for key in keys_of(system.stores, "prune/"))  # the first run may still be deleting
    await prune(system, T0 + 11 * DAY)
    assert keys_of(system.stores, "prune/") == []
    del manifest


async def test_a_store_that_keeps_a_manifest_keeps_all_objects_that_it_references() -> None:
    system = await history()
    marked = (await prune(system, T0 + 8 * DAY)).marked
    locked = LockedStore("S2")
    locked.objects = system.stores["S2"].objects
    system.stores["S2"] = locked
    locked.locked = frozenset(key for key in marked if key.startswith("snapshots/"))
    await prune(system, T0 + 10 * DAY)
    assert set(marked) <= locked.objects.keys()


async def test_a_run_that_ended_after_its_delete_intent_is_continued() -> None:
    system = await history()
    marked = (await prune(system, T0 + 8 * DAY)).marked

    class KilledAtDelete(MemoryStore):
        async def delete(self, keys: Sequence[str]) -> None | Unknown:
            raise asyncio.CancelledError

    working = system.stores["S2"]
    killed = KilledAtDelete("S2")
    killed.objects = working.objects
    system.stores["S2"] = killed
    with pytest.raises(asyncio.CancelledError):
        await prune(system, T0 + 10 * DAY)
    assert any(key.endswith("-now") for key in keys_of(system.stores, "prune/"))
    system.stores["S2"] = working
    await prune(system, T0 + 11 * DAY)
    assert not set(marked) & set().union(*(system.objects(name) for name in NAMES))
    assert keys_of(system.stores, "prune/") == []


async def test_the_log_that_an_epoch_holds_is_reported_with_a_unit() -> None:
    system = await create_stored_data(epochs=1, each=8 * SEGMENT, snapshots=0)
    await system.snapshot(at=T0, start=Lsn(7 * SEGMENT), stop=Lsn(7 * SEGMENT + 100))
    prune = Prune(system.stores, KEYRING, ManualClock(T0 + 9 * DAY), NoProgress(), SHORT_RETENTION)
    (note,) = (await prune.run(dry_run=True)).notes
    assert re.match(r"[\d.]+ kB of log are kept", note)

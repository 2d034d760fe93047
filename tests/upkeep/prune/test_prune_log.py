"""A snapshot that took longer than the retention window: its log is kept, or the snapshot is withdrawn."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from tests.support.storage.interrupted_prunes import AdvancingClock, StoreView, paused_prune, stores_with, upload
from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, SHORT_RETENTION, ManualClock, check_restorable, history, prune
from tests.support.storage.stored_data import (
    CLOCK,
    KEYRING,
    NAMES,
    SEGMENT,
    T0,
    EpochWriter,
    StoredData,
    check_unaffected,
    create_stored_data,
    keys_of,
)
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history_files import seal_history
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import Gone, Unknown
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest, snapshot_key
from threefold.upkeep.prune.surveyor import Surveyor
from threefold.upkeep.scrub.scrub import Scrub

FIRST = object_keys.segment_key(1, 0)


async def slow_snapshot(system: StoredData) -> Manifest:
    """A snapshot that began at the log's first byte, and ends a day after the newest of the others."""
    clock = ManualClock(T0 + 9 * DAY)
    _, manifest, bodies = await system.drafted(
        at=clock.now(), start=Lsn(100), stop=Lsn(len(system.wal) - 100), fresh=3, share=0
    )
    await upload(system.stores, bodies)
    return manifest


async def test_a_snapshot_that_is_published_before_the_deletes_keeps_its_log() -> None:
    system = await history()
    late = await slow_snapshot(system)
    assert FIRST in (await prune(system, T0 + 8 * DAY)).marked
    await system.vault().publish(late)
    await check_unaffected(system.vault(), late)
    report = await prune(system, T0 + 10 * DAY)
    assert FIRST in report.spared
    await check_restorable(system, late.summary, copies=3)
    await prune(system, T0 + 12 * DAY)
    await check_restorable(system, late.summary, copies=3)


async def test_a_snapshot_that_is_published_during_the_deletes_is_withdrawn() -> None:
    system = await history()
    late = await slow_snapshot(system)
    running, resume = await paused_prune(system)
    await system.vault().publish(late)
    with pytest.raises(Unavailable, match="deleting the log that this snapshot begins with"):
        await check_unaffected(system.vault(), late)
    resume.set()
    await running
    assert stores_with(system.stores, FIRST) == []
    assert stores_with(system.stores, snapshot_key(late.summary.id)) == []


async def test_a_snapshot_that_is_published_after_the_deletes_is_withdrawn() -> None:
    """The delete intent was executed and removed, so only the log itself shows the deletes."""
    system = await history()
    late = await slow_snapshot(system)
    running, resume = await paused_prune(system)
    resume.set()
    await running
    assert keys_of(system.stores, "prune/") == []
    await system.vault().publish(late)
    with pytest.raises(Unavailable, match=r"segments of the log were deleted .*wal/"):
        await check_unaffected(system.vault(), late)
    assert stores_with(system.stores, snapshot_key(late.summary.id)) == []


class SegmentReadsFail(StoreView):
    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("timed out") if key.startswith("wal/") else await super().read(key, start=start, length=length)


async def test_missing_replies_do_not_withdraw_a_snapshot() -> None:
    system = await history()
    late = await slow_snapshot(system)
    degraded: Mapping[str, MemoryStore] = {name: SegmentReadsFail(store) for name, store in system.stores.items()}
    await system.vault().publish(late)
    vault = Vault(degraded, KEYRING, AdvancingClock(T0 + 9 * DAY), read_timeout_s=0.5)
    with pytest.raises(Unavailable, match="it is unknown whether"):
        await check_unaffected(vault, late, before=system.stores)
    assert stores_with(system.stores, snapshot_key(late.summary.id)) == ["S1", "S2", "S3"]


async def test_a_snapshot_without_its_log_does_not_replace_others() -> None:
    """The process ended before it could withdraw the snapshot."""
    system = await history()
    late = await slow_snapshot(system)
    running, resume = await paused_prune(system)
    resume.set()
    await running
    await system.vault().publish(late)
    another = await slow_snapshot(system)
    await system.vault().publish(another)
    report = await prune(system, T0 + 11 * DAY)
    kept = [each for each in system.snapshots if each.id in report.kept]
    assert len(kept) >= 2
    assert late.summary.id in report.kept
    await prune(system, T0 + 13 * DAY)
    for each in kept:
        await check_restorable(system, each)


async def test_a_segment_on_one_store_only_is_neither_lost_nor_safe() -> None:
    system = await history()
    late = await slow_snapshot(system)
    for name in ("S1", "S2"):
        del system.stores[name].objects[FIRST]
    await system.vault().publish(late)
    vault = Vault(system.stores, KEYRING, AdvancingClock(T0 + 9 * DAY), read_timeout_s=0.5)
    with pytest.raises(Unavailable, match="may not be on two stores"):
        await check_unaffected(vault, late)
    assert stores_with(system.stores, snapshot_key(late.summary.id)) == ["S1", "S2", "S3"]


async def forked(fork: int, before: int, after: int) -> StoredData:
    """``before`` bytes of timeline 1, ``after`` bytes of timeline 2 from ``fork`` on, and a snapshot of each."""
    system = await create_stored_data(epochs=0)
    first = await EpochWriter(system.stores).begin()
    await system.write(first, before)
    await first.end()
    at = Lsn(SEGMENT + 100)
    await system.snapshot(at=T0, start=at, stop=Lsn(at + 200), share=0)
    history_file = f"1\t{Lsn(fork)}\tno recovery target specified\n".encode()
    for store in system.stores.values():
        await store.create(object_keys.timeline_key(2), seal_history(KEYRING, 2, history_file))
    system.wal = system.wal[:fork]
    second = await EpochWriter(system.stores, timeline=2).begin(Lsn(fork))
    await system.write(second, after)
    await second.end()
    await system.snapshot(at=T0 + DAY, start=Lsn(fork + 10), stop=Lsn(fork + 20), share=0, timeline=2)
    return system


@pytest.mark.parametrize(
    ("fork", "before", "after"),
    [
        (2 * SEGMENT, 2 * SEGMENT, 2 * SEGMENT + 50),
        (2 * SEGMENT, 2 * SEGMENT, 50),
        (2 * SEGMENT - 700, 2 * SEGMENT + 50, 700),
        (2 * SEGMENT - 700, 2 * SEGMENT + 50, 3 * SEGMENT),
        (2 * SEGMENT + 300, 2 * SEGMENT + 300, SEGMENT),
    ],
    ids=[
        "at a boundary",
        "at a boundary, little WAL after it",
        "within a complete segment, little WAL after it",
        "within a complete segment",
        "in slots",
    ],
)
async def test_a_complete_log_across_a_fork_is_recognised(fork: int, before: int, after: int) -> None:
    system = await forked(fork, before, after)
    await system.same_log()
    for summary in system.snapshots:
        manifest = await system.vault().manifest(summary.id)
        vault = Vault(system.stores, KEYRING, AdvancingClock(T0 + 2 * DAY), read_timeout_s=0.5)
        await check_unaffected(vault, manifest)
        await check_restorable(system, summary)
    report = await prune(system, T0 + 40 * DAY)
    assert set(report.kept) == {each.id for each in system.snapshots}
    scrubbed = await Scrub(system.stores, KEYRING, CLOCK, HealthBook(NAMES), NoProgress()).run_pass()
    assert scrubbed.findings == []


@pytest.mark.parametrize("emptied", [("S1", "S2"), ("S1", "S2", "S3")])
async def test_a_missing_segment_after_a_fork_is_noticed(emptied: tuple[str, ...]) -> None:
    system = await forked(2 * SEGMENT, 2 * SEGMENT, 3 * SEGMENT)
    for name in emptied:
        del system.stores[name].objects[object_keys.segment_key(2, 1)]
    vault = Vault(system.stores, KEYRING, AdvancingClock(T0 + 2 * DAY), read_timeout_s=0.5)
    with pytest.raises(Unavailable, match="were deleted" if len(emptied) == 3 else "may not be on two stores"):
        await check_unaffected(vault, await vault.manifest(system.snapshots[0].id))


async def test_a_snapshot_whose_log_another_prune_deletes_is_endangered() -> None:
    """The snapshot is readable, but no other one may be deleted because of it."""
    system = await history()
    late = await slow_snapshot(system)
    running, resume = await paused_prune(system)
    await system.vault().publish(late)
    preview = await Surveyor(
        system.stores, KEYRING, ManualClock(T0 + 10 * DAY), NoProgress(), SHORT_RETENTION, fork_bytes=SEGMENT
    ).survey()
    assert late.summary.id in preview.survey.endangered
    resume.set()
    await running

"""A history of snapshots and log to prune, with a clock that the test moves."""

from __future__ import annotations

import asyncio
import itertools
import random
from datetime import datetime, timedelta

from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import (
    CLOCK,
    KEYRING,
    NAMES,
    SEGMENT,
    T0,
    EpochWriter,
    StoredData,
    create_stored_data,
)
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.vault.manifest import Summary, snapshot_key
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.prune import Prune, PruneReport

DAY = timedelta(days=1)
RUNS = itertools.count(2)  # the seeds of the runs; 1 is that of a `ManualClock`, and would repeat its ids
SHORT_RETENTION = RetentionPolicy(pitr=2 * DAY, grace=DAY)


class ManualClock:
    """A clock that the test sets."""

    def __init__(self, now: datetime = T0, chance: random.Random | None = None) -> None:
        self.at = now
        self._chance = chance or random.Random(1)

    def now(self) -> datetime:
        return self.at

    def monotonic(self) -> float:
        return (self.at - T0).total_seconds()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(0)

    def random(self) -> float:
        return self._chance.random()

    def new_id(self) -> str:
        return f"{self._chance.getrandbits(128):032x}"


async def history(days: int = 8, *, share: int = 2) -> StoredData:
    """A system with an epoch and a snapshot each day. Each snapshot shares chunks with the previous one."""
    system = await create_stored_data(epochs=0)
    for day in range(days):
        writer = await EpochWriter(system.stores).begin()
        await system.write(writer, 2 * SEGMENT)
        await writer.trim()
        await writer.end()
        begin = Lsn(day * 2 * SEGMENT + 100)
        await system.snapshot(at=T0 + day * DAY, start=begin, stop=Lsn(begin + 200), share=share if day else 0)
    return system


async def prune(
    system: StoredData,
    at: datetime,
    policy: RetentionPolicy = SHORT_RETENTION,
    *,
    dry_run: bool = False,
    fork_bytes: int = SEGMENT,
) -> PruneReport:
    clock = ManualClock(at, random.Random(next(RUNS)))
    work = Prune(system.stores, KEYRING, clock, NoProgress(), policy, fork_bytes=fork_bytes)
    return await work.run(dry_run=dry_run)


async def check_restorable(system: StoredData, snapshot: Summary, *, copies: int = 2) -> None:
    """Check that its manifest and packs are on that many stores, and that its log is complete."""
    scrubbed = {name: store.objects for name, store in system.stores.items()}
    manifest = await system.vault().manifest(snapshot.id)
    for key in [snapshot_key(snapshot.id), *manifest.pack_keys()]:
        assert sum(key in objects for objects in scrubbed.values()) >= copies, (snapshot.id, key)
    plain = {name: MemoryStore(name) for name in NAMES}
    for name, store in plain.items():
        store.objects = system.stores[name].objects
    extent = await read_extent(plain, KEYRING, CLOCK, timeout_s=5)
    begin = snapshot.wal_begin
    read = read_wal(plain, KEYRING, CLOCK, extent, start=begin, end=extent.end)
    assert b"".join([data async for _, _, data in read]) == system.wal[begin : extent.end]
    assert extent.end >= system.settled

"""A log and snapshots in three memory stores, written by production code without PostgreSQL, for the tests of upkeep.

here = await stored(epochs=2)      # entries, segments of 4 KiB, a sealed epoch, two snapshots that share chunks
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap
from threefold.kernel.lsn import Lsn
from threefold.protect.snapshot.needed_log import SnapshotLog
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history_files import seal_history
from threefold.storage.quorum.leader_change import fence, resume
from threefold.storage.quorum.log_writer import LogWriter
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.start import opening, start
from threefold.storage.quorum.store_status import Format
from threefold.storage.quorum.trim import trim
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.manifest import File, Manifest, Summary, new_snapshot_id
from threefold.storage.vault.pack import ChunkLocation, PackBuilder

KEYRING = Keyring(bytes(range(32)))
CLOCK = SystemClock()
LOG = 7
SEGMENT = 4096
NAMES = ("S1", "S2", "S3")
T0 = datetime(2026, 11, 1, 10, tzinfo=UTC)
_NO_RESOURCE_MANAGER = bytes(byte + 32 if byte < 32 else byte for byte in range(256))


def filler(length: int) -> bytes:
    """Return random bytes that stand in for WAL, and in which a recovery's search finds no record.

    The search knows a record by the number of its resource manager, which is below 32, so no byte is. A match would
    make it parse a WAL page, and segments of `SEGMENT` bytes, unlike PostgreSQL's, can begin in the middle of one.
    """
    return os.urandom(length).translate(_NO_RESOURCE_MANAGER)


class EpochWriter:
    """Writes one epoch to ``stores``, which may be fewer than three."""

    def __init__(self, stores: Mapping[str, ObjectStore], timeline: int = 1) -> None:
        self.stores = stores
        self.timeline = timeline
        self._driver = Driver(stores, CLOCK)
        self._codec = Codec(KEYRING, LOG)
        self.scope = Scope(tuple(stores), self._codec, CLOCK.new_id(), 2, SEGMENT)

    async def begin(self, at: Lsn | None = None, **options: Any) -> EpochWriter:
        self.epoch, found = await self._driver.run(fence(self.scope))
        self.spans = found.spans if found else ()
        begin = opening(found, self.timeline, at or Lsn(0))
        first = await self._driver.run(start(self.scope, self.epoch, begin))
        resumed = await self._driver.run(resume(self.scope, found, first))
        self.appender = Appender(self.scope, first, resumed.recent, resumed.begin, **options)
        self.writer = LogWriter(self._driver, self.appender, self._codec, CLOCK, lambda _: None)
        self.writer.pump()
        return self

    async def append(self, data: bytes, size: int = 700) -> None:
        """Appends entries of at most that size, which are settled and sent to all stores."""
        for at in range(0, len(data), size):
            self.writer.offer(data[at : at + size])
            await self.settled()

    async def settled(self) -> None:
        while self.appender.settled != self.appender.received:
            await asyncio.sleep(0)
        while self.writer._tasks:  # the third copies, and the segments made from these entries
            await asyncio.sleep(0)

    async def trim(self) -> None:
        if self.appender.covered is not None:
            await self._driver.run(trim(self.scope, self.spans, self.epoch, self.appender.covered))

    async def end(self) -> None:
        await self.writer.close()


@dataclass
class StoredData:
    stores: dict[str, MemoryStore] = field(default_factory=lambda: {name: MemoryStore(name) for name in NAMES})
    wal: bytes = b""
    settled: int = 0  # how much of it was acknowledged
    snapshots: list[Summary] = field(default_factory=list)

    def vault(self) -> Vault:
        return Vault(self.stores, KEYRING, CLOCK, read_timeout_s=0.5)

    def objects(self, name: str) -> dict[str, bytes]:
        """Returns the objects of a store, except beacons and the incarnation of the store."""
        found = self.stores[name].objects.items()
        return {key: body for key, body in found if not key.startswith("beacons/") and key != object_keys.FORMAT}

    async def write(self, leading: EpochWriter, length: int) -> None:
        data = filler(length)
        self.wal += data
        await leading.append(data)
        self.settled = len(self.wal)

    async def same_log(self) -> None:
        """Compares the log that a reader finds with what was written."""
        extent = await read_extent(self.stores, KEYRING, CLOCK, timeout_s=5)
        read = read_wal(self.stores, KEYRING, CLOCK, extent, start=extent.start, end=extent.end)
        assert b"".join([data async for _, _, data in read]) == self.wal

    async def snapshot(
        self,
        *,
        at: datetime,
        start: Lsn,
        stop: Lsn,
        fresh: int = 3,
        share: int = 2,
        timeline: int = 1,
        stores: Mapping[str, ObjectStore] | None = None,
    ) -> Summary:
        """Takes a snapshot with ``fresh`` new chunks in their own pack, and ``share`` of the existing ones."""
        summary, manifest, body = await self.drafted(
            at=at, start=start, stop=stop, fresh=fresh, share=share, timeline=timeline
        )
        for store in (stores or self.stores).values():
            for key, pack in body.items():
                await store.create(key, pack)
        await Vault(stores or self.stores, KEYRING, CLOCK).publish(manifest)
        self.snapshots.append(summary)
        return summary

    async def drafted(
        self, *, at: datetime, start: Lsn, stop: Lsn, fresh: int = 3, share: int = 2, timeline: int = 1
    ) -> tuple[Summary, Manifest, dict[str, bytes]]:
        """Returns an unpublished snapshot, and its new packs by key."""
        known = list((await self.vault().known_chunks()).items())[-share:] if share else []
        namer = ChunkNamer(KEYRING)
        builder = PackBuilder(packs.new_pack_id(at, CLOCK.new_id()), KEYRING)
        placed: list[tuple[bytes, ChunkLocation]] = list(known)
        for _ in range(fresh):
            plain = os.urandom(500)
            placed.append((namer.name(plain), builder.add(namer.name(plain), len(plain), packs.compress(plain))))
        summary = Summary(
            new_snapshot_id(at, CLOCK.new_id()), "", LOG, 18, SEGMENT, timeline, start, stop, at, at, 0, 1
        )
        file = File("base/1", 0o600, sum(place.size for _, place in placed), 0, 0, tuple(range(len(placed))))
        manifest = Manifest(summary, (file,), (), [name for name, _ in placed], [place for _, place in placed])
        bodies = {packs.pack_key(builder.pack): builder.finish()} if fresh else {}
        return summary, manifest, bodies


async def create_stored_data(epochs: int = 2, each: int = 3 * SEGMENT + 900, *, snapshots: int = 2) -> StoredData:
    here = StoredData()
    await initialize_stores(here.stores)
    for epoch in range(epochs):
        leading = await EpochWriter(here.stores).begin()
        await here.write(leading, each)
        await leading.trim()
        await leading.end()
        if epoch < snapshots:
            begin = Lsn(epoch * each + 100)
            await here.snapshot(at=T0 + timedelta(days=epoch), start=begin, stop=Lsn(begin + 200))
    return here


async def check_unaffected(
    vault: Vault, manifest: Manifest, *, before: Mapping[str, ObjectStore] | None = None
) -> None:
    """Runs the check of snapshot/run.py after publishing. ``before``: the stores when the log was located."""
    summary = manifest.summary
    extent = await read_extent(before or vault.stores, vault.keyring, CLOCK)
    await vault.unaffected(manifest, SnapshotLog(vault.stores, extent, summary.start, summary.stop))


WRAPPED = wrap(KEYRING, Passphrase("a passphrase"), salt=bytes(16))


async def initialize_stores(stores: Mapping[str, ObjectStore]) -> None:
    for number, store in enumerate(stores.values()):
        form = Format(LOG, KEYRING.key_id, str(number), SEGMENT, SEGMENT)
        await store.create(object_keys.FORMAT, form.encode())
        await store.create(object_keys.wrapped_key(KEYRING.key_id), WRAPPED)
        await store.create(object_keys.timeline_key(1), seal_history(KEYRING, 1, b""))


def flip_bit(body: bytes, at: int) -> bytes:
    return body[:at] + bytes([body[at] ^ 0x40]) + body[at + 1 :]


def keys_of(stores: Mapping[str, MemoryStore], prefix: str) -> Sequence[str]:
    return sorted({key for store in stores.values() for key in store.objects if key.startswith(prefix)})

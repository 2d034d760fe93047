"""A simulated database whose chunks change, its snapshots in three memory stores, and the expected content of each.

database = await changing_database(chunks=12)
await database.take({0, 3})               # take a snapshot after a change of chunks 0 and 3
await database.prune(DAY)                 # prune a day later
await database.check_restores(NAMES[:2])  # restore all needed snapshots from two stores
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import TypeVar

from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import (
    KEYRING,
    LOG,
    NAMES,
    SEGMENT,
    T0,
    StoredData,
    check_unaffected,
    create_stored_data,
)
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.stores.store import CreateResult, Gone, ObjectStore, Page, Unknown
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.manifest import File, Manifest, Summary, new_snapshot_id
from threefold.storage.vault.pack import ChunkLocation, PackBuilder
from threefold.storage.vault.retention import RetentionPolicy, kept
from threefold.storage.vault.revisions import original
from threefold.upkeep.prune.prune import Prune, PruneReport
from threefold.upkeep.prune.sparse import Thresholds

T = TypeVar("T")
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
# With small chunks, a repack saves less than its manifest takes. The tests ignore this limit.
EAGER = Thresholds(below=0.7, min_gain=-(2**40))
_PER_PACK = 4
_CHUNK_BYTES = 400


class ManualClock:
    """A clock that advances only by `sleep` and by the test."""

    def __init__(self, seed: int = 1) -> None:
        self.at = T0
        self._rng = random.Random(seed)

    def now(self) -> datetime:
        return self.at

    def monotonic(self) -> float:
        return (self.at - T0).total_seconds()

    async def sleep(self, seconds: float) -> None:
        self.at += timedelta(seconds=seconds)
        await asyncio.sleep(0)

    def random(self) -> float:
        return self._rng.random()

    def new_id(self) -> str:
        return f"{self._rng.getrandbits(128):032x}"


@dataclass
class ProcessLife:
    """Kills a simulated process after a number of requests (None: never). ``done``: the last one still takes effect."""

    requests: int | None = None
    done: bool = False
    died: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def over(self) -> bool:
        return self.requests is not None and self.requests < 0

    async def of(self, work: Coroutine[None, None, T]) -> T | None:
        """Runs a coroutine. Returns its result, or None if the process was killed."""
        task, death = asyncio.ensure_future(work), asyncio.ensure_future(self.died.wait())
        await asyncio.wait({task, death}, return_when=asyncio.FIRST_COMPLETED)
        death.cancel()
        if not self.over:
            return await task
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        return None

    def killed(self) -> None:
        """Makes all further requests of the process ineffective."""
        self.died.set()
        raise asyncio.CancelledError


class KillableStore(MemoryStore):
    """A memory store as seen by a process that is killed."""

    def __init__(self, of: MemoryStore, life: ProcessLife) -> None:
        super().__init__(of.name)
        self.objects, self.locks, self._clock = of.objects, of.locks, of._clock
        self._life = life

    def _before(self) -> None:
        if self._life.requests is not None:
            self._life.requests -= 1
            if self._life.over and not (self._life.done and self._life.requests == -1):
                self._life.killed()

    def _after(self) -> None:
        if self._life.over:
            self._life.killed()

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        await asyncio.sleep(0)
        self._before()
        made = await super().create(key, body)
        self._after()
        return made

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await asyncio.sleep(0)
        self._before()
        self._after()
        return await super().read(key, start=start, length=length)

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        await asyncio.sleep(0)
        self._before()
        self._after()
        return await super().list(prefix, after=after, limit=limit)

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        for key in keys:  # a provider deletes them one by one, so a part may remain
            await asyncio.sleep(0)
            self._before()
            await super().delete([key])
            self._after()
        return None


class UnavailableStore(MemoryStore):
    """A store that does not answer."""

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        return Unknown("no response")

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("no response")

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        return Unknown("no response")

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        return Unknown("no response")


@dataclass
class ChangingDatabase:
    """``needed``: the snapshots that were reported as complete and that no prune was allowed to delete."""

    here: StoredData
    database: list[bytes]
    clock: ManualClock = field(default_factory=ManualClock)
    keyring: Keyring = KEYRING
    policy: RetentionPolicy = field(default_factory=lambda: RetentionPolicy(pitr=2 * DAY, grace=DAY))
    away: frozenset[str] = frozenset()
    contents: dict[str, list[bytes]] = field(default_factory=dict)  # snapshot → its chunks in order
    drafted: dict[str, Summary] = field(default_factory=dict)
    needed: set[str] = field(default_factory=set)
    rng: random.Random = field(default_factory=lambda: random.Random(5))

    def stores(self, life: ProcessLife | None = None) -> dict[str, ObjectStore]:
        return {
            name: UnavailableStore(name) if name in self.away else KillableStore(store, life or ProcessLife())
            for name, store in self.here.stores.items()
        }

    def vault(self, names: Collection[str] = NAMES) -> Vault:
        stores = {name: store for name, store in self.here.stores.items() if name in names}
        return Vault(stores, self.keyring, self.clock, read_timeout_s=0.5)

    def change(self, places: Iterable[int]) -> None:
        for place in places:
            self.database[place % len(self.database)] = self.rng.randbytes(_CHUNK_BYTES)

    async def take(self, changed: Iterable[int] = (), *, life: ProcessLife | None = None, pause: int = 0) -> str | None:
        """Takes a snapshot like snapshot/run.py, without PostgreSQL. Returns None if it was killed or withdrawn."""
        self.change(changed)
        now = self.database.copy()
        life = life or ProcessLife()
        vault = Vault(self.stores(life), self.keyring, self.clock, read_timeout_s=0.5)

        async def take() -> Manifest:
            manifest = await self._draft(vault, now, pause)
            await vault.publish(manifest)
            await check_unaffected(vault, manifest)
            return manifest

        try:
            manifest = await life.of(take())
        except Unavailable:
            return None
        if manifest is None:
            return None
        name = manifest.summary.id
        self.needed.add(name)
        return name

    async def _draft(self, vault: Vault, now: Sequence[bytes], pause: int) -> Manifest:
        namer = ChunkNamer(self.keyring)
        at = self.clock.now()
        name = new_snapshot_id(at, self.clock.new_id())
        self.contents[name] = list(now)  # the snapshot may exist although it was never reported
        known = await vault.known_chunks()
        for _ in range(pause):
            await asyncio.sleep(0)
        placed: dict[bytes, ChunkLocation] = {}
        order = []
        builder = PackBuilder(packs.new_pack_id(at, self.clock.new_id()), self.keyring)
        bodies = []
        for plain in now:
            names = namer.names(plain)
            found = next((each for each in names if each in placed or each in known), None)
            order.append(found or names[0])
            if found is not None:
                placed.setdefault(found, known.get(found) or placed[found])
                continue
            placed[names[0]] = builder.add(names[0], len(plain), packs.compress(plain))
            if len(builder._records) == _PER_PACK:
                bodies.append((builder.pack, builder.finish()))
                builder = PackBuilder(packs.new_pack_id(at, self.clock.new_id()), self.keyring)
        if not builder.empty:
            bodies.append((builder.pack, builder.finish()))
        for pack, body in bodies:
            for store in vault.stores.values():
                await store.create(packs.pack_key(pack), body)
        numbers = {each: number for number, each in enumerate(placed)}
        end = len(self.here.wal)
        begin = Lsn(max(end - SEGMENT - 500, 0))
        summary = Summary(name, "", LOG, 18, SEGMENT, 1, begin, Lsn(begin + 100), at, at, 0, 1)
        self.drafted[name] = summary
        file = File("base/1", 0o600, len(now) * _CHUNK_BYTES, 0, 0, tuple(numbers[each] for each in order))
        return Manifest(summary, (file,), (), list(placed), list(placed.values()))

    async def prune(
        self,
        later: timedelta = timedelta(0),
        *,
        life: ProcessLife | None = None,
        dry_run: bool = False,
        **how: Thresholds | None,
    ) -> PruneReport | None:
        """Prunes after the time ``later``. Returns None if the process was killed or too few stores answered."""
        self.clock.at += later
        needed = self._kept(self.needed) & self._kept(self.needed | self._stored_snapshots())
        life = life or ProcessLife()
        work = Prune(
            self.stores(life),
            self.keyring,
            self.clock,
            NoProgress(),
            self.policy,
            fork_bytes=SEGMENT,
            repack=how.get("repack", EAGER),
        )
        if not dry_run:
            self.needed &= needed
        try:
            return await life.of(work.run(dry_run=dry_run))
        except Unavailable:
            return None

    def _stored_snapshots(self) -> set[str]:
        """Returns the snapshots that exist in any store, reported or not."""
        keys = {key for store in self.here.stores.values() for key in store.objects if key.startswith("snapshots/")}
        return {original(key.rpartition("/")[2]) for key in keys}

    def _kept(self, names: Collection[str]) -> set[str]:
        return set(kept([self.drafted[name] for name in names], self.policy, self.clock.now()))

    async def check_restores(self, names: Collection[str]) -> None:
        """Checks that every needed snapshot can be restored unchanged from these stores alone."""
        vault = self.vault(names)
        there = {original(each.id): each.id for each in (await vault.catalogue()).summaries}
        assert self.needed <= there.keys(), (names, self.needed - there.keys())
        for name in self.needed:
            assert await self.restored(there[name], names) == self.contents[name], (name, names)

    async def restored(self, snapshot: str, names: Collection[str] = NAMES) -> list[bytes]:
        """Restores a snapshot with this manifest only, without other revisions."""
        vault = self.vault(names)
        manifest = await vault.manifest(snapshot)
        return [
            (await vault._read_adjacent([(manifest.names[number], manifest.places[number])], vault._open))[0]
            for number in manifest.files[0].chunks
        ]

    def bytes_in(self, prefix: str, name: str = "S1") -> int:
        return sum(len(body) for key, body in self.here.stores[name].objects.items() if key.startswith(prefix))

    def packs(self, name: str = "S1") -> Mapping[str, bytes]:
        return {key: body for key, body in self.here.stores[name].objects.items() if key.startswith("packs/")}


async def changing_database(chunks: int = 12, seed: int = 5) -> ChangingDatabase:
    here = await create_stored_data(epochs=1, each=3 * SEGMENT, snapshots=0)
    made = ChangingDatabase(here, [], rng=random.Random(seed), clock=ManualClock(seed))
    made.database = [b""] * chunks
    made.change(range(chunks))
    return made


async def sparse_database(days: int = 5, size: int = 1) -> ChangingDatabase:
    """Returns a database in which two of three packs of the first snapshot are mostly unused."""
    here = await changing_database(12 * size)
    await here.take()
    for day in range(days):
        here.clock.at += DAY
        await here.take({12 * part + place for part in range(size) for place in (day, day + 5)})
    return here

"""A seeded history of a set of files beside a log and its snapshots, in memory stores. Needs `virtual_time`."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any

from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, SHORT_RETENTION
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, SEGMENT, EpochWriter, StoredData, initialize_stores
from tests.support.waiting import delay
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.choice import Branch, Moment
from threefold.storage.files.file_version import Kind, Version, encode, microseconds
from threefold.storage.files.journal_writer import JournalWriter, begin_run
from threefold.storage.files.set_objects import Completeness, JournalEntry, JournalSummary, SetNotice
from threefold.storage.files.set_stores import SetStores
from threefold.storage.stores.store import ObjectStore, Unknown
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.manifest import snapshot_key
from threefold.storage.vault.pack import compress
from threefold.storage.vault.uploads import Uploads
from threefold.upkeep.prune.prune import Prune, PruneReport
from threefold.upkeep.prune.sparse import Thresholds

NAME = "attachments"
_CHANGES_A_DAY = 4


class SilentStore(MemoryStore):
    async def read(self, *_: Any, **__: Any) -> Unknown:
        return Unknown("silent")

    list = write = delete = create = locked_until = read


class FileHistory:
    """``moments``: each confirmed change, with the files that a recovery to it must give."""

    def __init__(self, seed: int = 0) -> None:
        self.chance = random.Random(seed)
        self.data = StoredData({name: MemoryStore(name, CLOCK) for name in NAMES})
        self.stores: dict[str, ObjectStore] = dict(self.data.stores)
        self.moments: list[tuple[Moment, dict[bytes, bytes]]] = []
        self._position = 0
        self._agent: tuple[SetStores, JournalWriter] | None = None

    def file_keys(self, prefix: str = "files/", on: str = "S1") -> list[str]:
        return sorted(key for key in self.data.stores[on].objects if key.startswith(prefix))

    def set_on(self, *names: str) -> SetStores:
        return SetStores({name: self.stores[name] for name in names or self.stores}, KEYRING, CLOCK, NAME)

    async def days(self, days: int, *, fresh: int = 3, share: int = 0) -> FileHistory:
        """Each has some log, a snapshot, and then changes of files."""
        for _ in range(days):
            if not self.data.wal:
                await initialize_stores(self.stores)
            self._position = len(self.data.wal) + 100
            leader = await EpochWriter(self.stores).begin()
            await self.data.write(leader, 2 * SEGMENT)
            await leader.end()
            start = Lsn(self._position)
            await self.data.snapshot(
                at=CLOCK.now(), start=start, stop=Lsn(start + 200), fresh=fresh, share=share, stores=self.stores
            )
            self._position += 200
            for _ in range(_CHANGES_A_DAY):
                await delay(DAY.total_seconds() / _CHANGES_A_DAY)
                await self.change()
        return self

    async def start_agent(self, stores: SetStores) -> None:
        def opening(summary: JournalSummary, run: int) -> JournalEntry:
            branches = () if summary.branches else (Branch(1, run, 0, 0, 0),)
            return JournalEntry(branches=branches, completeness=(Completeness(1, 0, 0),))

        catalogue = Catalogue(stores)
        try:
            self._agent = stores, await begin_run(catalogue, opening)
        finally:
            catalogue.close()

    async def change(self, *, in_pack: bool | None = None, meanwhile: Any = None) -> None:
        """Write or delete a file, and wait until it is confirmed. ``meanwhile`` is awaited before the entry is sent."""
        if self._agent is None:
            await self.start_agent(self.set_on())
        assert self._agent is not None
        (stores, writer), chance = self._agent, self.chance
        path, content = b"%d" % chance.randrange(4), chance.randbytes(300)
        deletes = in_pack is None and path in self._files() and chance.random() < 0.25
        async with Uploads(stores.stores, CLOCK) as uploads:
            packer, name = writer.packer(uploads), ChunkNamer(stores.keyring).name(content)
            if not deletes:
                packer.add(name, len(content), compress(content))
            if in_pack or (in_pack is None and chance.random() < 0.3):
                await packer.end_pack()
            await uploads.finish()
            if meanwhile is not None:
                await meanwhile
            at, now = self._position, CLOCK.now()
            version = Version(path, run=writer.run, line=1, after=at, before=at, changed_us=microseconds(now))
            version = version if deletes else version._replace(kind=Kind.FILE, data=name, size=len(content))
            writer.append(*await packer.entry(JournalEntry(versions=encode(version._replace(watched=True)))), packer)
        await writer.wait_for_slots(writer.sent)
        await stores.close()
        self._position += 10
        files = self._files() | {path: content}
        kept = {each: value for each, value in files.items() if not (deletes and each == path)}
        self.moments.append((Moment(0, 1, end=at + 1, committed=at + 1, at=now), kept))

    async def note(self, notice: SetNotice) -> None:
        assert self._agent is not None
        _, writer = self._agent
        writer.append(JournalEntry(notices=(notice,)))
        await writer.wait_for_slots(writer.sent)

    def _files(self) -> dict[bytes, bytes]:
        return self.moments[-1][1] if self.moments else {}

    async def prune(self, *, dry_run: bool = False, sets: tuple[str, ...] = (NAME,), away: str = "") -> PruneReport:
        stores = self.stores | ({away: SilentStore(away)} if away else {})
        repack = Thresholds(0.5, 0, 2**30)
        work = Prune(stores, KEYRING, CLOCK, NoProgress(), SHORT_RETENTION, repack=repack, file_sets=sets)
        return await work.run(dry_run=dry_run)

    async def check(self, stores: Mapping[str, ObjectStore] | None = None) -> None:
        """Check that every moment from the oldest snapshot on two stores on restores, whichever store is gone."""
        stores = stores or self.stores
        stored = [key for name in NAMES for key in self.file_keys("snapshots/", name)]
        oldest = min(each.stop for each in self.data.snapshots if stored.count(snapshot_key(each.id)) > 1)
        for gone in stores:
            left = SetStores({**stores, gone: SilentStore(gone)}, KEYRING, CLOCK, NAME)
            async with open_catalogue(left) as catalogue:
                for moment, files in self.moments:
                    if moment.end > oldest:
                        assert await restored(catalogue, moment) == files, (gone, moment)


async def restored(catalogue: Catalogue, moment: Moment) -> dict[bytes, bytes]:
    assert not catalogue.incomplete(moment)
    chunks = {each.version.path: each.version.data for each in catalogue.select(moment)}
    return {path: (await catalogue.stores.chunks([(name, catalogue.place(name))]))[0] for path, name in chunks.items()}

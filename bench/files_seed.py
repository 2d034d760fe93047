"""Stores a folder without the agent, to prepare a benchmark in a fraction of the time of a first copy.

The journal gets what the agent's first copy gives it: entries of `ENTRY_FILES` versions in tree order, with their
chunks. What is left out is the agent's care for files that change meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from itertools import islice

from bench.files_agent import SET, Agent
from bench.rig import Rig
from threefold.protect.components import open_parts
from threefold.protect.files.sources.file_source import Stat
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.path_changes import ENTRY_FILES
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.file_version import Kind, Version, encode, microseconds
from threefold.storage.files.journal_writer import JournalWriter, begin_run
from threefold.storage.files.pack_writer import Packer
from threefold.storage.files.set_objects import JournalEntry
from threefold.storage.files.set_stores import SetStores
from threefold.storage.vault.chunker import CHUNK_BYTES, ChunkNamer
from threefold.storage.vault.pack import compress
from threefold.storage.vault.uploads import Uploads


def begin_set(agent: Agent) -> None:
    """Let the agent begin the set's history. Call it before the folder is filled, while the DRaaS server runs."""
    with agent.running():
        agent.until_stored()


def store_folder(rig: Rig, agent: Agent) -> None:
    """Add every path in the agent's folder to the set that `begin_set` has begun."""
    asyncio.run(_store_folder(rig, FolderSource(agent.folder)))


async def _store_folder(rig: Rig, folder: FolderSource) -> None:
    async with open_parts(rig.home.settings) as parts:
        stores = SetStores(parts.stores, parts.keyring, parts.clock, SET)
        with closing(Catalogue(stores, chunks=False)) as catalogue:
            writer = await begin_run(catalogue, lambda *_: JournalEntry())
            (root,) = catalogue.versions(b"")
        seed = _Seed(folder, stores, writer, root)
        paths = ((path, stat) for path, stat in folder.walk(b"") if isinstance(stat, Stat))
        async with stores.uploads(awaited=False) as uploads:
            while some := list(islice(paths, ENTRY_FILES)):
                await seed.append(some, uploads)
            await uploads.finish()
        await writer.wait_for_slots(writer.sent)
        await stores.close()


class _Seed:
    """Appends entries to a run. Their versions are at the same place in the WAL as the stored ``root``."""

    def __init__(self, folder: FolderSource, stores: SetStores, writer: JournalWriter, root: Version) -> None:
        self._folder = folder
        self._writer = writer
        self._namer = ChunkNamer(stores.keyring)
        self._owner = root.user, root.group
        self._origin = writer.run, root.line, root.after, root.before, microseconds(stores.clock.now())

    async def append(self, paths: Sequence[tuple[bytes, Stat]], uploads: Uploads) -> None:
        packer, records = self._writer.packer(uploads), []
        for path, stat in paths:
            chunks = await self._pack(path, packer) if stat.kind is Kind.FILE else b""
            records.append(encode(Version(path, *self._owner, chunks, *stat, *self._origin)))
        entry, own_pack = await packer.entry(JournalEntry(b"".join(records)))
        await uploads.settle()
        await self._writer.wait_for_room()
        self._writer.append(entry, own_pack, packer)

    async def _pack(self, path: bytes, packer: Packer) -> bytes:
        """Add the chunks of a file to the packs, and return their names."""
        names = b""
        with open(self._folder.full(path), "rb", buffering=0) as file:  # noqa: PTH123 - nothing else waits
            for chunk in iter(partial(file.read, CHUNK_BYTES), b""):
                name = self._namer.name(chunk)
                packer.add(name, len(chunk), compress(chunk))
                await packer.upload_full()
                names += name
        return names

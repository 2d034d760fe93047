"""Stores versions that a test has written by hand, without an agent, a folder or PostgreSQL."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import KEYRING
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.choice import Branch
from threefold.storage.files.file_version import Kind, Version, encode, microseconds
from threefold.storage.files.journal_writer import begin_run
from threefold.storage.files.set_objects import Completeness, JournalEntry
from threefold.storage.files.set_stores import SetStores
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.vault.chunker import CHUNK_BYTES, ChunkNamer
from threefold.storage.vault.pack import compress
from threefold.storage.vault.uploads import Uploads

BEGAN = datetime(2026, 11, 22, 10, tzinfo=UTC)
MTIME_NS = 1_700_000_000_123_456_789


@dataclass(frozen=True)
class Link:
    target: bytes


FOLDER = Kind.FOLDER
Content = bytes | Link | Kind | None  # None: deleted


def memory_stores() -> dict[str, Any]:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    for each in stores.values():
        each.objects[FORMAT] = b"{}"
    return stores


class WrittenSet:
    """Each `store` is one entry, an hour after the previous one; the first is at `BEGAN`."""

    def __init__(self, stores: Mapping[str, Any] | None = None, name: str = "docs", source: str = "/srv/docs") -> None:
        self.memory = stores or memory_stores()
        self.stores = SetStores(self.memory, KEYRING, SystemClock(), name)
        self._source, self._count = source, 0

    async def store(self, entries: Mapping[bytes, Content], pending: int = 0, **fields: Any) -> None:
        """``pending``: changes that are not stored yet. ``fields``: those of each `Version`."""
        stores, catalogue = self.stores, Catalogue(self.stores)
        opening = JournalEntry(branches=(Branch(1, 1, 0, 0, microseconds(BEGAN)),), source=self._source)
        writer = await begin_run(catalogue, lambda *_: opening)
        catalogue.close()
        changed, self._count = microseconds(BEGAN + timedelta(hours=self._count)), self._count + 1
        base = Version(b"", uid=os.geteuid(), gid=os.getegid(), mtime_ns=MTIME_NS, run=writer.run, line=1, watched=True)
        async with Uploads(stores.stores, stores.clock) as uploads:
            packer, records = writer.packer(uploads), b""
            for path, content in entries.items():
                version = base._replace(path=path, changed_us=changed, after=self._count, before=self._count)
                records += encode(_with_content(version, content, packer)._replace(**fields))
            entry, pack = await packer.entry(
                JournalEntry(versions=records, completeness=(Completeness(1, 0, pending),))
            )
            await uploads.finish()
        writer.append(entry, pack, packer)
        await until(lambda: writer.settled == writer.sent, "stored entry", every=0.001)
        await stores.close()

    async def damage(self, content: bytes, *stores: str) -> str:
        """Change a byte of the chunk with this content, by default on all stores. Returns the object's key."""
        async with open_catalogue(self.stores) as catalogue:
            place = catalogue.place(ChunkNamer(KEYRING).name(content))
        for name in stores or self.memory:
            body = bytearray(self.memory[name].objects[place.key])
            body[place.base + place.offset + place.stored - 1] ^= 1
            self.memory[name].objects[place.key] = bytes(body)
        return place.key


def _with_content(version: Version, content: Content, packer: Any) -> Version:
    if isinstance(content, Link):
        return version._replace(kind=Kind.LINK, mode=0o777, data=content.target)
    if not isinstance(content, bytes):
        return version._replace(kind=content or Kind.DELETED, mode=0o750)
    chunks = [content[at : at + CHUNK_BYTES] for at in range(0, len(content), CHUNK_BYTES)]
    names = [packer.add(ChunkNamer(KEYRING).name(each), len(each), compress(each))[0] for each in chunks]
    return version._replace(kind=Kind.FILE, mode=0o640, size=len(content), data=b"".join(names))


def found_in(root: Path, path: bytes = b"") -> dict[bytes, Content]:
    """What is on the disk, in the form that `WrittenSet.store` takes."""
    here = root / os.fsdecode(path)
    mode = here.lstat().st_mode
    if not stat.S_ISDIR(mode):
        return {path: Link(os.fsencode(here.readlink())) if stat.S_ISLNK(mode) else here.read_bytes()}
    found: dict[bytes, Content] = {path: FOLDER}
    for each in here.iterdir():
        found |= found_in(root, os.fsencode(each.relative_to(root)))
    return found

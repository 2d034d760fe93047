"""Runs the files agent's keeper on a real folder, with a stand-in for the primary."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from tests.support.storage.memory import MemoryStore
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.files.reporting.set_observations import SetObservations
from threefold.protect.files.restoring.files_doubts import Doubts, doubts_of
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing.keeper import Keeper
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.choice import Moment
from threefold.storage.files.file_version import Kind
from threefold.storage.files.set_stores import SetStores
from threefold.storage.quorum.object_keys import FORMAT

KEYRING = Keyring(bytes(range(32)))


def memory_set(name: str = "attachments", store=MemoryStore) -> SetStores:
    stores = {each: store(each) for each in ("S1", "S2", "S3")}
    for each in stores.values():
        each.objects[FORMAT] = b"{}"
    return SetStores(stores, KEYRING, SystemClock(), name)


class Keeping:
    """A running keeper. Its errors are raised by the methods that wait."""

    def __init__(
        self, protected: ProtectedSet, primary: ObservedPrimary, keeper=Keeper, on_confirmed=lambda: None
    ) -> None:
        self.primary = primary
        self.keeper = keeper(protected, primary, SetObservations(protected.location), on_confirmed)
        self.task = asyncio.create_task(self.keeper.run())

    @property
    def problems(self) -> dict[str, str]:
        """The message of each problem, by its kind."""
        return {each.kind: each.cause for each in self.keeper.status().problems}

    def key_of(self, kind: str) -> str:
        """The value for `accept` that the hint of a problem shows."""
        (hint,) = (each.remedy for each in self.keeper.status().problems if each.kind == kind)
        return json.loads(re.search(r'add ("[^"]*") to `accept`', hint)[1])

    def send_wal(self, size: int = 100) -> int:
        self.primary.position += size
        self.keeper.received()
        return self.primary.position

    async def commit(self) -> Moment:
        """Waits as a synchronous commit does. Returns the target of a recovery to it."""
        now, end = self.primary.clock.now(), self.send_wal()
        await self.until(lambda: self.keeper.confirmed >= end, "confirmation")
        return Moment(self.primary.part, self.primary.timeline, self.primary.forks, end, end, now, now)

    async def idle(self) -> None:
        """Waits for the backlog, too."""
        self.keeper.received()
        await self.until(lambda: self.keeper.idle, "idle agent")

    async def until(self, done, what: str) -> None:
        await until(lambda: self.task.result() if self.task.done() else done(), what, every=0.001)

    async def stop(self) -> None:
        await cancel_and_wait(self.task)


@asynccontextmanager
async def keeping(
    stores: SetStores, root: Path, primary: ObservedPrimary | None = None, *, exclude=(), source=None, **options
) -> AsyncIterator[Keeping]:
    """Enters when everything is stored. ``options``: of `ProtectedSet`."""
    protected = ProtectedSet(stores.another(), source or FolderSource(root, exclude), str(root), **options)
    running = Keeping(protected, primary or ObservedPrimary(stores.clock, 0, 1, (), 1000))
    try:
        await running.idle()
        yield running
    finally:
        await running.stop()


async def store_folder(stores: SetStores, root: Path, primary: ObservedPrimary | None = None, **options) -> Moment:
    """Stores the folder as it is now. Returns the target of a recovery to the end of the log."""
    async with keeping(stores, root, primary, **options) as running:
        return replace(await running.commit(), at=None)


async def contents(catalogue: Catalogue, moment: Moment | None = None) -> dict[str, bytes]:
    """The regular files of a moment; by default exactly the current ones."""
    found = {}
    for version, _ in catalogue.select(moment or catalogue.moment_at(None)):
        if version.kind is Kind.FILE:
            parts = [await catalogue.stores.chunks([(name, catalogue.place(name))]) for name in version.chunks]
            found[os.fsdecode(version.path)] = b"".join(part for (part,) in parts)
    return found


async def stored_contents(stores: SetStores, moment: Moment | None = None) -> dict[str, bytes]:
    async with open_catalogue(stores.another()) as catalogue:
        return await contents(catalogue, moment)


async def doubts(stores: SetStores, moment: Moment | None = None, **options) -> Doubts:
    """What a recovery of the moment says about its files; by default of the newest ones."""
    async with open_catalogue(stores.another()) as catalogue:
        return doubts_of(catalogue, moment or catalogue.moment_at(None), **options)


def write_files(root: Path, files: Mapping[str, bytes]) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)

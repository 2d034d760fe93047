"""The agent's first start after a recovery, when every file has another inode than its stored version."""

import asyncio
import os
import shutil
from dataclasses import replace

import pytest

from tests.support.storage.files import Keeping, memory_set, store_folder, stored_contents, write_files
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing import change_intake
from threefold.protect.files.storing.keeper import Keeper
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import RecoveryRecord

FILES = {f"{number % 3}/{number}": os.urandom(50_000) for number in range(20)}


class SlowKeeper(Keeper):
    """Reads the restored files only when ``may_read`` is set."""

    async def _read_restored(self, *arguments):
        await self.may_read.wait()
        await super()._read_restored(*arguments)


@pytest.fixture
async def recovered(tmp_path, monkeypatch):
    """Yields the stores, a restored folder that exceeds what commits wait for, and a function that starts its agent."""
    stores, root = memory_set(), tmp_path / "new"
    write_files(tmp_path / "old", FILES)
    moment = await store_folder(stores, tmp_path / "old")
    shutil.copytree(tmp_path / "old", root)
    monkeypatch.setattr(change_intake, "ENTRY_FILES", 5)
    monkeypatch.setattr(change_intake, "_NEWEST", (2, 10**6))
    recovery = RecoveryRecord("server", 2, stores.clock.now(), moment)
    primary = ObservedPrimary(stores.clock, 0, 2, ((1, moment.end),), moment.end + 50, 0, (recovery,))
    started = []

    def start():
        started.append(Keeping(ProtectedSet(stores.another(), FolderSource(root), str(root)), primary, SlowKeeper))
        started[-1].keeper.may_read = asyncio.Event()
        return started[-1]

    yield stores, root, start
    for each in started:
        await each.stop()


def stored_bytes(stores):
    return sum(map(len, stores.stores["S1"].objects.values()))


async def test_restored_files_are_not_pending_and_are_not_uploaded_again(recovered):
    stores, root, start = recovered
    before = stored_bytes(stores)
    write_files(root, {"new": b"since the recovery"})
    running = start()
    moment = replace(await running.commit(), at=None, recoveries=running.primary.recoveries)
    assert running.keeper.status().pending_files == 0
    assert await stored_contents(stores, moment) == FILES | {"new": b"since the recovery"}
    async with open_catalogue(stores.another()) as catalogue:
        assert not catalogue.incomplete(moment)

    running.keeper.may_read.set()
    await running.idle()
    assert stored_bytes(stores) - before < 50_000
    assert await stored_contents(stores, moment) == FILES | {"new": b"since the recovery"}


async def test_a_change_that_keeps_the_size_and_the_mtime_is_stored_all_the_same(recovered):
    stores, root, start = recovered
    for name in FILES:
        status = (root / name).stat()
        (root / name).write_bytes(bytes(50_000))
        os.utime(root / name, ns=(status.st_atime_ns, status.st_mtime_ns))
    running = start()
    running.keeper.may_read.set()
    await running.idle()
    assert set((await stored_contents(stores)).values()) == {bytes(50_000)}

"""What a commit with a file costs on a narrow line, and what the agent says meanwhile."""

import asyncio
import os

import pytest

from tests.support.storage.files import keeping, memory_set, stored_contents, write_files
from tests.support.storage.narrow_line import NarrowLine
from tests.support.waiting import delay
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing.files_agent import Agent
from threefold.protect.files.watching.observer import ProtectedSet
from threefold.protect.reports.files_beacon import find_agent
from threefold.storage.files.journal_writer import JournalWriter
from threefold.storage.files.set_objects import JournalEntry

pytestmark = pytest.mark.usefixtures("virtual_time")

RATE = 250e3


async def test_the_beacon_has_the_backlog_and_blames_no_store(tmp_path):
    stores = memory_set(store=NarrowLine(RATE).store)
    agent = Agent("threefold_files", [ProtectedSet(stores, FolderSource(tmp_path, ()), str(tmp_path))], None)
    files = {"scan.pdf": os.urandom(2_000_000)}

    async def beacon():
        return (await find_agent(stores.stores, stores.keyring, "threefold_files"))[0]

    async with keeping(stores, tmp_path) as running:
        agent._keepers[stores.name], agent._primary = running.keeper, running.primary
        publishing = asyncio.create_task(agent._publish())
        write_files(tmp_path, files)
        position = running.send_wal()
        await delay(13)
        waiting = await beacon()
        assert running.keeper.confirmed < position
        assert waiting.line_rate == pytest.approx(RATE, rel=0.1)
        assert waiting.awaited_bytes / RATE == pytest.approx(3.5, abs=1)
        assert waiting.sets[0].problems == ()
        await delay(6)
        assert running.keeper.confirmed == position
        assert (await beacon()).awaited_bytes == 0
        await cancel_and_wait(publishing)
    assert await stored_contents(stores) == files


@pytest.mark.parametrize("awaited", [True, False])
async def test_content_of_the_backlog_stays_out_of_the_entries_that_commits_wait_for(awaited):
    stores = memory_set(store=NarrowLine(RATE).store)
    async with stores.uploads(awaited=awaited) as uploads:
        packer = JournalWriter(stores, 1).packer(uploads)
        packer.add(bytes(32), 1_000_000, bytes(1_000_000))
        _, inside = await packer.entry(JournalEntry())
    assert bool(inside) is awaited


@pytest.mark.parametrize(("size", "writes"), [(100_000, 1), (3_000_000, 2)])
async def test_the_writes_for_a_commit_with_a_new_file(tmp_path, size, writes):
    stores = memory_set(store=NarrowLine(1e9).store)
    async with keeping(stores, tmp_path) as running:
        for store in stores.stores.values():
            store.creates.clear()
        write_files(tmp_path, {"new/offer.pdf": os.urandom(size)})
        await running.commit()
        await delay(10)
        await running.commit()
        assert [len(each.creates) for each in stores.stores.values()] == [writes] * 3

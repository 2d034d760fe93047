"""`threefold files run` with a real primary, DRaaS server and stores."""

import asyncio
import os
import shutil
import signal

import pytest

from tests.support.sites.protect_process import site
from tests.support.storage.files import stored_contents, write_files
from threefold.assembly.bootstrap.files import set_stores
from threefold.engine.health.files_beacon import find_agent

pytestmark = pytest.mark.long
BOTH = "FIRST 2 (threefold, threefold_files)"


async def test_confirmed_commits_have_their_files_after_kills_and_restarts():
    async with site(settings={"synchronous_standby_names": BOTH}) as here:
        root = here.home / "uploads"
        write_files(root, {"old/contract.pdf": b"signed"})
        here.configure(more='[[files]]\nname = "attachments"\npath = "uploads"\n')
        agent = here.run("files", "run", log="agent")
        await agent.wait_for_output("no DRaaS server protects this primary")
        await here.protect()
        await agent.wait_for_output("files stored")
        await here.primary.sql("CREATE TABLE attachments (name text)")
        confirmed = {"old/contract.pdf": b"signed"}

        async def upload(name):
            write_files(root, {name: (content := os.urandom(20_000))})
            await here.primary.sql("INSERT INTO attachments VALUES (%s)", (name,))
            confirmed[name] = content

        async def uploads(round_):
            await asyncio.gather(*(upload(f"{round_}/{n}/file") for n in range(8)))

        await uploads(0)
        second = here.run("files", "run", log="second")
        await second.wait_for_output("another agent is connected as threefold_files")
        agent.signal(signal.SIGSTOP)
        waiting = asyncio.create_task(uploads(1))
        await here.primary.until_waiting("SyncRep", 8)
        assert not waiting.done()
        agent.kill()
        await waiting

        await here.primary.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
        await uploads(2)
        here.stores["S1"].kill()
        await uploads(3)
        second.kill()
        shutil.rmtree(root)
        async with here.parts() as parts:
            assert await stored_contents(set_stores(parts, "attachments")) == confirmed
            status, _ = await find_agent(parts.stores, parts.keyring, "threefold_files")
        assert [(each.name, each.waits) for each in status.sets] == [("attachments", True)]

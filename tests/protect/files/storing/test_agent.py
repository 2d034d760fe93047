"""`threefold files run` with a real primary, DRaaS server and stores."""

import asyncio
import os
import shutil
import signal

import pytest

from tests.support.invariant import check_invariant
from tests.support.sites.protect_process import site, until
from tests.support.storage.files import stored_contents, write_files
from threefold.protect.files.wiring.agent_wiring import set_stores
from threefold.protect.reports.files_beacon import find_agent
from threefold.storage.files import set_keys

pytestmark = pytest.mark.slow
BOTH = "FIRST 2 (threefold, threefold_files)"
AGENT = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold_files' AND {} >= %s::pg_lsn"


async def check_that_one_store_is_too_few(here, upload):
    """S1 is lost already. The entry of the second file on S3 shows that the agent has handled the first commit."""
    here.stores["S2"].stop()
    first = asyncio.create_task(upload("on one store"))
    await here.primary.until_waiting("SyncRep")
    commit = (await here.primary.sql("SELECT pg_current_wal_flush_lsn()::text"))[0]
    await until(lambda: here.primary.sql(AGENT.format("sent_lsn"), commit), "commit at the agent")
    async with here.parts() as parts:

        async def entries():
            return len((await parts.stores["S3"].list(set_keys.prefix(set_keys.JOURNAL, "attachments"))).objects)

        async def has_new_entry():
            return await entries() > before

        before = await entries()
        second = asyncio.create_task(upload("also on one store"))
        await until(has_new_entry, "entry on S3")
    confirmed = await here.primary.sql(AGENT.format("flush_lsn"), commit)
    here.stores["S2"].resume()
    await asyncio.gather(first, second)
    check_invariant(not confirmed, "the agent has confirmed a commit whose file is on one store")


async def test_confirmed_commits_have_their_files_after_kills_and_restarts():
    async with site(settings={"synchronous_standby_names": BOTH}) as here:
        root = here.home / "uploads"
        write_files(root, {"old/contract.pdf": b"signed"})
        here.configure(more='[[files]]\nname = "attachments"\npath = "uploads"\n')
        agent = here.run("files", "run", log="agent")
        await agent.wait_for_output("Threefold does not protect this primary")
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
        await check_that_one_store_is_too_few(here, upload)
        second.kill()
        shutil.rmtree(root)
        async with here.parts() as parts:
            assert await stored_contents(set_stores(parts, "attachments")) == confirmed
            status, _ = await find_agent(parts.stores, parts.keyring, "threefold_files")
        assert [(each.name, each.waits) for each in status.sets] == [("attachments", True)]

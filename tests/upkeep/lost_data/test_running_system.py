"""Real processes heal what all stores have lost, and `status` and `list` say so."""

import os
import signal

import pytest

from tests.support.sites.protect_process import site
from tests.support.storage.files import stored_contents, write_files
from tests.support.storage.stored_data import flip_bit
from tests.support.waiting import until
from threefold.protect.files.wiring.agent_wiring import set_stores
from threefold.storage.stores.store import list_keys

pytestmark = pytest.mark.slow


def losses(status):
    return {each["id"] for each in status["reasons"] if each["id"].startswith("data-lost")}


async def damage_every_pack(here, change):
    async with here.parts() as parts:
        for store in parts.stores.values():
            for key in await list_keys(store, "packs") | await list_keys(store, "files/packs"):
                body = await store.read(key)
                await store.delete([key])
                await store.create(key, change(body))


@pytest.mark.parametrize(
    ("change", "command", "exit_code"),
    [
        pytest.param(lambda body: flip_bit(body, len(body) // 2), ("store", "scrub"), 1, id="scrub"),
        pytest.param(lambda body: os.urandom(len(body)), ("prune",), 0, id="prune"),
    ],
)
async def test_packs_that_are_damaged_everywhere_are_sent_again(change, command, exit_code):
    files = {"scan": os.urandom(3_000_000)}
    async with site(settings={"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)"}) as here:
        write_files(here.home / "uploads", files)
        here.configure(more='[[files]]\nname = "uploads"\npath = "uploads"\n')
        await here.protect()
        agent = here.run("files", "run", log="agent")
        await agent.wait_for_output("files stored")
        await here.done("snapshot")
        await damage_every_pack(here, change)

        agent.signal(signal.SIGSTOP)
        try:
            assert await here.run(*command, log="check").ended() == exit_code
            found = await here.status_when(lambda status: losses(status) == {"data-lost/files/uploads"})
            assert "data-lost" in str(found["files"])
        finally:
            agent.signal(signal.SIGCONT)
        if command == ("prune",):  # a person has to learn of it, although the loss heals
            await here.status_when(lambda status: [each["id"] for each in status["reasons"]] == ["scrub-failed"])
            await here.run("store", "scrub", log="scrub").ended()
        await here.status_when(lambda status: not status["reasons"])

        listed = await here.done("list")
        assert [bool(each["unusable"]) for each in listed["snapshots"]] == [True, False]
        assert [each["of"] for each in listed["gone"]] == ["database"]
        async with here.parts() as parts:
            assert await stored_contents(set_stores(parts, "uploads")) == files


async def test_a_prune_that_has_found_losses_deletes_nothing_before_the_scrub():
    async with site() as here:
        here.configure(more='[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\ngrace = "0s"\n')
        await here.protect()
        for _ in range(3):
            await here.done("snapshot")
        assert (await here.done("prune"))["marked"]
        await damage_every_pack(here, lambda body: os.urandom(len(body)))
        report = await here.done("prune")
        assert (report["spot_check"]["needs_scrub"], report["deleted"]) == (True, {})
        assert report["waiting"]


async def test_a_snapshot_finds_that_the_servers_have_lost_the_newest_entry_of_the_files():
    files = {f"scan-{number}": os.urandom(200_000) for number in range(6)}
    async with site(settings={"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)"}) as here:
        write_files(here.home / "uploads", files)
        here.configure(more='[[files]]\nname = "uploads"\npath = "uploads"\n')
        await here.protect()
        agent = here.run("files", "run", log="agent")
        await agent.wait_for_output("files stored")
        await until(lambda: all(any(here.home.glob(f"{name}/objects/*/*")) for name in here.stores), "three copies")
        for file in here.home.glob("S?/objects/*/*"):
            file.unlink()
        await here.run("snapshot").ended()
        await agent.wait_for_output("all are stored again")
        await here.status_when(lambda status: not status["reasons"])
        async with here.parts() as parts:
            assert await stored_contents(set_stores(parts, "uploads")) == files

"""A full disk under the folder, the output and the temporary files of `threefold up`. The stores are elsewhere."""

import asyncio
import os
import signal

import pytest

from tests.support.full_disk import fill
from tests.support.ports import free_port
from tests.support.postgres.cluster import SUPERUSER, cluster, small_disk
from tests.support.sites.lost_site import machine
from tests.support.sites.protect_process import site
from tests.support.storage.files import write_files
from tests.support.waiting import HANG_S, midday_zone, until
from threefold.host.up.shutdown import servers
from threefold.protect.guard.guard_process import guard_pid, stop_guard
from threefold.protect.guard.guard_wiring import guard_files
from threefold.settings.home import Home

pytestmark = pytest.mark.slow


async def test_the_protection_and_the_limit_go_on(tmp_path):
    (uploads := tmp_path / "uploads").mkdir()
    with small_disk(4) as disk:
        async with cluster(18, settings={"fsync": "on"}) as primary, machine(tmp_path) as here:
            here.place = disk
            home = Home.at(await here.init(primary, "--max-wait", "5s", "--files", f"uploads={uploads}"))
            guard = guard_files(home.settings)
            variables = {
                "TMPDIR": str(disk),
                "TZ": midday_zone(),
                "THREEFOLD_CONSOLE__LISTEN": f"127.0.0.1:{free_port()}",
            }

            def processes():
                fill(disk)
                found = {each.name: each.process.pid for each in servers(home.folder)}
                return {found.get("protect"), found.get("files"), guard_pid(home.settings)} - {None}

            try:
                async with here.up(home.folder, "--admin", SUPERUSER, **variables):
                    await until(lambda: len(processes()) == 3, "the servers")
                stop_guard(home.settings)
                fill(disk)
                up = here.start("up", home.folder, environment=variables)
                await until(lambda: len(processes()) == 3, "a start on the full disk")
                await asyncio.wait_for(primary.sql("CREATE TABLE first ()"), HANG_S)
                for pid in (killed := processes()):
                    os.kill(pid, signal.SIGKILL)
                await until(lambda: len(processes() - killed) == 3, "the restarts")

                for store in here.stores:
                    store.kill()
                (uploads / "offer").write_text("text")
                await asyncio.wait_for(primary.sql("CREATE TABLE unprotected ()"), HANG_S)
                assert guard.periods()
                for store in here.stores:
                    store.start()
                await until(lambda: processes() and not guard.periods(), "the return of the protection")
                up.signal(signal.SIGTERM)
                assert await up.ended() == 0
                assert servers(home.folder) == []
            finally:
                stop_guard(home.settings)


async def test_the_agent_of_a_large_set_confirms_commits_without_room_for_its_list():
    with small_disk(1) as disk:
        fill(disk)
        async with site(settings={"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)"}) as here:
            deep = "/".join(["d" * 200] * 8)  # long paths make a list above SQLite's cache from few files
            write_files(here.home / "uploads", {f"{deep}/{number}": b"" for number in range(7000)})
            here.configure(more='[[files]]\nname = "uploads"\npath = "uploads"\n')
            await here.protect()
            agent = here.run("files", "run", log="agent", env={"TMPDIR": str(disk)}, forked=False)
            await agent.wait_for_output("cannot keep the list of the files")
            await agent.wait_for_output("files stored")
            write_files(here.home / "uploads", {"offer": b"text"})
            await asyncio.wait_for(here.primary.sql("CREATE TABLE confirmed ()"), HANG_S)

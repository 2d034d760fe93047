"""pip replaces the files below the running processes of release 0.4.0, while an application commits and uploads."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.postgres.cluster import PASSWORD
from tests.support.sites.guarded import BOTH, declared, guard_is_ready
from tests.support.sites.protect_process import Process, Site, site, until
from tests.support.sites.upgrading import Build, earlier_build
from tests.support.storage.files import write_files
from tests.support.waiting import next_poll
from threefold.storage.quorum.period_keys import PERIODS

pytestmark = pytest.mark.slow
RELEASED = "90cd29f3"
_PREPARATION = f"""SET synchronous_commit = local; CREATE TABLE uploads (name text PRIMARY KEY);
CREATE ROLE threefold LOGIN REPLICATION PASSWORD '{PASSWORD}' IN ROLE pg_monitor"""
_COMMANDS = {"protect": ("protect", "--wait"), "agent": ("files", "run"), "guard": ("guard",)}


class _Application:
    """Writes a file, and then commits its row. Any failed commit ends it."""

    def __init__(self, here: Site) -> None:
        self.confirmed: dict[str, bytes] = {}
        self.task = asyncio.create_task(self._upload(here))

    async def _upload(self, here: Site) -> None:
        while True:
            name, content = str(len(self.confirmed)), os.urandom(2000)
            write_files(here.home / "uploads", {name: content})
            await here.primary.sql("INSERT INTO uploads VALUES (%s)", (name,))
            self.confirmed[name] = content
            await next_poll()

    async def progress(self) -> None:
        wanted = len(self.confirmed) + 5
        await until(lambda: len(self.confirmed) >= wanted or self.task.done(), "five further uploads")
        assert not self.task.done(), self.task.exception()


def _install_over(sources: Path) -> None:
    shutil.rmtree(sources)
    shutil.copytree(ROOT / "src", sources)


async def _stop(process: Process) -> None:
    process.signal(15)
    await process.ended()


async def test_nothing_is_lost_and_each_release_understands_the_processes_of_the_other(tmp_path: Path) -> None:
    async with site(settings={"synchronous_standby_names": BOTH}) as here:
        await here.primary.sql(_PREPARATION)
        here.login = lambda: f"host=127.0.0.1 port={here.primary.server.port} user=threefold dbname=postgres"
        here.configure(system='max_wait = "5s"', more='[[files]]\nname = "uploads"\npath = "uploads"\n')
        (here.home / "uploads").mkdir()
        sources = earlier_build(RELEASED, here.home)
        installed, released = Build(here, sources), Build(here, earlier_build(RELEASED, tmp_path))
        for store in here.stores.values():
            await installed.serve(store)
        running = {role: installed.start(*command) for role, command in _COMMANDS.items()}
        await running["protect"].wait_for_output("streaming")
        snapshot = (await installed.run("snapshot"))["id"]
        await guard_is_ready(here)
        application = _Application(here)
        await application.progress()

        _install_over(sources)
        await installed.status_becomes("protected")
        for store in here.stores.values():
            await installed.serve(store)
            await application.progress()

        # The old guard starts the new recorder by its name, and lets work go on.
        await _stop(running["protect"])
        await application.progress()

        async def is_recorded() -> bool:
            return bool((await declared(here)).active(PERIODS))

        await until(is_recorded, "record of the guard's period", output=lambda: running["guard"].output)
        for role, command in _COMMANDS.items():
            await _stop(running[role])
            running[role] = installed.start(*command)
            await application.progress()
            await installed.status_becomes("protected")
        await released.status_becomes("protected")

        await application.progress()
        confirmed = dict(application.confirmed)
        application.task.cancel()
        for process in (*running.values(), here.stores["S1"]):
            process.kill()
        here.destroy_primary()
        shutil.rmtree(here.home / "uploads")
        await here.recover("--snapshot", snapshot)
        assert confirmed.keys() <= {name for (name,) in await here.primary.sql("SELECT name FROM uploads")}
        assert {name: (here.home / "uploads" / name).read_bytes() for name in confirmed} == confirmed

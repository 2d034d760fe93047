"""The application's files in switches between two sites. Each part is a process."""

from __future__ import annotations

import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest

from tests.support.invariant import check_invariant
from tests.support.sites.protect_process import SYNC, Process, until
from tests.support.sites.two_sites import AWAY, HOME, TwoSites, two_sites
from tests.support.sites.uploads import Uploads, save
from tests.support.waiting import HANG_S, Polls
from threefold.kernel.disk.file_lock import is_locked

BOTH = "FIRST 2 (threefold, threefold_files)"
SETS = """
[[files]]
name = "uploads"
path = "app/uploads"
exclude = ["*.cache"]
{more}
[[files]]
name = "key"
path = "app/secret.key"
{more}
"""


@asynccontextmanager
async def application(more: str = "", *, strict: bool = True) -> AsyncIterator[tuple[TwoSites, Path, Process]]:
    """Two sites whose commits wait for the files. Also returns the first site's folder, and its files agent."""
    waits = {"synchronous_standby_names": BOTH}
    async with two_sites(more=SETS.format(more=more), strict=strict, settings=waits, protected=False) as sites:
        here, folder = sites.here, sites.here.home / "app" / "uploads"
        save(folder / "old", b"from before the protection")
        save(folder.with_name("secret.key"), b"the key")
        agent = here.run("files", "run", log="files-home")
        await here.protect()
        await here.primary.sql("CREATE TABLE uploads (path text)")
        await here.done("snapshot")
        yield sites, folder, agent


async def waits_for(sites: TwoSites, site: str) -> str:
    return str((await sites.cluster(site).sql("SHOW synchronous_standby_names"))[0][0])


@pytest.mark.slow
async def test_every_confirmed_file_survives_a_failover_and_a_failback() -> None:
    async with application() as (sites, home, old_agent):
        here, uploads, away = sites.here, Uploads(), sites.copies(AWAY) / "uploads"
        await sites.agent()
        assert (away / "old").exists()
        async with uploads.running(sites.cluster(HOME), home):
            with (home / "slow").open("wb") as slow:  # the standby has this file while it is still empty
                await uploads.progress(40)
                await until((away / "slow").exists, "the copy of an empty file")
                slow.write(bytes(2_500_000))
            await here.primary.sql("CREATE TABLE after_the_slow_upload ()")
            old_agent.signal(signal.SIGSTOP)
            here.primary.server.kill()
            here.stores["S2"].kill()

        result = await here.done("failover", "--yes", "--until", "serving")
        assert [(each["path"], each["problems"]) for each in result["files"]] == [
            (str(away), []),
            (str(away.with_name("key")), []),
        ]
        await uploads.check(sites.cluster(AWAY), away)
        check_invariant((away / "slow").stat().st_size == 2_500_000, "a confirmed file is incomplete")
        assert away.with_name("key").read_bytes() == b"the key"
        assert await waits_for(sites, AWAY) == BOTH

        old_agent.signal(signal.SIGCONT)
        await old_agent.wait_for_output(f"{AWAY} is the active site")
        (away / "old").unlink()
        away.with_name("key").write_bytes(b"the new key")
        async with uploads.running(sites.cluster(AWAY), away):
            await uploads.progress()
            psutil.Process(int((sites.copies(AWAY) / "threefold_files.lock").read_text())).kill()
            await uploads.progress()  # the site's agent has started another
        save(home / "unconfirmed", b"only here")
        save(home / "page.cache", b"excluded")
        await sites.step("protected")
        await sites.agent(HOME, "--rebuild")
        assert not (home / "unconfirmed").exists()
        check_invariant(any(sites.copies(HOME).glob("uploads.kept/*/unconfirmed")), "a file that no store has is lost")
        assert not (home / "old").exists()
        async for _ in Polls("status with the kept files", every=0.5):
            await (status := here.run("status")).ended()
            if f"Files that only {HOME} may have" in status.output:
                break
        async with uploads.running(sites.cluster(AWAY), away):
            await uploads.progress(5)
            result = await here.done("failback")
        assert (result["files"][0]["path"], result["absent_files_agents"]) == (str(home), [])
        await uploads.check(sites.cluster(HOME), home)
        assert home.with_name("secret.key").read_bytes() == b"the new key"
        assert (home / "page.cache").exists()
        assert [each.read_bytes() for each in sites.copies(HOME).glob("uploads.kept/*/unconfirmed")] == [b"only here"]
        assert await waits_for(sites, HOME) == BOTH

        async with uploads.running(sites.cluster(HOME), home):
            await uploads.progress(5)
        await sites.ready(AWAY)
        await until(lambda: all((away / path).exists() for path in uploads.confirmed), "the copy of the last uploads")


@pytest.mark.slow
@pytest.mark.parametrize("strict", [True, False])
async def test_a_cold_site_restores_the_files_and_leaves_their_agent_running(strict: bool) -> None:
    async with application(strict=strict) as (sites, home, old_agent):
        uploads, away = Uploads(), sites.copies(AWAY) / "uploads"
        async with uploads.running(sites.cluster(HOME), home):
            await uploads.progress()
            old_agent.kill()
            sites.here.destroy_primary()
        shutil.rmtree(home.parent)
        switch = sites.here.run("failover", "--yes", "--here")
        assert await switch.ended() == 0, switch.output
        assert "The files uploads are in" in switch.output
        assert await waits_for(sites, AWAY) == BOTH
        async with uploads.running(sites.cluster(AWAY), away):
            await uploads.progress()
        await uploads.check(sites.cluster(AWAY), away)


@pytest.mark.slow
@pytest.mark.parametrize("survives", [True, False])
async def test_commits_wait_for_an_agent_that_stays_only_if_it_has_survived(survives: bool) -> None:
    async with application('on_failover = "stay"') as (sites, _, agent):
        await sites.agent()
        sites.here.primary.server.kill()
        if not survives:
            agent.kill()
        result = await sites.here.done("failover", "--yes")
        assert result["absent_files_agents"] == ([] if survives else ["threefold_files"])
        assert await waits_for(sites, AWAY) == (BOTH if survives else SYNC)
        assert not (sites.copies(AWAY) / "uploads").exists()
        await sites.writes()


@pytest.mark.slow
async def test_a_switch_waits_for_a_blocked_copy_unless_it_leaves_the_files_out() -> None:
    async with application() as (sites, _, _):
        here, foreign = sites.here, sites.copies(AWAY) / "uploads" / "foreign"
        save(foreign, b"of another application")
        agent = here.run("standby", log="agent")
        await agent.wait_for_output("is not a standby's copy")
        here.primary.server.kill()
        switch = here.run("failover", "--yes")
        await switch.wait_for_output("--without-files")
        await here.done("failover", "--abandon")
        result = await here.done("failover", "--yes", "--without-files")
        assert "--without-files" in result["files"][0]["problems"][0]
        assert await waits_for(sites, AWAY) == SYNC
        assert [*foreign.parent.iterdir()] == [foreign]
        await sites.writes()


@pytest.mark.slow
async def test_a_planned_switch_takes_the_last_changes_of_a_scanned_set() -> None:
    async with application('wait = false\nscan = "1h"') as (sites, home, _):
        sites.here.run("standby", "--site", HOME, log="agent-home")
        await sites.agent()
        save(home / "late", b"not scanned yet")
        await sites.here.done("failover", "--planned")
        assert (sites.copies(AWAY) / "uploads" / "late").exists()
        await sites.ready(HOME)
        assert (home / "late").exists()


@pytest.mark.slow
async def test_a_planned_switch_is_abandoned_if_the_source_may_have_newer_files() -> None:
    async with application() as (sites, _, agent):
        sites.here.run("standby", "--site", HOME, log="agent-home")
        await sites.agent()
        agent.signal(signal.SIGTERM)
        await agent.ended()
        assert "threefold_files does not run" in (await sites.here.refused("failover", "--planned"))["error"]
        sites.here.run("files", "run", log="files-home")
        await sites.writes(HOME)
        await sites.ready(AWAY)


@pytest.mark.slow
async def test_a_switch_without_the_files_ends_the_agents_of_an_interrupted_one() -> None:
    """Such an agent would record every file that the copy lacks as deleted."""
    async with application() as (sites, _, _):
        here, lock = sites.here, sites.copies(AWAY) / "threefold_files.lock"
        save(sites.copies(AWAY) / "uploads" / "foreign", b"of another application")
        here.primary.server.kill()
        switch = here.run("failover", "--yes", "--here")
        await switch.wait_for_output("--without-files")
        switch.kill()
        assert not is_locked(lock), "another machine may still become the site's primary"
        agent = here.run("standby", log="agent")
        await until(lambda: lock.exists() and lock.read_text(), "the files agent", HANG_S, sites.output)
        agent.kill()
        await here.done("failover", "--abandon")
        assert is_locked(lock)
        await here.done("failover", "--yes", "--here", "--without-files")
        assert not is_locked(lock)


@pytest.mark.slow
async def test_a_planned_switch_without_the_files_leaves_them_to_the_application() -> None:
    async with application() as (sites, _, _):

        async def states() -> set[str]:
            status = await sites.status(HOME)
            return {each["state"] for each in status.position.get("files", ())} - {"copying"} if status else set()

        sites.here.run("standby", "--site", HOME, log="agent-home")
        await sites.agent()
        await sites.here.done("failover", "--planned", "--without-files")
        await until(states, "the first site as a standby")
        assert await states() == {"blocked"}

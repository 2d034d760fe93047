"""The site is lost or replaced while work goes on: what a recovery says, who must consent, and the fence."""

from __future__ import annotations

import asyncio
import json

import pytest

from tests.support.sites.guarded import guard_is_ready, guarded
from tests.support.sites.two_sites import AWAY, HOME, two_sites
from tests.support.waiting import Polls, until

pytestmark = pytest.mark.slow
_STAND_IN = "SELECT FROM pg_stat_replication WHERE replay_lsn = '0/2'"


def _standing(here) -> dict:
    return json.loads((here.home / "guard/crm.standing").read_text())


@pytest.mark.parametrize("cut_off", [False, True])
async def test_a_recovery_says_from_when_on_commits_may_be_missing(cut_off: bool) -> None:
    async with guarded(files=False) as system:
        here = system.here
        assert (await here.done("list"))["may_lack"] == []
        await here.primary.sql("INSERT INTO uploads VALUES ('protected')")
        for each in here.stores.values() if cut_off else [system.protect]:
            each.kill()
        await here.primary.sql("INSERT INTO uploads VALUES ('unprotected')")
        await system.alert("fault_began", "guard")
        while not cut_off and len((await here.done("list"))["may_lack"]) < 2:
            pass
        here.destroy_primary()
        system.lose_processes()
        for store in here.stores.values() if cut_off else ():
            store.start()
            await store.ready()
        may_lack, result = (await here.done("list"))["may_lack"], await here.recover()
        assert await here.primary.sql("SELECT path FROM uploads") == [("protected",)]
        assert any(f"saves after {result['last_commit'][:19]}" in each for each in result["notes"])
        assert any("max_wait lets work go on" in each for each in may_lack)
        for said in (may_lack, result["notes"]):
            assert any("let work go on unprotected" in each for each in said) is not cut_off


async def test_a_switch_needs_consent_and_ends_the_guard_of_the_former_primary() -> None:
    async with two_sites(protected=False) as sites:
        here, old = sites.here, sites.here.primary
        here.config.write_text(here.config.read_text().replace("[system]", '[system]\nmax_wait = "5s"'))
        protecting = await here.protect()
        await here.done("snapshot")
        await old.sql("CREATE TABLE notes (text text)")
        guard = here.run("guard", log="guard")
        await guard_is_ready(here)
        protecting.kill()
        await old.sql("INSERT INTO notes VALUES ('only on the old primary')")

        switch = ["failover", "--here", "--yes", "--until", "serving"]
        refused = await here.refused(*switch)
        assert (refused["exit_code"], "--accept-loss" in refused["hint"]) == (3, True)
        assert await sites.switches() == ()
        await here.done(*switch, "--accept-loss")

        async def has_left() -> bool:
            return not await old.sql(_STAND_IN)

        await until(has_left, "end of the stand-in", 60)
        await until(lambda: _standing(here)["site"] == AWAY, "knowledge of the new site")
        standing = _standing(here)

        # A restarted guard has no stores, and the new site's address leads to the former primary.
        guard.kill()
        (here.home / "guard/crm.standing").write_text(json.dumps(standing | {"dsn": here.login(), "under_way": False}))
        for store in here.stores.values():
            store.stop()
        commit = await old.begin_unconfirmed("INSERT INTO notes VALUES ('after the switch')")
        guard = here.run("guard", log="guard")
        async for _ in Polls("refusal"):
            assert not commit.done(), "a deposed primary has confirmed a commit"
            if "the guard does not end that" in guard.output:
                break
        assert "has taken over" in (await here.refused("guard", "--now"))["error"]
        for store in here.stores.values():
            store.resume()

        guard.kill()
        old.server.kill()
        await asyncio.gather(commit, return_exceptions=True)
        await here.protect("--take-over")
        await here.done("snapshot")
        before = (old.server.data_dir / "global/pg_control").read_bytes()
        assert (
            "the guard may have confirmed"
            in (await here.refused("standby", "--site", HOME, "--rebuild", within=90))["error"]
        )
        assert (old.server.data_dir / "global/pg_control").read_bytes() == before
        await sites.agent(HOME, "--rebuild", "--accept-loss")

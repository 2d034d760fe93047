"""Switches between two sites, with real PostgreSQL and stores, and agents and DRaaS servers as processes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable

import psycopg
import pytest

from tests.support.sites.protect_process import SYNC, commit_clients, until
from tests.support.sites.two_sites import AWAY, HOME, THIRD, TwoSites, steps_of, took, two_sites
from tests.support.waiting import HANG_S
from threefold.features.undo.live_database import live_database

PLANNED = ["ordered", "stopped", "fenced", "promoting", "serving"]


async def test_warm_standby_takes_over_without_loss() -> None:
    async with two_sites() as sites:
        await sites.agent()
        async with commit_clients(sites.here) as clients:
            await clients.progress(50)
            sites.here.primary.server.kill()
            began = asyncio.get_running_loop().time()
            result = await sites.here.done("failover", "--yes", "--until", "serving")
            first = await sites.writes()
            sites.move_to(AWAY)
            await clients.progress(20)
            await clients.stop()
            await clients.check_commits()
        switch = await sites.step("protected")
        assert steps_of(switch) == ["ordered", "fenced", "promoting", "serving", "protected"]
        print(took(result), first - began)
        async with sites.here.parts() as parts, (await live_database(parts)).session() as records:
            assert f"port={await records.value('SHOW port')}" not in parts.settings.system.dsn  # it follows the switch


@pytest.mark.slow
async def test_agent_and_draas_server_read_the_log_before_the_decision() -> None:
    async with two_sites(policy="automatic", more='process_gone = "4s"') as sites:
        await sites.agent()
        async with commit_clients(sites.here) as clients:
            await clients.progress(30)
            sites.here.primary.server.kill()
            await sites.step("serving", within=HANG_S)
            await sites.writes()
            await clients.stop()
        lines = [line for process in sites.here.processes for line in process.output.splitlines()]
        newest = {event["event"]: event for event in (json.loads(line) for line in lines if "cached_entries" in line)}
        assert newest["leading"]["timeline"] == 2
        assert newest["leading"]["cached_entries"] > 1
        # More entries would include the fence's slot 0: the DRaaS server would have read the log after the decision.
        assert newest["leading"]["cached_entries"] <= newest["fencing the log"]["cached_entries"]


@pytest.mark.slow
async def test_planned_failover_and_failback() -> None:
    """In both directions the source is stopped cleanly and becomes the other site's standby without a restore."""
    async with two_sites() as sites:
        home_agent = sites.here.run("standby", "--site", HOME, log="agent-home")
        await sites.agent()
        async with commit_clients(sites.here) as clients:
            await clients.progress(30)
            failover = await sites.here.done("failover", "--planned", "--json")
            assert [step["step"] for step in failover["steps"]] == [*PLANNED, "protected"]
            sites.move_to(AWAY)
            await clients.progress(30)
            await sites.ready(HOME, process=home_agent)
            await until(_has_no_deficiency(sites), "nothing missing")
            failback = await sites.here.done("failback", "--until", "serving")
            assert [step["step"] for step in failback["steps"]] == PLANNED
            sites.move_to(HOME)
            await clients.progress(30)
            await clients.stop()
            await clients.check_commits()
        await sites.ready(AWAY)
        assert "rebuilt" not in home_agent.output
        switches = await sites.switches()
        assert [switch.target for switch in switches] == [AWAY, HOME]


@pytest.mark.slow
async def test_third_site_recovers_from_the_stores_when_the_second_fails() -> None:
    """The second site fails before it has a standby. The third site's settings name only the first site and itself."""
    async with two_sites() as sites:
        await sites.agent()
        async with commit_clients(sites.here) as clients:
            await clients.progress(30)
            sites.here.primary.server.kill()
            await sites.here.done("failover", "--yes", "--until", "serving")
            sites.move_to(AWAY)
            await clients.progress(30)
            for process in sites.here.processes:
                if "agent-eu" in process.name:
                    process.kill()
            sites.cluster(AWAY).server.kill()
            sites.configure(THIRD)
            result = await sites.here.done("failover", "--yes", "--here", "--until", "serving")
            assert (result["active"], result["switch"]) == (THIRD, 2)
            await sites.writes(THIRD)
            sites.move_to(THIRD)
            await clients.progress(10)
            await clients.stop()
            await clients.check_commits()
        assert [switch.source for switch in await sites.switches()] == [HOME, AWAY]


@pytest.mark.slow
async def test_automatic_failover_and_rebuild_of_the_old_primary() -> None:
    """The old primary returns, confirms no commits, is rebuilt as a standby, and becomes active again by a failback."""
    async with two_sites(policy="automatic", more='process_gone = "1s"') as sites:
        agent = await sites.agent()
        async with commit_clients(sites.here) as clients:
            await clients.progress(30)
            old = sites.cluster(HOME)
            sites.here.primary.server.kill()
            switch = await sites.step("serving", within=HANG_S)
            assert switch.order.by == f"agent of {AWAY}"
            assert switch.order.facts["evidence"]
            sites.move_to(AWAY)
            await clients.progress(20)

            old.server.settings.update({"synchronous_standby_names": SYNC, "fsync": "off"})
            await old.server.start()
            writing = await old.begin_unconfirmed("CREATE TABLE never_confirmed ()")
            status = await sites.here.status_when(lambda status: status["active_site"])
            assert status["active_site"] == AWAY
            assert status["former_primary"]["site"] == HOME
            refused = await sites.here.refused("failback")
            assert f"threefold standby --site {HOME}" in refused["hint"]
            assert not writing.done()
            await old.server.stop("immediate")
            with pytest.raises(psycopg.OperationalError):
                await writing

            await sites.step("protected")
            await sites.agent(HOME, "--rebuild")
            status = await sites.here.status_when(lambda status: HOME in status["agents"])
            assert status["former_primary"] is None
            assert status["agents"][HOME]["copy_ready"]
            await until(_has_no_deficiency(sites), "nothing missing")
            await sites.here.done("failback", "--until", "serving")
            sites.move_to(HOME)
            await clients.progress(20)
            await clients.stop()
            await clients.check_commits()
        assert agent.code is None
        assert await sites.cluster(HOME).sql("SELECT to_regclass('never_confirmed')") == [(None,)]


def _has_no_deficiency(sites: TwoSites) -> Callable[[], Awaitable[bool]]:
    async def has_no_deficiency() -> bool:
        status = await sites.status(HOME)
        return status is not None and status.deficiency["lacks"] == []

    return has_no_deficiency

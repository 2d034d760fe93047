"""Switches by an operator: dry runs, refusals, confirmation, abandonment, and a site without an agent."""

from __future__ import annotations

import asyncio
import shutil
import signal
from pathlib import Path

import psutil
import pytest

from tests.support.sites.protect_process import SYNC, CommitClients, Process, until
from tests.support.sites.two_sites import AWAY, DIES, HOME, THIRD, TwoSites, steps_of, two_sites
from tests.support.waiting import HANG_S, Polls
from threefold.features.failover.failover_wiring import lock_data_dir

pytestmark = pytest.mark.slow


async def test_failover_command_refuses_unsafe_requests_without_changes() -> None:
    async with two_sites() as sites:
        refused = await sites.here.refused("failover", "--yes")
        assert refused["exit_code"] == 3
        assert f"threefold standby --site {AWAY}" in refused["hint"]
        await sites.agent()
        async for _ in Polls("a healthy primary", output=sites.output):
            if (plan := await sites.here.done("failover", "--dry-run"))["detector"]["verdict"] == "healthy":
                break
        assert (plan["from"], plan["to"]) == (HOME, AWAY)
        assert plan["lost"] == "nothing that was confirmed"
        assert f"{HOME} looks healthy" in plan["refused"]["error"]
        refused = await sites.here.refused("failover", "--dry-run", "--to", HOME)
        assert "active site already" in refused["error"]
        refused = await sites.here.refused("failover")
        assert refused["exit_code"] == 3
        assert f"{HOME} looks healthy" in refused["error"]
        refused = await sites.here.refused("failover", "--to", HOME)
        assert "active site already" in refused["error"]
        refused = await sites.here.refused("failover", "--to", "atlantis")
        assert refused["exit_code"] == 2
        refused = await sites.here.refused("standby")
        assert refused["exit_code"] == 3
        assert "another agent already manages" in refused["error"]
        assert await sites.switches() == ()
        assert sites.cluster(HOME).server.pid is not None


async def test_confirm_policy_asks_the_operator_and_shows_the_evidence() -> None:
    async with two_sites(policy="confirm", more='process_gone = "1s"') as sites:
        await sites.agent()
        sites.here.primary.server.kill()

        async def confirmation_requested() -> bool:
            status = await sites.status()
            return status is not None and status.action == "ask"

        await until(confirmation_requested, "a request for confirmation", HANG_S, sites.output)
        seen = (await sites.here.status_when(lambda status: AWAY in status["agents"]))["agents"][AWAY]
        assert seen["give_up"]
        assert any("refuses" in fact or "refused" in fact for fact in seen["evidence"]), seen["evidence"]
        async for _ in Polls("the request in the text of the status"):
            await (text_status := sites.here.run("status")).ended()
            if f"{AWAY} asks for a decision:" in (status_text := " ".join(text_status.output.split())):
                break
        assert "confirm with: threefold failover" in status_text
        assert f"Evidence at {AWAY}:" in status_text
        assert await sites.switches() == (), "no switch may begin before the confirmation"
        await sites.here.done("failover", "--until", "serving")
        await sites.writes()

        refused = await sites.here.refused("standby", "--site", HOME)  # the old primary's folder needs --rebuild
        assert refused["exit_code"] == 3
        assert "not a standby of Threefold" in refused["error"]


async def test_source_site_serves_again_after_an_abandoned_planned_switch() -> None:
    """The target's agent is killed after the source has stopped."""
    async with two_sites() as sites:
        sites.here.run("standby", "--site", HOME, log="agent-home")
        dying = Process(
            ["-c", DIES, "standby", "--site", AWAY, "--config", sites.here.config],
            sites.here.home / "dying.log",
            {**sites.here.environment(), "DIE_AT": "before:fenced"},
        )
        sites.here.processes.append(dying)
        await sites.ready(process=dying)
        await sites.here.primary.sql(CommitClients.TABLE)
        order = sites.here.run("failover", "--planned", "--json")
        assert await dying.ended() == -9
        await sites.step("stopped")
        assert sites.cluster(HOME).server.pid is None
        assert (await sites.here.done("failover", "--abandon"))["abandoned"]
        assert await order.ended() == 3
        await sites.writes(HOME)
        (switch,) = await sites.switches()
        assert steps_of(switch) == ["ordered", "stopped", "abandoned"]


@pytest.mark.parametrize("strict", [True, False])
async def test_strict_setting_decides_whether_the_new_site_accepts_writes_before_it_is_protected(strict: bool) -> None:
    """No DRaaS server runs when the new site begins to serve."""
    async with two_sites(strict=strict) as sites:
        await sites.agent()
        sites.here.primary.server.kill()
        sites.here.processes[0].kill()
        await sites.here.done("failover", "--yes", "--until", "serving")
        cluster = sites.cluster(AWAY)
        if strict:
            writing = await cluster.begin_unconfirmed("CREATE TABLE taken ()")
            await sites.here.run("status").ended()
            assert await cluster.sql("SHOW synchronous_standby_names") == [(SYNC,)]
            assert not writing.done()
        else:
            writing = asyncio.create_task(cluster.sql("CREATE TABLE taken ()"))
            await asyncio.wait_for(writing, HANG_S)
        await sites.here.protect("--take-over")
        await asyncio.wait_for(writing, HANG_S)
        await sites.step("protected")
        assert await cluster.sql("SHOW synchronous_standby_names") == [(SYNC,)]


@pytest.mark.parametrize("with_draas_server", [True, False])
async def test_a_site_that_was_lost_a_moment_ago_does_not_look_healthy(with_draas_server: bool) -> None:
    """The last beacon is recent and says "streaming", and there is no agent to give a verdict."""
    async with two_sites() as sites:
        refused = await sites.here.refused("failover", "--here")
        assert refused["error"] == f"{HOME} looks healthy: a protection service receives its changes"
        if with_draas_server:
            sites.here.processes[0].kill()
        sites.here.primary.server.kill()
        assert (await sites.here.done("failover", "--here", "--until", "serving"))["active"] == AWAY


async def test_a_switch_without_an_agent_does_not_stop_the_active_site_silently() -> None:
    async with two_sites() as sites:
        here, folder, command = sites.here, sites.folders[AWAY], ["failover", "--here", "--planned"]
        folder.mkdir()
        (folder / "notes.txt").touch()
        assert "is not empty" in (await here.done(*command, "--dry-run"))["refused"]["error"]
        assert "is not empty" in (await here.refused(*command))["error"]
        assert "after the switch" not in here.processes[-1].output
        assert await sites.switches() == ()
        shutil.rmtree(folder)

        with lock_data_dir(folder):
            failed = here.run(*command)
            assert await failed.ended() == 3
        output = " ".join(failed.output.split())
        assert f"PostgreSQL at {HOME} is not shut down" in output
        assert "switch 1 is not finished" in output


async def test_a_switch_without_an_agent_is_continued_after_the_promotion() -> None:
    async with two_sites() as sites:
        sites.here.primary.server.kill()
        dying = Process(
            ["-c", DIES, "failover", "--yes", "--here", "--config", sites.here.config],
            sites.here.home / "dying.log",
            {**sites.here.environment(), "DIE_AT": "after:promoting"},
        )
        sites.here.processes.append(dying)
        assert await dying.ended() == -9
        result = await sites.here.done("failover", "--yes", "--here")
        assert (result["active"], result["switch"]) == (AWAY, 1)
        await sites.writes()


def _other_machine(sites: TwoSites) -> Path:
    """Settings in which the site has the data folder and the port of `THIRD`."""
    text = sites.here.config.read_text().replace(str(sites.folders[AWAY]), str(sites.folders[THIRD]))
    path = sites.here.config.with_name("other.toml")
    path.write_text(text.replace(f":{sites.ports[AWAY]}", f":{sites.ports[THIRD]}"))
    return path


async def test_another_cluster_at_the_path_of_a_promoted_copy_is_not_started() -> None:
    async with two_sites(strict=False) as sites:
        here = sites.here
        await here.primary.server.stop()
        shutil.copytree(sites.folders[HOME], sites.folders[THIRD])
        arguments = ["-c", DIES, "failover", "--yes", "--here", "--config", here.config]
        dying = Process(arguments, here.home / "dying.log", {**here.environment(), "DIE_AT": "after:promoting"})
        here.processes.append(dying)
        assert await dying.ended() == -9
        for command in (["failover", "--to", AWAY, "--here", "--until", "serving"], ["standby"]):
            other = here.run(*command, config=_other_machine(sites))
            assert await other.ended() == 3, other.output
            assert "a data folder that is not on this machine" in " ".join(other.output.split())
            assert sites.cluster(THIRD).server.pid is None
        here.processes[0].kill()  # the DRaaS server: the log stays on the old timeline
        for step in ("serving", "protected"):
            if step == "protected":
                here.begin_protecting()
            await here.done("failover", "--here", "--until", step)
            other = here.run("standby", config=_other_machine(sites))
            assert await other.ended() == 3, other.output
            assert here.primary.server.pid is sites.cluster(THIRD).server.pid is None
            assert "is not the database that serves" in " ".join(other.output.split())
        await sites.writes()


async def test_only_one_of_two_machines_that_complete_a_copy_promotes_it() -> None:
    async with two_sites(strict=False) as sites:
        here, command = sites.here, ["failover", "--yes", "--here", "--until", "serving"]
        here.primary.server.kill()
        pauses = DIES.replace("os.getpid(), 9", f"os.getpid(), {signal.SIGSTOP.value}")
        arguments = ["-c", pauses, *command, "--config", _other_machine(sites)]
        slower = Process(arguments, here.home / "slower.log", {**here.environment(), "DIE_AT": "before:promoting"})
        here.processes.append(slower)
        process = psutil.Process(slower.pid)
        await until(lambda: process.status() == psutil.STATUS_STOPPED, "a complete copy", HANG_S, sites.output)
        await here.done(*command)
        process.resume()
        assert await slower.ended() == 3, slower.output
        assert not sites.cluster(THIRD).server.in_production()
        await sites.writes()

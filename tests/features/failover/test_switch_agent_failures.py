"""The agent is killed with -9 at each step of a switch, and the next agent continues the switch."""

from __future__ import annotations

import pytest

from tests.support.sites.protect_process import Process, commit_clients
from tests.support.sites.two_sites import AWAY, DIES, TwoSites, steps_of, two_sites

pytestmark = pytest.mark.slow

# "before:serving" is between the promotion and its record in the journal. The promotion cannot be undone.
POINTS = (
    "after:ordered",
    "before:fenced",
    "after:fenced",
    "before:promoting",
    "after:promoting",
    "before:serving",
    "after:serving",
    "before:protected",
)


async def test_switch_is_completed_when_its_agent_is_killed_at_every_step() -> None:
    async with two_sites() as sites:
        dying = _start_agent(sites, POINTS[0])
        await sites.ready(process=dying)
        async with commit_clients(sites.here) as clients:
            await clients.progress(20)
            sites.here.primary.server.kill()
            command = sites.here.run("failover", "--yes", "--json")
            for point in POINTS[1:]:
                assert await dying.ended() == -9, dying.output[-2000:]
                dying = _start_agent(sites, point)
            assert await dying.ended() == -9
            last = sites.here.run("standby", "--site", AWAY, log="last")
            switch = await sites.step("protected")
            await sites.writes()
            sites.move_to(AWAY)
            await clients.progress(10)
            await clients.stop()
            await clients.check_commits()
        assert steps_of(switch) == ["ordered", "fenced", "promoting", "serving", "protected"]
        assert await command.ended() == 0
        assert last.code is None


def _start_agent(sites: TwoSites, point: str) -> Process:
    process = Process(
        ["-c", DIES, "standby", "--site", AWAY, "--config", sites.here.config],
        sites.here.home / "dying.log",
        {**sites.here.environment(), "DIE_AT": point},
    )
    sites.here.processes.append(process)
    return process

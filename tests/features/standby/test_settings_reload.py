"""The agent reloads its settings: a changed address needs no restart, and an invalid file changes nothing."""

from __future__ import annotations

import pytest

from tests.support.ports import free_port
from tests.support.sites.protect_process import until
from tests.support.sites.two_sites import AWAY, two_sites
from tests.support.waiting import HANG_S


@pytest.mark.slow
async def test_agent_reloads_valid_settings_and_ignores_invalid_ones() -> None:
    async with two_sites() as sites:
        config = sites.here.config
        valid = config.read_text()
        config.write_text(valid.replace(f"port={sites.here.primary.server.port}", f"port={free_port()}"))
        agent = sites.here.run("standby", "--site", AWAY, log="agent-eu")
        await agent.wait_for_output("copy prepared")
        config.write_text(valid.replace("[[store]]", "[[shop]]"))
        await agent.wait_for_output("the previous ones stay in use")
        config.write_text(valid.replace('name = "', 'name = "another-', 1))
        await agent.wait_for_output("a running agent cannot change")
        config.write_text(valid.replace("env:S2_SECRET", "env:S1_SECRET"))  # a key that the store refuses
        await until(lambda: agent.output.count("the previous ones stay in use") >= 3, "the refusal of the key")
        assert "settings reloaded" not in agent.output
        config.write_text(valid)
        await agent.wait_for_output("settings reloaded")
        status = await sites.ready(AWAY, process=agent)
        assert status.pid == agent.pid
        assert agent.output.count('"how": "restored"') == 1, "the existing copy is kept"
        sites.here.primary.server.kill()
        result = await sites.here.done("failover", "--yes", "--until", "serving")
        assert result["active"] == AWAY
        await sites.writes()

        async def adopted() -> bool:
            """The agent has reloaded its settings while its PostgreSQL serves."""
            found = await sites.status()
            return found is not None and found.role == "active" and found.pid == agent.pid

        await until(adopted, "the agent of the active site")
        before = sites.cluster(AWAY).server.pid
        reloads = agent.output.count("settings reloaded")
        await sites.step("protected")
        config.write_text(valid.replace("[failover]", '[failover]\nstall = "31s"'))
        await until(lambda: _reloaded_again(agent, reloads), "another reading", HANG_S, lambda: agent.output)
        await until(adopted, "the agent of the active site")
        assert sites.cluster(AWAY).server.pid == before
        await sites.writes()


async def _reloaded_again(agent: object, previous: int) -> bool:
    return str(agent.output).count("settings reloaded") > previous  # type: ignore[attr-defined]

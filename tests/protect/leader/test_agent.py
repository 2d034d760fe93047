"""The DRaaS server runs the recovery site's agent as a child process, which may survive the server."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import folder
from tests.support.processes import pid_has_ended
from tests.support.sites.protect_process import Process, Site, site, until
from threefold.kernel.disk.file_lock import is_locked


async def _until_agent_started(protecting: Process, times: int) -> int:
    await until(lambda: protecting.output.count("agent started") == times, "an agent", output=lambda: protecting.output)
    line = [line for line in protecting.output.splitlines() if "agent started" in line][-1]
    return int(json.loads(line)["pid"])


@pytest.fixture
def copy() -> Iterator[Path]:
    home = folder("tf-agent-")
    yield home / "copy"
    postmaster = home / "copy" / "postmaster.pid"
    if postmaster.exists():
        with suppress(psutil.NoSuchProcess):
            psutil.Process(int(postmaster.read_text().split()[0])).kill()
    shutil.rmtree(home, ignore_errors=True)


async def _enable_warm_standby(env: Site, data_dir: Path) -> None:
    """Create a log with a snapshot for the agent, then enable the warm standby."""
    first_server = await env.protect()
    await env.done("snapshot")
    first_server.signal(signal.SIGTERM)
    assert await first_server.ended() == 0
    env.configure(more=f'\n[recovery]\nstandby = "warm"\ndata_dir = "{data_dir}"\nlisten = "127.0.0.1:{free_port()}"\n')


@pytest.mark.slow
async def test_agent_is_restarted_when_it_ends_and_stopped_with_the_server(copy: Path) -> None:
    async with site() as env:
        await _enable_warm_standby(env, copy)
        lock = copy.with_name("copy.agent.lock")
        protecting = await env.protect()
        first = await _until_agent_started(protecting, 1)
        await until(lambda: is_locked(lock), "the agent's lock")
        psutil.Process(first).kill()
        second = await _until_agent_started(protecting, 2)
        assert second != first
        await until(lambda: is_locked(lock), "the agent's lock")
        protecting.signal(signal.SIGTERM)
        assert await protecting.ended() == 0
        assert pid_has_ended(second)
        assert not is_locked(lock)


@pytest.mark.slow
async def test_agent_survives_a_killed_server_and_the_next_server_finds_it(copy: Path) -> None:
    async with site() as env:
        await _enable_warm_standby(env, copy)
        lock = copy.with_name("copy.agent.lock")
        protecting = await env.protect()
        agent = await _until_agent_started(protecting, 1)
        await until(lambda: is_locked(lock), "the agent's lock")
        protecting.kill()
        assert not pid_has_ended(agent)
        again = await env.protect()
        await again.wait_for_output("an agent runs already")
        assert "agent started" not in again.output
        psutil.Process(agent).terminate()
        new = await _until_agent_started(again, 1)
        again.signal(signal.SIGTERM)
        assert await again.ended() == 0
        assert pid_has_ended(new)

"""Two DRaaS servers with `protect --wait` replace each other without losing changes or taking over in turns."""

from __future__ import annotations

import asyncio
import signal

import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.sites.protect_process import CommitClients, Process, Site, commit_clients, site, until


async def _commit_pause(clients: CommitClients, since: float, within: float = 60) -> float:
    """Seconds from ``since`` to the first confirmation of a commit that began after it."""
    await until(lambda: any(at - took > since for at, took in clients.times), "a commit", within)
    return min(at for at, took in clients.times if at - took > since) - since


async def _leader_is_stable(env: Site, leading: Process, waiting: Process, clients: CommitClients) -> None:
    """The replaced server waits, and does not take over again while the other one streams."""
    leader = await env.leader()
    assert leader is not None
    assert leader.pid == leading.pid
    epoch = leader.epoch
    await clients.progress(100)
    await asyncio.sleep(6)
    await clients.progress(20)
    leader = await env.leader()
    assert leader is not None
    assert (leader.pid, leader.epoch) == (leading.pid, epoch), waiting.output
    assert waiting.code is None
    assert leading.code is None


async def test_waiting_server_replaces_a_killed_leader() -> None:
    async with site() as env:
        first = await env.protect("--wait")
        second = env.begin_protecting("--wait")
        await second.wait_for_output("a leader may be alive")
        async with commit_clients(env) as clients:
            await clients.progress()
            now = asyncio.get_running_loop().time()
            first.kill()
            await second.wait_for_output("the leader's process has ended")
            assert await _commit_pause(clients, now) < 5
            await clients.progress(50)
            clients.pause()
            await clients.check_commits()
            await env.same_as_primary()


@pytest.mark.nightly
async def test_suspended_leader_waits_when_it_resumes_and_can_take_over_again() -> None:
    async with site() as env:
        first = await env.protect("--wait")
        second = env.begin_protecting("--wait")
        await second.wait_for_output("a leader may be alive")
        async with commit_clients(env) as clients:
            await clients.progress()
            now = asyncio.get_running_loop().time()
            first.signal(signal.SIGSTOP)
            await second.wait_for_output("the leader has been silent")
            assert await _commit_pause(clients, now) < 15
            first.signal(signal.SIGCONT)
            await first.wait_for_output("waiting again")
            await _leader_is_stable(env, second, first, clients)
            second.kill()  # the first server takes over again
            await until(
                lambda: first.output.count('"streaming"') == 2, "the first one, again", output=lambda: first.output
            )
            await clients.progress(50)
            clients.pause()
            await clients.check_commits()
            await env.same_as_primary()


@pytest.mark.long
async def test_waiting_server_replaces_a_leader_without_a_connection_to_the_primary() -> None:
    async with site() as env:
        server = env.primary.server
        with FaultProxy(server.port, raw=True) as proxy:
            dsn = env.config.read_text()
            env.config.write_text(dsn.replace(f"port={server.port}", f"port={proxy.port}"))
            first = await env.protect("--wait")
            env.config.write_text(dsn)
            second = env.begin_protecting("--wait")
            await second.wait_for_output("a leader may be alive")
            async with commit_clients(env) as clients:
                await clients.progress()
                now = asyncio.get_running_loop().time()
                proxy.do(Fault.CUT)
                await second.wait_for_output("the primary is reachable and has had no stream")
                assert await _commit_pause(clients, now) < 10
                await first.wait_for_output("waiting again", within=30)
                proxy.heal()
                await _leader_is_stable(env, second, first, clients)
                clients.pause()
                await clients.check_commits()
                await env.same_as_primary()

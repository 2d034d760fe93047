"""Two DRaaS servers with `protect --wait` replace each other without losing changes or taking over in turns."""

from __future__ import annotations

import signal

import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.sites.protect_process import CommitClients, Process, Site, commit_clients, site, until
from tests.support.waiting import Polls


async def _until_new_commit(clients: CommitClients) -> None:
    """Waits for the confirmation of a commit that begins from now on."""
    tried = set(clients.tried)
    await until(lambda: clients.acked - tried, "new commit")


async def _leader_is_stable(env: Site, leading: Process, waiting: Process, clients: CommitClients) -> None:
    """The replaced server waits, and does not take over again while the other one streams."""
    async for _ in Polls("the new leader's beacon"):  # one that the other server had in transit can overwrite it once
        if (leader := await env.leader()) is not None and leader.pid == leading.pid:
            break
    epoch, beat = leader.epoch, leader.beat
    await clients.progress(100)
    async for _ in Polls("three more beacons", every=1):
        leader = await env.leader()
        if leader is not None and (leader.epoch, leader.beat) > (epoch, beat + 3):
            break
    await clients.progress(20)
    leader = await env.leader()
    assert leader is not None
    assert (leader.pid, leader.epoch) == (leading.pid, epoch), waiting.output
    assert waiting.code is None
    assert leading.code is None


@pytest.mark.slow
async def test_waiting_server_replaces_a_killed_leader() -> None:
    async with site() as env:
        first = await env.protect("--wait")
        second = env.begin_protecting("--wait")
        await second.wait_for_output("a leader may be alive")
        async with commit_clients(env) as clients:
            await clients.progress()
            first.kill()
            await second.wait_for_output("the leader's process has ended")
            await _until_new_commit(clients)
            await clients.progress(50)
            clients.pause()
            await clients.check_commits()
            await env.same_as_primary()


@pytest.mark.slow
async def test_suspended_leader_waits_when_it_resumes_and_can_take_over_again() -> None:
    async with site() as env:
        first = await env.protect("--wait")
        second = env.begin_protecting("--wait")
        await second.wait_for_output("a leader may be alive")
        async with commit_clients(env) as clients:
            await clients.progress()
            first.signal(signal.SIGSTOP)
            await second.wait_for_output("the leader has been silent")
            await _until_new_commit(clients)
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


@pytest.mark.slow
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
                proxy.do(Fault.CUT)
                await second.wait_for_output("the primary is reachable and has had no stream")
                await _until_new_commit(clients)
                await first.wait_for_output("waiting again")
                proxy.heal()
                await _leader_is_stable(env, second, first, clients)
                clients.pause()
                await clients.check_commits()
                await env.same_as_primary()

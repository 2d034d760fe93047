"""The DRaaS server waits during a switch, then leads for the new site. Commits at the old site are not confirmed."""

from __future__ import annotations

import psycopg
import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import SUPERUSER, Cluster, folder
from tests.support.sites.protect_process import SYNC, Process, Site, commit_clients, site, until
from tests.support.waiting import Polls
from threefold.postgres.server.process import Server
from threefold.protect.components import journal_of
from threefold.protect.sites.switch_steps import StepKind
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.recovery_reader import agreed_format
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import read_store_statuses

pytestmark = pytest.mark.slow


async def order_and_fence(env: Site) -> int:
    """The first steps of an agent. Returns the epoch that fences the log."""
    async with env.parts() as parts:
        journal = journal_of(parts, by="a test")
        switch = await journal.order(to="cloud", reason="the office has no power")
        driver = Driver(parts.stores, parts.clock)
        statuses = await driver.run(read_store_statuses(tuple(parts.stores)))
        log = agreed_format(statuses, parts.keyring, QUORUM)
        members = tuple(statuses.members)
        scope = Scope(members, Codec(parts.keyring, log.log), parts.clock.new_id(), QUORUM, log.segment_bytes)
        epoch, found = await driver.run(fence(scope))
        assert found is not None
        await journal.propose(switch, StepKind.FENCED, epoch=epoch, end=str(found.end), timeline=found.timeline)
        return epoch


async def serve_at_the_other_site(env: Site, port: int) -> Cluster:
    """The next steps of an agent: promote and serve."""
    async with env.parts() as parts:
        journal = journal_of(parts, by="a test")
        newest = (await journal.read()).newest
        assert newest is not None
        newest = await journal.propose(newest, StepKind.PROMOTING)
        assert newest.took_over
        into = folder("tf-recovered-") / "data"
        await env.done("recover", "--into", into, "--start", "--port", str(port))
        server = Server(env.primary.server.binaries, into, port, settings={"fsync": "off"})
        env.servers.append(server)
        await journal.propose(newest, StepKind.SERVING, timeline=2)
        return Cluster(server, into.parent)


def configure_two_sites(env: Site) -> int:
    port = free_port()
    recovery = f"""
[recovery]
site = "cloud"
listen = "127.0.0.1:{port}"
dsn = "host=127.0.0.1 port={port} user={SUPERUSER} dbname=postgres"
"""
    env.configure(system='site = "office"', more=recovery)
    return port


async def _says_times(process: Process, text: str, times: int) -> None:
    await until(lambda: process.output.count(text) >= times, f"{text!r} {times} times", output=lambda: process.output)


@pytest.mark.parametrize("old", ["runs", "is down"])
async def test_server_waits_during_a_switch_and_leads_for_the_new_site(old: str) -> None:
    async with site() as env:
        port = configure_two_sites(env)
        protecting = await env.protect()
        office = env.primary
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await env.done("snapshot")
            await clients.progress(30)
            if old == "is down":
                office.server.kill()
            fence_epoch = await order_and_fence(env)
            if old == "runs":  # its next change is refused by the fence
                await protecting.wait_for_output("waiting: a switch is under way")
            acked = len(clients.acked)
            promoted = await serve_at_the_other_site(env, port)
            assert len(clients.acked) == acked
            env.primary = promoted
            await _says_times(protecting, '"streaming"', 2)
            await env.primary.set(synchronous_standby_names=SYNC)
            async for _ in Polls("the beacon for the new site"):
                if (leader := await env.leader()) and leader.switch and leader.state == "streaming":
                    break
            assert (leader.site, leader.switch, leader.pid) == ("cloud", 1, protecting.pid)
            assert leader.timeline == 2
            assert leader.epoch > fence_epoch
            for process in env.processes:
                assert process.code in {None, 0}, process.output
            if old == "runs":
                # A client that still writes at the old site gets no confirmation.
                writing = await office.begin_unconfirmed("INSERT INTO saved VALUES (99, 99, 'at the office')")
                await env.primary.sql("CREATE TABLE confirmed_later ()")
                assert not writing.done()
                office.server.kill()
                with pytest.raises(psycopg.OperationalError):
                    await writing
            await clients.progress(30)
            clients.pause()
            await clients.check_commits()
            await env.done("verify")
        assert protecting.code is None


async def test_site_stays_protected_after_an_abandoned_switch() -> None:
    async with site() as env:
        configure_two_sites(env)
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await order_and_fence(env)
            await protecting.wait_for_output("waiting: a switch is under way")
            async with env.parts() as parts:
                await journal_of(parts, by="a test").abandon(1, "a false alarm")
            await _says_times(protecting, '"streaming"', 2)
            await clients.progress(30)
            clients.pause()
            await env.same_as_primary()
        leader = await env.leader()
        assert leader is not None
        assert (leader.site, leader.switch, leader.epoch) == ("office", 0, 3)

"""[failover] without_quorum = "spool": without two stores, commits continue, and the risk of loss is reported."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from tests.support.postgres.cluster import small_disk
from tests.support.sites.protect_process import Site, commit_clients, site, until
from tests.support.sites.remedies import follow, remedy_of
from tests.support.waiting import HANG_S, Polls, delay
from threefold.storage.quorum import degraded
from threefold.storage.stores.store import Page

pytestmark = pytest.mark.slow


def _enable_spool(env: Site) -> None:
    env.configure(more='\n[failover]\nwithout_quorum = "spool"\nspool_dir = "spool"\n')


async def _degraded_markers(env: Site, name: str) -> list[str]:
    async with env.parts() as parts:
        page = await parts.stores[name].list(degraded.DEGRADED)
        assert isinstance(page, Page), page
        return [each.key for each in page.objects]


async def _is_spooling(env: Site) -> bool:
    leader = await env.leader()
    return leader is not None and leader.state == "spooling" and leader.spool_bytes > 0


async def _stop_two_stores(env: Site) -> None:
    for name in ("S2", "S3"):
        env.stores[name].kill()


async def _restart_two_stores(env: Site) -> None:
    for name in ("S2", "S3"):
        env.stores[name].start()
    for name in ("S2", "S3"):
        await env.stores[name].ready()


async def test_commits_continue_and_the_spool_is_declared_and_drained() -> None:
    async with site() as env:
        _enable_spool(env)
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await env.done("snapshot")
            await _stop_two_stores(env)
            await protecting.wait_for_output("saves are kept on this disk alone")
            await clients.progress(100)
            await until(lambda: _is_spooling(env), "a beacon with the state spooling")
            (declared,) = await _degraded_markers(env, "S1")
            listed = env.run("recover", "--from", "S1", "--into", env.home / "one", "--json")
            assert await listed.ended() == 0
            assert "may be missing" in listed.output
            await _restart_two_stores(env)
            await protecting.wait_for_output("the spool is drained")
            await clients.progress(50)
            clients.pause()
            await env.same_as_primary()
            assert await _degraded_markers(env, "S1") == [declared, declared + degraded.DRAINED]
            assert not list((env.home / "spool").iterdir())
            assert "may be missing" not in await _listed(env)
            leader = await env.leader()
            assert leader is not None
            assert leader.epoch == 1
            env.destroy_primary()
            protecting.kill()
            await env.recover()
            await clients.check_commits()


async def test_spool_exceeds_memory_and_commits_wait_when_it_is_full() -> None:
    twenty_megabytes = "SELECT n, (SELECT string_agg(md5((n * k)::text), '') FROM generate_series(1, 32) k) AS filler"
    twenty_megabytes += " FROM generate_series(1, 20000) n"
    async with site() as env:
        env.configure(more='\n[failover]\nwithout_quorum = "spool"\nspool_dir = "spool"\nspool_max_mib = 36\n')
        protecting = await env.protect()
        await _stop_two_stores(env)
        first = asyncio.create_task(env.primary.sql(f"CREATE TABLE one AS {twenty_megabytes}"))
        await protecting.wait_for_output("saves are kept on this disk alone")
        await asyncio.wait_for(first, HANG_S)
        second = asyncio.create_task(env.primary.sql(f"CREATE TABLE other AS {twenty_megabytes}"))
        await protecting.wait_for_output("the spool takes no more: saves wait")
        assert not second.done()
        await _restart_two_stores(env)
        await asyncio.wait_for(second, 60)
        await protecting.wait_for_output("the spool is drained")
        await env.same_as_primary()


async def test_full_disk_makes_commits_wait_and_loses_nothing() -> None:
    with small_disk(8) as small:
        await _fill_disk(small)


async def _fill_disk(small: Path) -> None:
    async with site() as env:
        env.configure(more=f'\n[failover]\nwithout_quorum = "spool"\nspool_dir = "{small}"\n')
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(20)
            await env.done("snapshot")
            await _stop_two_stores(env)
            await protecting.wait_for_output("saves are kept on this disk alone")
            await clients.progress(20)
            filling = asyncio.create_task(
                env.primary.sql(
                    "CREATE TABLE much AS SELECT n, (SELECT string_agg(md5((n * k)::text), '')"
                    " FROM generate_series(1, 32) k) AS filler FROM generate_series(1, 20000) n"
                )
            )
            await protecting.wait_for_output("the spool takes no more: saves wait")
            assert not filling.done()
            assert protecting.code is None
            await _restart_two_stores(env)
            await asyncio.wait_for(filling, 60)
            await clients.progress(20)
            await protecting.wait_for_output("the spool is drained")
            clients.pause()
            await env.same_as_primary()
            env.destroy_primary()
            protecting.kill()
            await env.recover()
            await clients.check_commits()


async def test_spool_of_a_killed_server_is_drained_by_the_next() -> None:
    async with site(settings={"wal_keep_size": "0", "max_wal_size": "64MB"}, wal_segment_size=2**20) as env:
        _enable_spool(env)
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await env.done("snapshot")
            await _stop_two_stores(env)
            await protecting.wait_for_output("saves are kept on this disk alone")
            await clients.progress(50)
            for _ in range(5):  # the primary removes WAL that the spool confirmed
                await env.primary.sql("SELECT pg_switch_wal()")
                await clients.progress(20)
            await env.primary.sql("CHECKPOINT")
            protecting.kill()
            await delay(0.5)
            again = env.begin_protecting()
            await _restart_two_stores(env)
            await again.wait_for_output("draining the spool")
            await again.wait_for_output("the spool is drained")
            await clients.progress(50)
            clients.pause()
            assert not list((env.home / "spool").iterdir())
            env.destroy_primary()
            again.kill()
            await env.recover()
            await clients.check_commits()


async def test_spool_is_set_aside_after_a_recovery_without_it() -> None:
    async with site() as env:
        _enable_spool(env)
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await env.done("snapshot")
            await _stop_two_stores(env)
            await protecting.wait_for_output("saves are kept on this disk alone")
            await clients.progress(50)
            clients.pause()
            await clients.stop()
        env.destroy_primary()
        protecting.kill()
        await _restart_two_stores(env)
        result = env.run("recover", "--into", env.home / "back", "--json")
        assert await result.ended() == 0
        assert "may be missing" in result.output
        await env.recover()
        away = (env.home / "spool").rename(env.home / "away")
        other = await env.protect()  # as a DRaaS server on another machine
        await other.wait_for_output('"streaming"')
        other.signal(signal.SIGTERM)
        assert await other.ended() == 0
        away.rename(env.home / "spool")
        again = follow(env, await remedy_of(env, "log-spool", "check"), "protect")
        await again.wait_for_output('"streaming"')
        await again.wait_for_output("set aside")
        (kept_file,) = (env.home / "spool").iterdir()
        assert kept_file.name.endswith(".aside")
        assert "may be missing" in await _listed(env)
        again.signal(signal.SIGTERM)
        assert await again.ended() == 0


async def _listed(env: Site) -> str:
    process = env.run("list", "--json")
    assert await process.ended() == 0
    return process.output


async def test_commits_wait_without_a_quorum_by_default() -> None:
    async with site() as env:
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await _stop_two_stores(env)
            tried = set(clients.tried)
            await protecting.wait_for_output("saves wait: too few stores answer")
            beats = set()
            async for _ in Polls("three beacons of the waiting leader", every=0.5):  # a spool takes over within one
                if (leader := await env.leader()) and leader.state == "waiting-for-stores":
                    beats.add(leader.beat)
                if len(beats) == 3:
                    break
            assert clients.acked <= tried, "commits returned with one store"
            await _restart_two_stores(env)
            await clients.progress(30)
            assert not (env.home / "spool").exists()

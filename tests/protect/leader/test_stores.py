"""Stores that stop, hang, return or lose their disk, and a restarted primary: commits wait only without a quorum."""

from __future__ import annotations

import psycopg
import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.sites.protect_process import NAMES, Site, commit_clients, site, until
from tests.support.waiting import Polls, outlast
from threefold.kernel.lsn import Lsn


async def _write_without_waiting(env: Site, megabytes: int) -> None:
    """Write this much WAL with commits that do not wait for the stores."""
    async with await psycopg.AsyncConnection.connect(env.primary.dsn(), autocommit=True) as connection:
        await connection.execute("SET synchronous_commit = local")
        for _ in range(megabytes // 10):  # random bytes, which cannot be compressed
            await connection.execute(
                "SELECT pg_logical_emit_message(false, 'load', string_agg(gen_random_uuid()::text, ''))"
                " FROM generate_series(1, 290000)"
            )
            await connection.execute("SELECT pg_switch_wal()")


@pytest.mark.slow
async def test_commits_wait_in_bounded_memory_without_two_stores_and_continue_when_one_returns() -> None:
    async with site(settings={"max_wal_size": "1GB"}) as env:
        protecting = await env.protect()
        at_start = protecting.rss()  # a forked process includes the modules of all tests
        async with commit_clients(env) as clients:
            await clients.progress(50)
            env.stores["S2"].stop()
            env.stores["S3"].stop()
            tried = set(clients.tried)  # requests in transit may still finish
            await _write_without_waiting(env, 150)
            await protecting.wait_for_output("saves wait: too few stores answer")
            assert clients.acked <= tried
            async for _ in Polls("a beacon that says so"):
                if (leader := await env.leader()) and leader.state == "waiting-for-stores":
                    break
            assert "S2" in leader.reason
            assert "did not answer in time" in leader.reason
            assert ": " not in leader.reason  # no store is named twice
            assert {line.name: line.state for line in leader.stores} == {
                "S1": "voting",
                "S2": "silent",
                "S3": "silent",
            }
            assert leader.rpo_seconds > 1
            status = await env.done("status")  # the command does not wait for stores that hang
            assert status["leader"]["state"] == "waiting-for-stores"
            assert "S2" in status["leader"]["reason"]
            assert "2 of 3 must" in status["trouble"]
            # The DRaaS server limits what it receives. The primary's slot keeps the rest.
            assert leader.received - leader.settled < 40 * 2**20
            ((restart, written),) = await env.primary.sql(
                "SELECT restart_lsn::text, pg_current_wal_lsn()::text FROM pg_replication_slots"
            )
            assert Lsn.parse(written) - Lsn.parse(restart) > 100 * 10**6
            assert protecting.rss() - at_start < 60 * 10**6
            env.stores["S3"].resume()
            await protecting.wait_for_output("two stores answer again: saves go on")
            await clients.progress(50)
            clients.pause()
            await env.same_as_primary()
            assert protecting.rss() - at_start < 140 * 10**6  # less than the WAL that it has caught up on
            assert protecting.code is None
            env.stores["S2"].resume()
            clients.resume()
            await env.whole()


async def _stores_are_identical(env: Site) -> None:
    """Wait until all stores list the same objects. Entries may be trimmed at different times."""
    listings: list[dict[str, int]] = []

    async def alike() -> bool:
        listings[:] = [await env.objects(name) for name in NAMES]
        return set(listings[0]) == set(listings[1]) == set(listings[2])

    def difference() -> str:
        everything = set().union(*listings)
        return str({name: sorted(everything - set(one))[:9] for name, one in zip(NAMES, listings, strict=True)})

    await until(alike, "three stores alike", 90, difference)


@pytest.mark.slow
async def test_stopped_store_does_not_slow_commits_and_is_filled_when_it_returns() -> None:
    async with site(settings={"max_wal_size": "1GB"}) as env:
        protecting = await env.protect()
        at_start = protecting.rss()
        async with commit_clients(env) as clients:
            await env.whole()
            await clients.progress(300)
            healthy = sorted(took for _, took in clients.times[-300:])[150]
            env.stores["S3"].stop()
            await _write_without_waiting(env, 70)  # more than the send queue of a store may hold
            await env.done("snapshot")
            before = len(clients.times)
            await clients.progress(300)
            stopped = sorted(took for _, took in clients.times[before:])[150]
            assert stopped < 5 * healthy + 0.2  # commits do not wait for the timeouts of the stopped store
            leader = await env.leader()
            assert leader is not None
            assert (leader.state, leader.epoch) == ("streaming", 1)
            assert next(line for line in leader.stores if line.name == "S3").state == "silent"
            assert protecting.rss() - at_start < 110 * 10**6
            env.stores["S3"].resume()
            await env.whole(90)
            clients.pause()
        await _stores_are_identical(env)
        found = await env.objects("S3")
        for prefix in ("wal/", "packs/", "snapshots/", "log/"):
            assert any(key.startswith(prefix) for key in found), prefix
        leader = await env.leader()
        assert leader is not None
        assert leader.epoch == 1


@pytest.mark.slow
async def test_store_that_lost_its_disk_is_filled_and_votes_in_the_next_epoch() -> None:
    async with site() as env:
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(50)
            waiting = env.begin_protecting()
            await waiting.wait_for_output("a leader may be alive")
            store = env.stores["S2"]
            store.kill()
            store.wipe()
            store.start()
            await store.ready()
            await protecting.wait_for_output("it was emptied")
            await protecting.wait_for_output("store votes again")
            leader = await env.whole()
            assert leader.epoch == 2
            assert leader.pid == protecting.pid  # the waiting server did not take over at the epoch change
            await clients.progress(50)
            clients.pause()
            # The refilled store and one other form a quorum.
            env.stores["S3"].kill()
            await env.same_as_primary()
            assert waiting.code is None


@pytest.mark.slow
async def test_restart_of_the_primary_keeps_the_epoch() -> None:
    async with site() as env:
        protecting = await env.protect()
        server = env.primary.server
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await server.stop("fast")
            await protecting.wait_for_output("the primary was shut down")
            await server.start()
            await clients.progress(30)
            for _ in range(3):
                server.kill()
                await server.start()
                await clients.progress(30)
            clients.pause()
            await env.same_as_primary()
            await clients.check_commits()
        leader = await env.leader()
        assert leader is not None
        assert (leader.epoch, leader.pid) == (1, protecting.pid)


async def _until_sender(env: Site, condition: str) -> None:
    await until(lambda: env.primary.sql(f"SELECT FROM pg_stat_replication WHERE {condition}"), condition)


@pytest.mark.slow
@pytest.mark.parametrize("max_lag", ["3s", "1h"])
async def test_async_commits_wait_only_when_the_stores_exceed_max_lag(max_lag: str) -> None:
    async with site(settings={"synchronous_commit": "remote_write"}) as env:
        proxies = {name: FaultProxy(env.stores[name].port) for name in NAMES}
        for name, proxy in proxies.items():
            proxy.__enter__()
            env.ports[name] = proxy.port
        try:
            env.configure(system=f'durability = "async"\nmax_lag = "{max_lag}"')
            await env.protect()
            async with commit_clients(env, level="remote_write") as clients:
                await clients.progress(50)
                if max_lag == "3s":
                    for proxy in proxies.values():
                        proxy.do(Fault.DELAY, seconds=1.0)
                    await outlast(4.5)  # the lag is that of each change, not the time since the stores fell behind
                    await _until_sender(env, "write_lsn > flush_lsn")
                for proxy in proxies.values():
                    proxy.do(Fault.BLACK_HOLE)
                if max_lag == "3s":
                    await outlast(4.5)
                    await _until_sender(env, "write_lsn = flush_lsn AND flush_lsn < sent_lsn")
                    acked = len(clients.acked)
                    for _ in range(2):  # only a status message can release a commit
                        ((replied,),) = await env.primary.sql("SELECT max(reply_time) FROM pg_stat_replication")
                        await _until_sender(env, f"reply_time > '{replied}'")
                    assert len(clients.acked) <= acked + 4  # each connection may have one more commit
                else:
                    await clients.progress(50)  # a commit that waited for a store would never return
                for proxy in proxies.values():
                    proxy.heal()
                    proxy.do(Fault.CUT)
                    proxy.heal()
                await clients.progress(50)
                await clients.quiet()
                await env.caught_up()
                await env.same_as_primary()
        finally:
            for proxy in proxies.values():
                proxy.__exit__(None, None, None)

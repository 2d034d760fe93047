"""With real servers: WAL that no commit waits for shares entries, and a store that charges gets short bundles."""

from __future__ import annotations

import signal

import pytest

from tests.support.postgres.cluster import cluster
from tests.support.sites.protect_process import Site, commit_clients, site, until
from tests.support.waiting import outlast
from threefold.storage.quorum.object_keys import BUNDLES, bundled_slot_keys
from threefold.storage.stores.store import list_keys

pytestmark = pytest.mark.slow

COMMIT = "SELECT pg_logical_emit_message(true, 'test', 'saved')"
WAITING_COMMIT = f"SET synchronous_commit = on; {COMMIT}"
EARLY_COMMIT = f"SET synchronous_commit = remote_write; {COMMIT}"
NO_COMMIT = "SELECT pg_logical_emit_message(false, 'test', repeat('x', 3000), flush => true)"


def let_s1_charge(env: Site) -> None:
    path = env.configure()
    path.write_text(
        path.read_text().replace('"own-S1"', '"aws-s3"').replace("provider =", "at_site = false\nprovider =")
    )


async def entries_for(env: Site, statement: str, times: int) -> int:
    await env.whole()
    before = await env.objects("S2")
    for _ in range(times):
        await env.primary.sql(statement)
        await outlast(0.05)
    await env.caught_up()
    return len((await env.objects("S2")).keys() - before.keys())


async def test_under_sync_only_a_commit_ends_the_gathering() -> None:
    async with site() as env:
        let_s1_charge(env)
        await env.protect()
        await entries_for(env, NO_COMMIT, 10)
        await env.primary.sql(WAITING_COMMIT)  # if it were held back, the leader would see it wait, and stop gathering
        assert await entries_for(env, NO_COMMIT, 50) < 15
        await env.same_as_primary()


async def test_under_async_a_commit_that_waits_for_the_stores_ends_the_gathering() -> None:
    async with site(settings={"synchronous_commit": "remote_write"}) as env:
        env.configure(system='durability = "async"\nmax_lag = "20s"')
        protecting = await env.protect()
        assert await entries_for(env, EARLY_COMMIT, 50) < 15
        assert "saves wait: " not in protecting.output
        await env.primary.sql(WAITING_COMMIT)
        assert await entries_for(env, EARLY_COMMIT, 30) > 15
        await env.same_as_primary()


async def test_under_async_a_subscription_that_waits_for_the_stores_ends_the_gathering() -> None:
    async with (
        site(settings={"synchronous_commit": "remote_write"}) as env,
        cluster(18, settings={"wal_level": "logical"}, all_databases=True) as source,
    ):
        env.configure(system='durability = "async"\nmax_lag = "20s"')
        await env.protect()
        await source.sql("CREATE TABLE copied (n int); CREATE PUBLICATION everything FOR ALL TABLES")
        await env.primary.sql("CREATE TABLE copied (n int)")
        await env.primary.sql(
            f"CREATE SUBSCRIPTION waits CONNECTION $${source.dsn()}$$ PUBLICATION everything"
            " WITH (synchronous_commit = on, copy_data = false)"
        )
        for number in range(3):
            await source.sql("INSERT INTO copied VALUES (%s)", (number,))
        await until(lambda: env.primary.sql("SELECT FROM copied WHERE n = 2"), "the last row")
        assert await entries_for(env, EARLY_COMMIT, 30) > 15


async def test_a_recovery_from_the_spared_store_alone_has_all_that_was_bundled() -> None:
    async with site() as env, env.parts() as parts:
        let_s1_charge(env)
        protecting = await env.protect()
        await env.done("snapshot")

        async def bundled() -> set[str]:
            return bundled_slot_keys(await list_keys(parts.stores["S1"], BUNDLES))

        async with commit_clients(env) as clients:
            await until(bundled, "a short bundle")
            await clients.progress(50)
            await clients.quiet()
        await env.primary.sql("CREATE TABLE last_one AS SELECT 7")
        protecting.signal(signal.SIGTERM)
        await protecting.ended()
        assert await bundled() - (await env.objects("S1")).keys()
        env.destroy_primary()
        env.stores["S2"].kill()
        env.stores["S3"].kill()
        await env.recover("--from", "S1")
        assert await env.primary.sql("TABLE last_one") == [(7,)]

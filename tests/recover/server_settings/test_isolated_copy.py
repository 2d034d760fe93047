"""A recovery next to a running server creates an isolated copy. After a disaster it replaces the server."""

from __future__ import annotations

import psycopg
import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, folder
from tests.support.sites.protect_process import site
from tests.support.sites.recovery import new_tablespace
from threefold.postgres.binaries import find_binaries
from threefold.postgres.server.process import Server

ENABLED = "SELECT subenabled FROM pg_subscription"


@pytest.mark.slow
async def test_subscriptions_are_disabled_in_a_drill_and_enabled_after_a_disaster() -> None:
    async with site(settings={"wal_level": "logical"}) as env:
        await env.protect()
        publisher = "CONNECTION 'host=/nowhere' PUBLICATION p WITH (connect = false, slot_name = 'production')"
        await env.primary.sql(f"CREATE SUBSCRIPTION orders {publisher}")
        await env.primary.sql("ALTER SUBSCRIPTION orders ENABLE")
        await env.done("snapshot")
        await new_tablespace(env.primary, "newer")
        for isolated in (True, False):
            if not isolated:
                for process in env.processes:
                    process.kill()
                env.destroy_primary()
            home, port = folder("tf-drill-"), free_port()
            server = Server(find_binaries(18), home / "data", port)
            env.servers.append(server)
            done = await env.done("recover", "--into", home / "data", "--start", "--port", str(port))
            assert done["isolated"] is isolated, done
            assert [each["name"] for each in done["disabled"]] == (["orders"] if isolated else [])
            address = {"host": "127.0.0.1", "port": port, "user": SUPERUSER, "password": PASSWORD, "dbname": "postgres"}
            async with await psycopg.AsyncConnection.connect(**address) as connection:
                assert await (await connection.execute(ENABLED)).fetchall() == [(not isolated,)]
                workers = await (await connection.execute("SHOW max_logical_replication_workers")).fetchone()
                assert workers == ("4",)  # as on the old server: the subscription can be enabled without a restart
            # A tablespace that is newer than the snapshot gets its own folder, not that of the old server.
            ((rows, file),) = await Cluster(server, home).sql(
                "SELECT count(*), pg_relation_filepath('in_newer') FROM in_newer"
            )
            assert (rows, (home / "data" / file).resolve().is_relative_to(home)) == (100, True)

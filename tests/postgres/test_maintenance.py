"""Threefold's sessions leave a database to its owner, who is no superuser."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, closing, suppress

import psycopg
import pytest

from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster
from tests.support.waiting import Polls, until
from threefold.features.failover.detection.postgres_monitor import PostgresMonitor
from threefold.health.requirements.queries import query_primary
from threefold.health.requirements.rules import session_findings
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.hosts import HostWatch
from threefold.postgres.sql import read_only_session
from threefold.protect.files.rows.row_queries import on_primary
from threefold.protect.guard.guard_session import GuardSession
from threefold.protect.leader.primary_watch import PrimaryLink
from threefold.protect.primary.active_site import GUARD_SESSION, PrimaryAddress
from threefold.protect.production.primary_judgement import read_postmaster
from threefold.protect.snapshot.server_configuration import record_server
from threefold.storage.vault.server_record import grant_rules

_CLOCK = SystemClock()


@asynccontextmanager
async def _shop(closed: str = "") -> AsyncIterator[tuple[Cluster, str]]:
    """Yields a server with the database shop, and our dsn for it. ``closed`` names the databases that refuse us."""
    async with cluster(18, all_databases=True) as server:
        await server.sql(f"CREATE ROLE threefold LOGIN REPLICATION PASSWORD '{PASSWORD}' IN ROLE pg_monitor")
        await server.sql(f"CREATE ROLE shop LOGIN CREATEDB PASSWORD '{PASSWORD}'")
        await server.sql("CREATE DATABASE shop OWNER shop")
        if closed:
            await server.sql(f"REVOKE CONNECT ON DATABASE {closed} FROM PUBLIC")
            await server.sql("GRANT CONNECT ON DATABASE postgres TO shop")
        yield server, server.dsn(user="threefold", dbname="shop")


async def _as_owner(server: Cluster, statement: str) -> None:
    done = await asyncio.to_thread(server.run, "psql", "-Xc", statement, server.dsn(user="shop"), check=False)
    assert done.returncode == 0, done.stderr


async def _findings(dsn: str) -> list[str]:
    return [each.id for each in session_findings(await query_primary(dsn, "slot"))]


def _leader_link(dsn: str) -> closing[PrimaryLink]:
    return closing(PrimaryLink(PrimaryAddress(dsn, "slot"), _CLOCK, "threefold watch"))


@pytest.mark.parametrize("closed", ["", "postgres", "postgres, template1"])
async def test_the_owner_copies_renames_and_drops_between_two_polls(closed: str) -> None:
    async with _shop(closed) as (server, dsn), aclosing(await GuardSession.open(dsn, "slot", "new")) as guard:
        assert await _findings(dsn) == (["maintenance-database"] if "template1" in closed else [])
        with _leader_link(dsn) as leader:
            for statements in (
                ["CREATE DATABASE copy TEMPLATE shop"],
                ["ALTER DATABASE shop RENAME TO old", "CREATE DATABASE shop"],
                ["DROP DATABASE shop"],
            ):
                await guard.read()
                await guard.rename(GUARD_SESSION)
                answer = await leader.ask(60)
                assert (answer.state.guard, answer.state.senders, answer.asked) == (GUARD_SESSION, (), False)
                for statement in statements:
                    await _as_owner(server, statement)
            if "template1" not in closed:
                assert (await guard.read()).wal_end
                assert (await record_server(dsn)).role == "threefold"


async def test_lasting_sessions_leave_postgres_when_it_is_dropped() -> None:
    async def poll() -> None:
        async for _ in Polls("end of the test"):
            await guard.read()
            await leader.ask(60)

    async with (
        _shop() as (server, dsn),
        aclosing(await GuardSession.open(dsn, "slot", "guard")) as guard,
        HostWatch(dsn),
    ):
        monitor = PostgresMonitor(dsn, _CLOCK, _CLOCK.monotonic, may_write=lambda _: True)
        with _leader_link(dsn) as leader:
            tasks = [asyncio.create_task(poll()), asyncio.create_task(monitor.run())]
            try:
                all_five = "SELECT FROM pg_stat_activity WHERE usename = 'threefold' AND datname = 'postgres' OFFSET 4"
                await until(lambda: server.sql(all_five), "sessions")
                await server.sql("DROP DATABASE postgres", dbname="shop")
                answers = monitor.seen().answers
                await until(lambda: monitor.seen().answers > answers, "answer from another database")
                assert not any(task.done() for task in tasks)
            finally:
                await cancel_and_wait(*tasks)


async def test_the_guard_sees_a_waiting_commit_that_has_locked_its_database() -> None:
    async with _shop("postgres") as (server, dsn), aclosing(await GuardSession.open(dsn, "slot", "guard")) as guard:
        await guard.read()
        await _as_owner(server, "ALTER DATABASE shop RENAME TO renamed")
        await guard.read()
        await server.set(synchronous_standby_names="threefold")
        creation = await server.begin_unconfirmed("CREATE DATABASE new")
        assert len((await guard.read()).waiting) == 1
        await server.set(synchronous_standby_names="")
        await creation


@pytest.mark.slow
@pytest.mark.parametrize("statement", ["REINDEX TABLE pg_class", "VACUUM FULL pg_rewrite"])
async def test_a_waiting_commit_that_has_locked_a_catalog_keeps_nobody_from_confirming_it(statement: str) -> None:
    async with _shop() as (server, dsn), asyncio.TaskGroup() as tasks:
        await server.set(synchronous_standby_names="threefold")
        work = tasks.create_task(server.sql(statement))
        waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        await until(lambda: server.sql(waiting, dbname="shop"), "waiting commit")
        async with aclosing(await GuardSession.open(dsn, "slot", "guard")) as guard:
            assert len((await guard.read()).waiting) == 1
            assert await read_postmaster(dsn)
            stand_in = await guard.stand_in("threefold")
            await until(lambda: stand_in.confirm() or work.done(), "end of the statement")
            await stand_in.close()


@pytest.mark.slow
@pytest.mark.parametrize(("catalog", "lock_timeout"), [("pg_class", "0"), ("pg_proc", "0"), ("pg_proc", "200ms")])
async def test_a_session_passes_two_databases_with_locked_catalogs(catalog: str, lock_timeout: str) -> None:
    async with _shop() as (server, dsn):
        await server.sql(f"ALTER ROLE threefold SET lock_timeout = '{lock_timeout}'")
        with psycopg.connect(server.dsn()) as first, psycopg.connect(server.dsn(dbname="template1")) as second:
            for each in (first, second):
                each.execute(f"REINDEX TABLE {catalog}")
            async with read_only_session(dsn, timeout_s=60) as session:
                assert await session.rows("SELECT current_database() AS name") == [{"name": "shop"}]


async def test_logins_do_not_pile_up_while_the_only_database_is_copied() -> None:
    async with _shop("postgres, template1") as (server, dsn):
        await server.set(synchronous_standby_names="threefold")
        copy = await server.begin_unconfirmed("CREATE DATABASE copy TEMPLATE shop")
        attempts = 0
        async for _ in Polls("logins behind one that waits"):
            with suppress(Unavailable):
                async with read_only_session(dsn, timeout_s=0.5):
                    pytest.fail("the database is not locked")
            waiting = await server.sql("SELECT pid FROM pg_locks WHERE NOT granted")
            attempts += bool(waiting)
            if attempts == 3:
                break
        assert len(waiting) == 1
        await server.set(synchronous_standby_names="")
        await copy
        await _as_owner(server, "DROP DATABASE shop")


async def test_a_long_lookup_ends_for_a_copy() -> None:
    async with _shop() as (server, dsn):
        lookup = asyncio.create_task(on_primary(dsn, "shop", _CLOCK, lambda _: asyncio.Event().wait()))
        await until(lambda: server.sql("SELECT FROM pg_stat_activity WHERE datname = 'shop' OFFSET 1"), "lookup")
        await _as_owner(server, "CREATE DATABASE copy TEMPLATE shop")
        with pytest.raises(Unavailable, match="another session needed"):
            await lookup


async def test_the_grant_of_an_earlier_build_is_used_and_then_moved_out_of_the_dumps() -> None:
    def restore() -> str:
        owner = server.dsn(user="shop", dbname="renamed")
        return server.run("psql", "-X", owner, stdin=server.run("pg_dump", owner).stdout).stderr

    async with _shop() as (server, dsn):
        await server.sql(grant_rules("threefold"), dbname="shop")
        await _as_owner(server, "ALTER DATABASE shop RENAME TO renamed")
        primary = ExistingPrimary(dsn)
        assert (await record_server(dsn)).hba
        assert "permission denied" in restore()
        assert await _findings(dsn) == ["grant-in-dumps"]
        assert not (await primary.access()).complete

        administrator = Administrator(SUPERUSER, _CLOCK, lambda _: None)
        administrator.password = PASSWORD
        await administrator.place_rule_grant(primary)
        assert restore() == ""
        assert await _findings(dsn) == []
        assert (await primary.access()).complete
        assert (await record_server(dsn)).hba

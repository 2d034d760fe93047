"""The copy survives faults of the source and its own absence while the application writes."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

import psutil
import psycopg
import pytest

from tests.support.postgres.managed import APP_PASSWORD, TIMEOUT_S, ManagedSite, as_application, managed_site
from tests.support.waiting import delay, next_poll, until
from threefold.features.managed_database.copy_facts import _COMPLETE_AT

pytestmark = pytest.mark.slow
_AWAY_S = float(os.environ.get("SOURCE_AWAY_S", "0"))  # 3600 for a real hour
_SLOTS = "SELECT slot_name FROM pg_replication_slots WHERE NOT temporary"


async def _until_rows(managed: ManagedSite, query: str, *, present: bool = True) -> None:
    async def reached() -> bool:
        return bool(await managed.source.sql(query)) == present

    await until(reached, query, TIMEOUT_S)


async def test_a_migration_during_the_first_copy_does_not_wait_for_it() -> None:
    async with managed_site() as managed:
        # The check makes the loading of this table take longer than the migration waits.
        slow = f"inet_server_port() = {managed.source.server.port} OR VALUE IS NULL OR pg_sleep(0.01) IS NOT NULL"
        await managed.migrate(
            f"CREATE DOMAIN slow AS text CHECK ({slow}); CREATE TABLE archive (id int PRIMARY KEY, body slow); "
            "INSERT INTO archive SELECT n, repeat('x', 50000) FROM generate_series(1, 3000) n"
        )
        async with managed.application():
            init = managed.run("source", "init")
            await _until_rows(managed, "SELECT 1 FROM pg_stat_activity WHERE query ~ '^COPY .*archive'")
            await managed.fault("a new copy is being made")
            await managed.migrate(
                "SET lock_timeout = '10s'; ALTER TABLE archive DROP body, ADD size int DEFAULT 7; "
                "ALTER TABLE archive RENAME TO papers; ALTER TABLE orders ALTER amount TYPE bigint USING amount + 1; "
                "CREATE TABLE late AS SELECT 1 AS id"
            )
            assert await init.ended(TIMEOUT_S) == 0, init.output
            assert "savepoint" not in init.output
            managed.start()
        await managed.check_equal()


async def test_a_restart_and_a_crash_of_the_source() -> None:
    async with managed_site() as managed:
        await managed.follow()
        async with managed.application() as application:
            for mode in ("fast", "immediate"):
                await application.more()
                await managed.source.server.stop(mode)
                assert (await managed.fault("cannot connect to the source")).rpo_s is None
                await managed.source.server.start()
                await managed.following()
        await managed.check_equal()
        assert "table loaded" not in managed.follower.output


async def test_a_dropped_slot_leaves_the_old_copy_until_the_new_one_is_complete() -> None:
    async with managed_site() as managed, managed.application() as application:
        await managed.follow()
        managed.follower.kill()
        ((slot,),) = await managed.source.sql(_SLOTS)
        await managed.source.sql("SELECT pg_terminate_backend(active_pid, 30000) FROM pg_replication_slots")
        await managed.source.sql("SELECT pg_drop_replication_slot(%s)", [slot])
        await managed.fault("has lost the copy's replication slot")
        await application.more()
        before = await managed.on_copy("TABLE orders")

        async with await psycopg.AsyncConnection.connect(application.dsn) as long_transaction:
            await long_transaction.execute("INSERT INTO orders (item) VALUES ('delays the new slot')")
            managed.start()
            await managed.fault("the previous one is kept")
            assert await managed.on_copy("TABLE orders") == before != []
            managed.follower.kill()
        await managed.start().wait_for_output("table loaded", TIMEOUT_S)
        managed.follower.kill()
        assert set(before) <= set(await managed.on_copy("TABLE orders"))
        await managed.start().wait_for_output("subscription started", TIMEOUT_S)
        application.stopping = True
        await managed.check_equal()
        assert len(await managed.source.sql(_SLOTS)) == 1
        assert await managed.site.primary.sql("SELECT datname FROM pg_database WHERE datname ~ 'shop'") == [("shop",)]


async def test_a_slot_that_exceeds_its_limit_is_replaced() -> None:
    async with managed_site() as managed:
        await managed.follow()
        await managed.site.primary.server.stop()
        await managed.source.set(max_slot_wal_keep_size="1MB")
        for _ in range(3):
            await managed.migrate("INSERT INTO orders (item) VALUES ('unsent')")
            await managed.source.sql("SELECT pg_switch_wal(); CHECKPOINT")
        await managed.source.set(max_slot_wal_keep_size="-1")
        await managed.site.primary.server.start()
        await managed.follower.wait_for_output("the replication slot is lost", TIMEOUT_S)
        await managed.check_equal()
        assert len(await managed.source.sql(_SLOTS)) == 1


async def test_the_password_is_in_no_command_line_and_no_error() -> None:
    """`managed_site` checks the output of all processes."""
    async with managed_site() as managed:
        async with await psycopg.AsyncConnection.connect(managed.source.dsn(dbname="shop")) as migration:
            await migration.execute("LOCK orders")  # pg_dump waits, and fails
            check, seen = managed.run("source", "check"), ""
            while check.code is None:
                with suppress(psutil.Error):
                    seen += str([each.cmdline() for each in psutil.Process(check.pid).children()])
                await next_poll(0.02)
        assert "--schema-only" in seen
        assert "hidden" not in seen
        await managed.source.sql("ALTER ROLE copier PASSWORD 'another'")
        assert "password authentication failed" in (await managed.result("source", "init", code=1))["error"]


async def test_a_subscriber_that_was_away_for_an_hour() -> None:
    """The backlog is that of an hour at five transactions a second, with a migration in the middle."""
    half_hour = "DO $$BEGIN FOR n IN 1..9000 LOOP INSERT INTO orders (item) VALUES (n); COMMIT; END LOOP; END$$"
    async with managed_site() as managed:
        managed.configure('max_lag = "3s"')
        await managed.follow()
        slots = await managed.source.sql(_SLOTS)
        measured = f"SELECT 1 FROM pg_stat_activity WHERE application_name LIKE '%{_COMPLETE_AT}%'"
        await until(lambda: managed.on_copy(measured), "first measurement")  # without it, the lag stays unknown
        async with managed.application(pause_s=0.5):
            ((worker,),) = await managed.on_copy("SELECT pid FROM pg_stat_subscription")
            os.kill(worker, signal.SIGSTOP)
            await managed.fault("behind the source")
            await managed.source.set(wal_sender_timeout="1s")
            await _until_rows(managed, f"{_SLOTS} AND active", present=False)
            await managed.source.set(wal_sender_timeout="60s")
            managed.site.primary.server.kill()
            await managed.fault("cannot connect to the copy")
            for statement in (half_hour, "ALTER TABLE orders ADD paid bool DEFAULT false", half_hour):
                await managed.migrate(statement)
                await managed.source.sql("SELECT pg_switch_wal(); CHECKPOINT")
                await delay(_AWAY_S / 3)
            await managed.site.primary.server.start()
            await managed.following()
        await managed.check_equal()
        assert await managed.source.sql(_SLOTS) == slots
        assert "table loaded" not in managed.follower.output


async def test_comparisons_find_real_differences_only() -> None:
    async with managed_site() as managed:
        managed.configure('compare_every = "100ms"')
        await managed.follow()
        async with managed.application(pause_s=0.002):
            for _ in range(3):
                assert len((await managed.result("source", "compare"))["tables"]) == 3
            assert "differs" not in managed.follower.output

            # The application updates the row of `totals` during every comparison.
            await managed.change_copy("DELETE FROM totals")
            await managed.follower.wait_for_output("a table differs", TIMEOUT_S)
            await managed.following()
            await managed.stop()

            await managed.change_copy("UPDATE orders SET item = 'tee' WHERE id = 1")
            await managed.change_copy("INSERT INTO visits VALUES ('/extra', NULL)")
            tables = (await managed.result("source", "compare", code=1))["tables"]
            assert [(e["equal"], e["copy_rows"] - e["source_rows"]) for e in tables] == [
                (False, 0),
                (True, 0),
                (False, 1),
            ]
            await managed.fault("rows may differ from the source in public.orders, public.visits")
            managed.configure()
            managed.start()
            await managed.following()
        await managed.check_equal()


async def test_limits_are_named_and_the_application_keeps_working() -> None:
    async with managed_site() as managed:
        await managed.migrate(
            "CREATE UNLOGGED TABLE cache (id int); SELECT lo_create(0); CREATE ROLE analyst LOGIN; "
            "CREATE TABLE secret (id int PRIMARY KEY); INSERT INTO secret VALUES (1); "
            "ALTER TABLE secret ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; "
            "CREATE TABLE derived (a int, b int GENERATED ALWAYS AS (a) STORED); INSERT INTO derived VALUES (1)"
        )
        await managed.source.sql(
            "CREATE TABLE heartbeat (id serial PRIMARY KEY); CREATE EXTENSION tcn; "
            "UPDATE pg_extension SET extname = 'aws_s3' WHERE extname = 'tcn'",
            dbname="shop",
        )
        managed.configure('replica_identity = "keep"')
        findings = (await managed.result("source", "check", code=3))["findings"]
        problems, notes = (" ".join(e["text"] for e in findings if e["blocks"] == blocks) for blocks in (True, False))
        assert all(each in problems for each in ("secret", "derived", "heartbeat", "visits", "large objects")), problems
        assert all(each in notes for each in ("cache", "aws_s3", "rdsadmin", "analyst")), notes
        await managed.result("source", "init", code=3)
        assert await managed.migrate(f"SELECT pubname FROM pg_publication UNION {_SLOTS}") == []

        await managed.source.sql("ALTER ROLE copier BYPASSRLS")
        managed.configure('exclude_tables = ["*.derived", "public.heartbeat"]\nexclude_large_objects = true')
        await managed.follow()
        assert await managed.on_copy("TABLE secret") == [(1,)]
        assert await managed.on_copy("SELECT rolsuper OR rolcanlogin FROM pg_roles WHERE rolname ~ '^rds'") == [
            (False,)
        ]
        await managed.migrate("UPDATE derived SET a = 2; CREATE TABLE fresh AS SELECT 1 AS a; UPDATE fresh SET a = 2")
        await managed.migrate("ALTER TABLE totals DROP CONSTRAINT totals_pkey")
        await managed.following()
        await managed.migrate("UPDATE fresh SET a = 3; UPDATE totals SET orders = 4")
        await managed.following()
        assert await managed.on_copy("SELECT a, orders FROM fresh, totals") == [(3, 4)]

        await managed.migrate("ALTER TABLE fresh ADD b int GENERATED ALWAYS AS (a) STORED")
        await managed.fault("table public.fresh is not copied")
        await managed.follower.wait_for_output("DROP TABLE ONLY public.fresh", TIMEOUT_S)
        await managed.migrate("UPDATE fresh SET a = 4")


async def test_a_planned_move_to_the_copy() -> None:
    async with managed_site() as managed:
        assert "no copy yet" in (await managed.result("source", "status", code=1))["reasons"][0]["text"]
        managed.configure('replica_identity = "all"')
        await managed.migrate("CREATE SEQUENCE invoice; ALTER ROLE shop SET search_path = 'Other one', public")
        await managed.follow()
        await managed.migrate("ALTER TABLE totals DROP CONSTRAINT totals_pkey; UPDATE totals SET orders = 1")
        await managed.check_equal()
        assert "--planned" in (await managed.result("source", "promote", code=3))["hint"]

        await managed.migrate("SELECT setval('invoice', 70000); INSERT INTO orders (item) VALUES ('last')")
        assert "public.invoice" in (await managed.result("source", "promote", "--planned"))["warnings"][0]
        assert await managed.follower.ended() == 4
        query = "SELECT item, nextval('invoice'), current_setting('search_path') FROM orders"
        assert await as_application(managed.site.primary, query) == [("last", 71001, '"Other one", public')]
        assert await managed.on_copy("SELECT to_regnamespace('threefold_source')") == [(None,)]
        managed.site.primary.run("pg_dump", managed.site.primary.dsn(user="shop", password=APP_PASSWORD, dbname="shop"))
        assert (await managed.result("source", "promote"))["already"]
        assert (await managed.result("source", "status"))["state"] == "promoted"
        assert "was promoted" in (await managed.result("source", "init", "--again", code=3))["error"]

        await managed.result("source", "remove")
        assert await managed.migrate(f"SELECT pubname FROM pg_publication UNION {_SLOTS}") == []


async def test_a_placeholder_row_does_not_exhaust_its_sequence() -> None:
    async with managed_site() as managed:
        await managed.migrate(f"INSERT INTO orders VALUES ({2**63 - 1}, 'none'), (DEFAULT, 'tea')")
        await managed.result("source", "init")
        await managed.result("source", "promote", "--force")
        insert = "INSERT INTO orders (item) VALUES ('tea') RETURNING id"
        assert await as_application(managed.site.primary, insert) == [(1002,)]


async def test_the_slot_of_a_lost_copy_is_removed() -> None:
    async with managed_site() as managed:
        await managed.result("source", "init")
        await managed.site.primary.server.stop()
        await managed.result("source", "remove")
        assert await managed.source.sql(_SLOTS) == []

"""What cannot be copied correctly is refused, and the application keeps working."""

from __future__ import annotations

import psycopg
import pytest

from tests.support.postgres.cluster import cluster
from tests.support.postgres.managed import APP_PASSWORD, TIMEOUT_S, managed_site
from tests.support.postgres.releases import RELEASES
from threefold.features.managed_database.rows.pgoutput import RowChange, SentColumn, SentTable
from threefold.features.managed_database.rows.slot_changes import ChangeTarget

_GENERATED_KEY = """
CREATE TABLE people (
  team int, email text, login text GENERATED ALWAYS AS (lower(email)) STORED, PRIMARY KEY (team, login));
INSERT INTO people VALUES (1, 'Ada'), (1, 'Bob')"""


async def test_a_change_applies_only_to_the_row_that_its_key_identifies() -> None:
    def delete(key: dict[str, str | None], *, full: bool = False) -> str:
        table = SentTable(1, "public", "t", tuple(SentColumn(name in key, name, 0, -1) for name in "ab"), full)
        return ChangeTarget("t", {"a": "="}).statement(RowChange(table, "delete", key, {}))

    async with cluster(18) as server:
        await server.sql("CREATE TABLE t (a numeric, b json); INSERT INTO t VALUES (1.0), (1.00), (1.00), (2)")
        for partial in ({}, {"a": "1.0"}):
            with pytest.raises(psycopg.Error):
                await server.sql(delete(partial))
        await server.sql(delete({"a": "1.00", "b": None}, full=True))
        await server.sql(delete({"a": "2"}))
        assert await server.sql("SELECT a::text FROM t ORDER BY 1") == [("1.0",), ("1.00",)]


@pytest.mark.slow
@pytest.mark.parametrize("major", [18, 15, 17])
async def test_keys_with_generated_columns_and_other_publications(major: int) -> None:
    async with managed_site(major, major) as managed:
        managed.configure('replica_identity = "all"\nexclude_schemas = ["private"]')
        await managed.migrate(f"{_GENERATED_KEY}; CREATE PUBLICATION other FOR TABLE orders (id, item)")
        assert "its primary key has a generated column" in (await managed.result("source", "init", code=3))["error"]

        await managed.migrate(
            "CREATE UNIQUE INDEX emails ON people (email) INCLUDE (login); "
            "ALTER TABLE people ALTER email SET NOT NULL, REPLICA IDENTITY USING INDEX emails; "
            "CREATE TABLE moved (id int PRIMARY KEY)"
        )
        await managed.follow()
        await managed.migrate("UPDATE people SET team = 1; INSERT INTO orders (item) VALUES ('a'); DELETE FROM orders")
        await managed.source.sql("ALTER PUBLICATION threefold_crm SET (publish = 'insert')", dbname="shop")
        await managed.migrate("DELETE FROM people WHERE email = 'Bob'; INSERT INTO people VALUES (1, 'Cy')")
        await managed.fault("omits some of its changes")
        await managed.follower.wait_for_output("DROP TABLE ONLY public.people", TIMEOUT_S)
        actions = "insert, update, delete, truncate"
        await managed.source.sql(f"ALTER PUBLICATION threefold_crm SET (publish = '{actions}')", dbname="shop")
        await managed.check_equal()

        await managed.migrate("ALTER TABLE people REPLICA IDENTITY DEFAULT")
        await managed.migrate("CREATE SCHEMA private; ALTER TABLE moved SET SCHEMA private")
        await managed.fault("table public.people is not copied")
        await managed.follower.wait_for_output("DROP TABLE ONLY private.moved", TIMEOUT_S)
        await managed.migrate("DELETE FROM people WHERE email = 'Cy'")
        await managed.until_condition(lambda seen: len(seen.facts.tables) == 3, "copy without the two tables")

        await managed.change_copy("INSERT INTO threefold_source.unapplied VALUES (DEFAULT, 1, 'gone', '{}')")
        managed.follower.kill()
        warnings = (await managed.result("source", "promote", "--force"))["warnings"]
        assert "table public.people lacks changes: it could not be copied" in warnings
        copy = managed.site.primary
        assert "gone" in copy.run("pg_dump", copy.dsn(user="shop", password=APP_PASSWORD, dbname="shop")).stdout


@pytest.mark.slow
async def test_check_refuses_a_schema_that_init_cannot_create() -> None:
    async with managed_site() as managed:
        for release in RELEASES:
            for transaction in release.strip().split("\n\n"):
                await managed.migrate(transaction)
        await managed.migrate(
            "CREATE SCHEMA auth; CREATE TABLE auth.users (id int PRIMARY KEY); "
            "CREATE FUNCTION auth.uid() RETURNS int RETURN 1; "
            "CREATE TABLE profiles (id int PRIMARY KEY REFERENCES auth.users); CREATE VIEW me AS SELECT auth.uid()"
        )
        managed.configure('exclude_schemas = ["auth"]')
        problems = [each for each in (await managed.result("source", "check", code=3))["findings"] if each["blocks"]]
        assert all(name in str(problems) for name in ("profiles_id_fkey", "public.me")), problems

        managed.configure('exclude_tables = ["auth.*"]')
        notes = str(await managed.result("source", "check"))
        assert "foreign keys refer to tables that get no rows: profiles_id_fkey" in notes
        assert "not tried" not in notes
        left = (
            "SELECT rolname FROM pg_roles WHERE rolname = 'shop' UNION SELECT relname FROM pg_class WHERE oid > 16383"
        )
        assert await managed.site.primary.sql(left, dbname="template1") == []

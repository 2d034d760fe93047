"""The past copy restores only what a question needs, and never answers from a table that it has left out."""

from __future__ import annotations

from unittest.mock import AsyncMock, patch

import psycopg
import pytest
import pytest_asyncio

from tests.support.postgres.cluster import BOTH
from tests.support.undo.site import SILENT, records_site
from threefold.features.undo.catalog_reader import read_catalog
from threefold.features.undo.live_view import LiveView, read_login
from threefold.features.undo.past import past_copy as partial_copy
from threefold.features.undo.undo_session import LiveDatabase
from threefold.recover.snapshot import preparation

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]

PLAIN = ["small", "parent", "rewritten", "moved", "emptied", "dropped", "followed"]
LONG = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 300) n)"  # stored in TOAST
SCHEMA = """
    CREATE TABLE large WITH (fillfactor = 10, autovacuum_enabled = off) AS SELECT generate_series(1, 20000) id;
    CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent ON DELETE CASCADE);
    INSERT INTO child VALUES (7, 1);
    CREATE TABLE unindexed AS SELECT 'in unindexed'::varchar(20) AS v;
    CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY LIST (id);
    CREATE TABLE part_1 PARTITION OF parts FOR VALUES IN (1);
    CREATE TABLE part_2 PARTITION OF parts FOR VALUES IN (2);
    INSERT INTO parts VALUES (1), (2)"""


def table(name):
    return f"""CREATE TABLE {name} (id int PRIMARY KEY, v text, long text);
        INSERT INTO {name} VALUES (1, 'in {name}', {LONG})"""


async def prepare(site):
    """Rewritten catalogs. From PostgreSQL 17 on, the second snapshot has the tables' rows of pg_class in patches."""
    sql = site.primary.sql
    await sql("VACUUM FULL pg_class, pg_attribute, pg_index, pg_namespace, pg_constraint, pg_trigger")
    await site.done("snapshot")
    await sql(";".join([*map(table, PLAIN), SCHEMA]))
    with psycopg.connect(site.primary.dsn(dbname="template1")) as template:
        template.execute(table("inherited"))


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=BOTH)
async def running(request):
    settings = {"full_page_writes": "off", "allow_in_place_tablespaces": "on"}
    settings |= {"summarize_wal": "on"} if request.param >= 17 else {}
    async with records_site(request.param, prepare=prepare, wal_segment_size=2**20, settings=settings) as site:
        await site.sql("CREATE TABLESPACE space LOCATION ''")
        yield site


@pytest_asyncio.fixture(loop_scope="module")
async def here(running, monkeypatch):
    monkeypatch.setattr(partial_copy, "SPARE_BYTES", 0)
    await running.records.release()
    return running


@pytest.fixture
def restores():
    with patch.object(preparation, "restore", side_effect=preparation.restore) as calls:
        yield calls


async def is_restored(here, relation):
    ((path,),) = await here.sql("SELECT pg_relation_filepath(%s)", [relation])
    (folder,) = here.copies()
    found = (folder / "data" / path).stat()
    return found.st_blocks * 512 > found.st_size / 2


async def test_an_undo_restores_its_tables_once_and_the_kept_copy_grows(here, restores):
    rows = await here.sql("TABLE small")
    await here.sql("UPDATE large SET id = -id WHERE id > 19990")
    await here.sql("VACUUM large")
    await here.undo(await here.commit("DELETE FROM small; DELETE FROM parts WHERE id = 1"))
    assert (await here.sql("TABLE small"), await here.sql("TABLE parts ORDER BY 1")) == (rows, [(1,), (2,)])
    assert [await is_restored(here, each) for each in ("small", "large", "part_2")] == [True, False, False]
    assert restores.call_count == 1
    for name, text in [("large", "-19999"), ("small", "in small"), ("large", "12345")]:
        assert len((await here.records.find(SILENT, text, await here.now(), name)).rows) == 1
    assert restores.call_count == 2


@pytest.mark.parametrize(
    ("name", "wrong", "later"),
    [
        ("rewritten", "DELETE FROM rewritten", "VACUUM FULL rewritten, pg_class, pg_index"),
        ("emptied", "TRUNCATE emptied", "SELECT"),
        ("moved", "DELETE FROM moved", "ALTER TABLE moved SET TABLESPACE space"),
    ],
)
async def test_rows_return_from_files_that_the_live_table_has_replaced(here, name, wrong, later):
    rows = await here.sql(f"TABLE {name}")
    number = await here.commit(wrong)
    await here.sql(later)
    await here.undo(number)
    assert (await here.sql(f"TABLE {name}"), await is_restored(here, "large")) == (rows, False)


async def test_each_question_fetches_what_it_did_not_expect(here, monkeypatch):
    monkeypatch.setattr(LiveView, "files_of_tables", AsyncMock(return_value=frozenset()))
    moment = await here.now()
    await here.commit("DELETE FROM parent; DELETE FROM followed; DROP TABLE dropped")
    found = await here.records.find(SILENT, "in unindexed", moment, "unindexed")  # no index shows that it is missing
    assert found.rows, "the answer is from a table that was not fetched"
    assert (await here.records.find(SILENT, "in dropped", moment, "dropped")).rows
    assert (await here.restore("parent", 1, moment)).rows_written == 2
    versions = (await here.records.history(SILENT, "followed", "1", moment)).versions
    assert [each.action for each in versions] == ["existed", "deleted"]


async def test_a_question_that_keeps_missing_tables_gets_them_all(here, monkeypatch, restores):
    monkeypatch.setattr(LiveView, "files_of_tables", AsyncMock(return_value=frozenset()))
    assert (await here.records.find(SILENT, "in small", await here.now())).rows
    assert restores.call_count == 4


async def test_a_catalog_that_was_taken_for_a_table_is_fetched(here, monkeypatch):
    ((file,),) = await here.sql("SELECT pg_relation_filenode('pg_trigger')")
    monkeypatch.setattr(partial_copy, "_user_files", AsyncMock(return_value={file}))
    assert (await here.records.find(SILENT, "in small", await here.now(), "small")).rows
    assert await is_restored(here, "pg_trigger")


@pytest.mark.parametrize("strategy", ["file_copy", "wal_log"])
async def test_a_new_database_has_the_rows_of_its_template(here, strategy):
    await here.sql(f"CREATE DATABASE {strategy} STRATEGY {strategy}")
    await here.sql(f"ALTER DATABASE {strategy} SET TABLESPACE space")
    async with LiveDatabase(here.site.primary.dsn(dbname=strategy)).session() as live:
        login = await read_login(live)

    async def question(past_copy):
        async with past_copy.session(login) as session:
            return await session.column(f"SELECT v FROM {(await read_catalog(session)).named('inherited').sql}")

    past = here.records._past
    stored = await past.open(SILENT)
    position = await stored.position_at(await here.now())
    assert await past.answer(question, stored, position, login, frozenset(), SILENT) == ["in inherited"]

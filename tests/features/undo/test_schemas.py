"""Undo and restore on awkward schemas, against hand-written rows and counts (support/undo/cases)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import psycopg
import pytest
import pytest_asyncio

from tests.support.postgres.cluster import BOTH, NEWEST, cluster
from tests.support.processes import until
from tests.support.undo.counter_cases import counter_cases
from tests.support.undo.engine import SETTINGS, Choice, open_engine
from tests.support.undo.schema_cases import Case, all_rows, create_database, empty_database, play, read_cases
from tests.support.undo.type_samples import built_in_types

pytestmark = pytest.mark.asyncio(loop_scope="module")

WRITTEN = read_cases("rule", "constraints", "reused_keys", "triggers", "side_effects", "values")
CASES = [
    *(case for case in WRITTEN if case.min_major == 15),
    *counter_cases(quick=True),
    *(pytest.param(case, marks=pytest.mark.slow) for case in counter_cases(quick=False)),
]
EACH_KIND = {"t": "updated_back=1 inserted_back=1 removed=1"}
TWO_ROWS = "CREATE TABLE t (id int PRIMARY KEY, a text); INSERT INTO t VALUES (1, 'a'), (2, 'b')"
KEYS = pytest.mark.parametrize("key", ["PRIMARY KEY", ""], ids=["key", "keyless"])


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=BOTH)
async def engine(request):
    async with cluster(request.param, settings=SETTINGS, all_databases=True) as primary, open_engine(primary) as opened:
        yield opened


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
async def test_case(engine, case, request) -> None:
    if case.limit:
        request.applymarker(pytest.mark.xfail(reason=case.limit, raises=AssertionError, strict=True))
    if case.database or case.settings:
        create_database(engine.client, case)
        async with open_engine(engine.primary, case.name) as own:
            await play(own, case)
    else:
        await play(engine, case)


@pytest.mark.parametrize("engine", [18], indirect=True)
@pytest.mark.parametrize("case", [case for case in WRITTEN if case.min_major > 15], ids=lambda case: case.name)
async def test_case_of_a_later_version(engine, case) -> None:
    await play(engine, case)


def _case_with_columns(columns: list[tuple[str, str]], key: str, wrong_value: str = "NULL") -> Case:
    """Updates, deletes and creates one row. ``columns``: (type, an expression of its value)."""
    definitions = ", ".join(f"c{place} {kind} DEFAULT {value}" for place, (kind, value) in enumerate(columns))
    damage = ", ".join(f"c{place} = {wrong_value}" for place in range(len(columns)))
    return Case(
        "columns",
        f"CREATE TABLE t (id int {key}, {definitions}); INSERT INTO t VALUES (1), (2)",
        f"DELETE FROM t WHERE id = 1; UPDATE t SET {damage}; INSERT INTO t VALUES (3)",
        EACH_KIND,
        choice=Choice(remove_created=True),
    )


@KEYS
async def test_every_built_in_type_and_its_array(engine, key) -> None:
    await play(engine, _case_with_columns(built_in_types(engine.client), key))


@pytest.mark.parametrize("engine", [NEWEST], indirect=True)
async def test_the_built_in_types_of_the_newest_version(engine) -> None:
    await play(engine, _case_with_columns(built_in_types(engine.client), ""))


@pytest.mark.slow
@KEYS
@pytest.mark.parametrize("width", [250, 700])
async def test_wide_table(engine, key, width) -> None:
    await play(engine, _case_with_columns([("timestamptz", "'2020-01-01'")] * width, key, "'2021-01-01'"))


async def _record(engine, before: str, wrong: str) -> None:
    empty_database(engine.client)
    engine.client.execute(before)
    engine.schema_changed()
    async with engine.recording():
        engine.client.execute(wrong)


async def test_row_moves_to_another_partition_while_the_undo_waits(engine) -> None:
    before = """CREATE TABLE t (id int PRIMARY KEY, a text) PARTITION BY LIST (id);
        CREATE TABLE t1 PARTITION OF t FOR VALUES IN (1); CREATE TABLE t2 PARTITION OF t DEFAULT;
        INSERT INTO t VALUES (1, 'a'), (2, 'b')"""
    await _record(engine, before, "UPDATE t SET a = 'bad'")
    waiting = f"SELECT cardinality(pg_blocking_pids({engine.backend})) > 0"
    with engine.client.transaction():
        engine.client.execute("UPDATE t SET id = 3, a = 'new' WHERE id = 1")
        undo = asyncio.create_task(engine.write(Choice()))
        await until(lambda: undo.done() or engine.client.execute(waiting).fetchone()[0], "waiting undo")
    await undo
    assert all_rows(engine.client) == {"t": ["2,b", "3,new"]}


async def test_concurrent_write_is_not_taken_for_the_effect_of_a_trigger(engine) -> None:
    before = f"""{TWO_ROWS}; CREATE TABLE c (id int PRIMARY KEY, v int); INSERT INTO c VALUES (1, 1);
        CREATE TRIGGER z BEFORE UPDATE ON c FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()"""
    await _record(engine, before, "DELETE FROM t WHERE id = 1; UPDATE t SET a = 'bad'; UPDATE c SET v = 0")

    async def write_first(_, run):
        with suppress(psycopg.errors.LockNotAvailable):
            engine.client.execute(
                "SELECT FROM t WHERE id = 1 FOR UPDATE NOWAIT; UPDATE t SET a = a || '!' WHERE id = 1"
            )
        return await run()

    engine.client.execute("INSERT INTO t VALUES (1, 'new')")
    await engine.write(Choice(), interceptor=write_first)
    assert "2,b" in all_rows(engine.client)["t"]


async def test_a_key_that_is_taken_during_the_undo_gets_no_children(engine) -> None:
    before = f"{TWO_ROWS}; CREATE TABLE c (t int REFERENCES t ON DELETE CASCADE); INSERT INTO c VALUES (2)"
    await _record(engine, before, "DELETE FROM t WHERE id = 2")

    async def take_key(statement, run):
        if statement.startswith("SET CONSTRAINTS"):
            engine.client.execute("INSERT INTO t VALUES (2, 'new') ON CONFLICT DO NOTHING")
        return await run()

    await engine.write(Choice(), interceptor=take_key)
    assert all_rows(engine.client) == {"t": ["1,a", "2,new"], "c": []}


async def test_undo_can_be_undone(engine) -> None:
    client, choice = engine.client, Choice(remove_created=True)
    await _record(engine, TWO_ROWS, "DELETE FROM t WHERE id = 1; UPDATE t SET a = 'bad'; INSERT INTO t VALUES (3, 'c')")
    async with open_engine(engine.primary) as second:
        async with second.recording():
            await engine.write(choice)
        assert all_rows(client) == {"t": ["1,a", "2,b"]}
        await second.write(choice)
    assert all_rows(client) == {"t": ["2,bad", "3,c"]}

"""The data log contains every change, and verification detects every manipulation."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, Crm, crm, customer
from tests.support.postgres.cluster import BOTH
from threefold.kernel.errors import BadInput, Damaged, NotFound
from threefold_crm.datalog import changes_feed, hash_chains
from threefold_crm.datalog.hash_chains import DataLogReport
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.request_context import Connection

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=BOTH)
async def env(request: pytest.FixtureRequest) -> AsyncIterator[Crm]:
    async with crm(request.param, settings={"autovacuum": "off"}) as running:
        yield running


async def verify(env: Crm) -> DataLogReport:
    async with env.database.read() as connection:
        return await hash_chains.verify(connection)


@asynccontextmanager
async def manipulated(env: Crm, *statements: str) -> AsyncIterator[Connection]:
    """Run the statements without triggers, and roll them back at the end."""
    async with await psycopg.AsyncConnection.connect(env.pg.dsn(), row_factory=psycopg.rows.dict_row) as connection:
        await connection.execute("SET session_replication_role = replica")
        for statement in statements:
            assert (await connection.execute(statement.encode())).rowcount > 0, statement
        yield connection
        await connection.rollback()


async def create_records(env: Crm) -> None:
    if await env.pg.sql("SELECT 1 FROM crm.accounts WHERE name = 'Whole' LIMIT 1"):
        return
    account = await env.create("accounts", EMPLOYEE, name="Whole", city='"Żó\\łw" \u2028🐢')
    contact = await env.contact(account_id=account["id"], phone="1")
    contact = await env.update("contacts", contact, EMPLOYEE, phone="2", consent_mail=True)
    await env.update("contacts", contact, phone="3", account_id=None)
    case = await env.create("queries", contact_id=contact["id"], subject="Tab\tand", body='a\n"b"\t\\')
    await env.update("queries", case, status="open")
    deal = await env.create("deals", name="x", account_id=account["id"], value_cents=10**14, close_on="2026-02-03")
    await env.delete("deals", deal["id"])
    deleted_tag = await env.create("tags", name="gone")
    await env.pg.sql("DELETE FROM crm.tags WHERE id = %s", (deleted_tag["id"],))
    await env.pg.sql("INSERT INTO crm.tags (id, name, version) VALUES (%s, 'back', 3)", (deleted_tag["id"],))
    await env.pg.sql("UPDATE crm.accounts SET industry = 'by hand'")


async def test_changes_by_the_crm_and_by_sql_are_verified(env: Crm) -> None:
    await create_records(env)
    report = await verify(env)
    assert report.sound, report.broken
    assert (report.records, report.entries) == (7, 14)  # including the two settings records of the migrations
    rows = await env.pg.sql("SELECT version, updated_at > created_at FROM crm.accounts WHERE name = 'Whole'")
    assert rows == [(2, True)]  # the triggers set the version and the time


MANIPULATIONS = [
    "UPDATE crm.contacts SET phone = '4' WHERE phone = '3'",
    "UPDATE crm.contacts SET language = 'de'",  # no entry changes this field: only the first digest covers it
    "UPDATE crm.contacts SET version = version + 1",
    "UPDATE crm.contacts SET created_at = created_at - interval '1 day'",
    "DELETE FROM crm.contacts",
    "INSERT INTO crm.tags (id, name) VALUES (gen_random_uuid(), 'never logged')",
    "DELETE FROM crm.log WHERE version = 2 AND kind = 'contacts'",
    "DELETE FROM crm.log WHERE version = 1 AND kind = 'contacts'",
    "DELETE FROM crm.log WHERE version = 3 AND kind = 'contacts'",
    "UPDATE crm.log SET at = at - interval '1 hour' WHERE version = 2",
    "UPDATE crm.log SET actor = gen_random_uuid() WHERE version = 2",
    "UPDATE crm.log SET device = NULL WHERE version = 2",
    "UPDATE crm.log SET reason = 'a better one' WHERE version = 2",
    "UPDATE crm.log SET op = 'delete' WHERE version = 2",
    "UPDATE crm.log SET kind = 'accounts' WHERE kind = 'contacts'",
    "UPDATE crm.log SET changes = jsonb_set(changes, '{phone,1}', '\"9\"') WHERE changes ? 'phone'",
    "UPDATE crm.log SET changes = NULL WHERE version = 2",
    "UPDATE crm.log SET digest = sha256(digest) WHERE version = 2",
    "UPDATE crm.log SET salt = sha256(salt) WHERE version = 1",
    "UPDATE crm.log SET hash = sha256(hash) WHERE version = 1",
    "UPDATE crm.log SET version = 100 WHERE version = 2",
]


@pytest.mark.parametrize("statement", MANIPULATIONS)
async def test_manipulation_is_detected(env: Crm, statement: str) -> None:
    await create_records(env)
    async with manipulated(env, statement) as connection:
        await connection.execute("SET LOCAL timezone = 'UTC'")
        wrong = [
            (id_, problem)
            for kind in ("accounts", "contacts", "tags", "queries", "deals")
            for columns in [await hash_chains._columns(connection, kind)]
            async for id_, row, entries in hash_chains._records(connection, kind)
            if (problem := hash_chains.problem_of(id_, kind, columns, row, entries))
        ]
        assert wrong, statement
    assert (await verify(env)).sound


async def test_disabled_log_trigger_is_detected(env: Crm) -> None:
    await env.pg.sql("ALTER TABLE crm.deals DISABLE TRIGGER log_update")
    try:
        with pytest.raises(Damaged, match="deals"):
            await verify(env)
    finally:
        await env.pg.sql("ALTER TABLE crm.deals ENABLE TRIGGER log_update")


async def test_log_cannot_be_changed_with_sql(env: Crm) -> None:
    await create_records(env)
    for statement in (
        "DELETE FROM crm.log",
        "TRUNCATE crm.log",
        "TRUNCATE crm.contacts",
        "UPDATE crm.log SET reason = 'x'",
        "UPDATE crm.log SET changes = '{}' WHERE version = 2",
        "UPDATE crm.contacts SET id = gen_random_uuid()",
    ):
        with pytest.raises(psycopg.errors.RaiseException):
            await env.pg.sql(statement)


async def test_erased_entries_and_new_columns_keep_the_log_verifiable(env: Crm) -> None:
    contact = await env.contact(phone="1")
    contact = await env.update("contacts", contact, phone="2")
    await env.update("contacts", contact, phone="")
    await env.pg.sql("UPDATE crm.log SET changes = NULL, salt = NULL WHERE record_id = %s", (contact["id"],))
    later = await env.contact(phone="1")
    await env.pg.sql("ALTER TABLE crm.contacts ADD COLUMN nickname text")
    try:
        await env.update("contacts", later, phone="5")
        report = await verify(env)
        assert report.sound, report.broken
        assert report.erased == 3
        async with manipulated(env, f"UPDATE crm.contacts SET nickname = 'x' WHERE id = '{later['id']}'") as connection:
            await connection.execute("SET LOCAL timezone = 'UTC'")
            columns = await hash_chains._columns(connection, "contacts")
            wrong = [
                id_
                async for id_, row, entries in hash_chains._records(connection, "contacts")
                if hash_chains.problem_of(id_, "contacts", columns, row, entries)
            ]
            assert wrong == [later["id"]]
    finally:
        await env.pg.sql("ALTER TABLE crm.contacts DROP COLUMN nickname")


async def test_feed_returns_every_change_once_including_late_commits(env: Crm) -> None:
    async with env.database.read() as connection:
        start = await changes_feed.latest_cursor(connection)
    async with await psycopg.AsyncConnection.connect(env.pg.dsn()) as slow:
        await slow.execute(
            "INSERT INTO crm.tags (id, name) VALUES (gen_random_uuid(), 'late')"
        )  # the oldest transaction, still open
        made = [await env.create("tags", name=f"t{number}") for number in range(5)]
        async with env.database.read() as connection:
            rows, cursor = await changes_feed.changes(connection, SYSTEM, start, 100)
        assert rows == []  # the feed waits for older open transactions
        await slow.commit()
    seen = []
    async with env.database.read() as connection:
        while True:
            rows, following = await changes_feed.changes(connection, SYSTEM, cursor, 2)
            seen += rows
            if not rows:
                assert following == cursor
                break
            cursor = following
    assert len(seen) == 6
    assert [row["record_id"] for row in seen[1:]] == [tag["id"] for tag in made]
    async with env.database.read() as connection:
        with pytest.raises(NotFound):
            await changes_feed.changes(connection, customer(made[0]["id"]), None)
        for nonsense in ("", "x", "MS4y.", "LTEuMg", "💥"):
            with pytest.raises(BadInput):
                await changes_feed.changes(connection, SYSTEM, nonsense)


async def test_feed_is_complete_with_concurrent_writers(env: Crm) -> None:
    async with env.database.read() as connection:
        cursor = await changes_feed.latest_cursor(connection)
    made: set[str] = set()
    stop = asyncio.Event()

    async def write(writer: int) -> None:
        for number in range(15):
            made.add(str((await env.create("tags", name=f"w{writer}-{number}"))["id"]))

    async def read() -> list[str]:
        nonlocal cursor
        seen: list[str] = []
        while True:
            last = stop.is_set()
            async with env.database.read() as connection:
                rows, cursor = await changes_feed.changes(connection, SYSTEM, cursor, 7)
            seen += [str(row["record_id"]) for row in rows]
            if last and not rows:
                return seen

    reading = asyncio.create_task(read())
    await asyncio.gather(*(write(writer) for writer in range(8)))
    stop.set()
    seen = await reading
    assert len(seen) == len(set(seen)) == 120
    assert set(seen) == made


async def test_feed_is_in_numeric_order_of_transaction_ids() -> None:
    async with crm() as env:
        first = int((await env.pg.sql("SELECT pg_current_xact_id()::text"))[0][0])
        assert first < 1000
        async with await psycopg.AsyncConnection.connect(env.pg.dsn(), autocommit=True) as connection:
            for number in range(first, 1010):
                await connection.execute(
                    "INSERT INTO crm.tags (id, name) VALUES (gen_random_uuid(), %s)", (str(number),)
                )
            rows = await (await connection.execute("SELECT record_id FROM crm.log ORDER BY tx, position")).fetchall()
        seen, cursor = [], None
        async with env.database.read() as reading:
            while True:
                found, cursor = await changes_feed.changes(reading, SYSTEM, cursor, 60)
                seen += [row["record_id"] for row in found]
                if not found:
                    break
            assert await changes_feed.latest_cursor(reading) == cursor
        assert seen == [row[0] for row in rows]

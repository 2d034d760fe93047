"""The tables match the record types on every PostgreSQL version; migrations run once; lists use indexes."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm, customer
from tests.support.postgres.cluster import BOTH, cluster
from threefold.kernel.errors import Refused
from threefold_crm.datalog import changes_feed, record_history
from threefold_crm.model.field_validation import nullable
from threefold_crm.model.list_query import Filter, ListQuery
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES, FieldType
from threefold_crm.records import service as records
from threefold_crm.records import text_search
from threefold_crm.sql import repository
from threefold_crm.sql.matching import SqlCondition
from threefold_crm.sql.migrate import Migration, crm_set, migrate

pytestmark = pytest.mark.asyncio(loop_scope="module")

SQL_TYPES = {
    FieldType.TEXT: {"text"},
    FieldType.LONG: {"text"},
    FieldType.EMAIL: {"text"},
    FieldType.CHOICE: {"text"},
    FieldType.INTEGER: {"integer", "smallint"},
    FieldType.CENTS: {"bigint"},
    FieldType.BOOLEAN: {"boolean"},
    FieldType.ID: {"uuid"},
    FieldType.IDS: {"uuid[]"},
    FieldType.PHONES: {"text[]"},
    FieldType.TIME: {"timestamp with time zone"},
    FieldType.DATE: {"date"},
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as env:
        await _fill_tables(env)
        yield env


async def _fill_tables(env: Crm) -> None:
    """Insert enough rows for the planner to prefer an index."""
    async with await psycopg.AsyncConnection.connect(env.pg.dsn(), autocommit=True) as connection:
        await connection.execute(
            "INSERT INTO crm.tags (id, name) SELECT gen_random_uuid(), 't' || n FROM generate_series(1, 5000) n"
        )
        await connection.execute("SET session_replication_role = replica")
        await connection.execute(
            "INSERT INTO crm.contacts (id, full_name, email, account_id, updated_at) SELECT gen_random_uuid(),"
            " 'N' || n, n || '@x.example', gen_random_uuid(), now() - n * interval '1 min'"
            " FROM generate_series(1, 9000) n"
        )
        for kind, column, value in (
            ("accounts", "name", "'A' || n"),
            ("deals", "name, account_id", "'D' || n, gen_random_uuid()"),
            ("tasks", "subject, assignee_id, due_at", "'T' || n, gen_random_uuid(), now()"),
            ("products", "name, sku, price_cents", "'P' || n, n, n"),
            (
                "queries",
                "subject, contact_id",
                "'Q' || n, gen_random_uuid()",
            ),
            ("requests", "subject, contact_id, kind", "'R' || n, gen_random_uuid(), 'repair'"),
            ("interactions", "body, contact_id, query_id", "'I', gen_random_uuid(), gen_random_uuid()"),
            ("affiliations", "contact_id, account_id", "gen_random_uuid(), gen_random_uuid()"),
            ("notes", "account_id, body", "gen_random_uuid(), 'N'"),
            ("taggings", "tag_id, record_kind, record_id", "gen_random_uuid(), 'deals', gen_random_uuid()"),
            ("prices", "product_id, currency, price_cents, valid_from", "gen_random_uuid(), 'EUR', n, '2026-01-01'"),
        ):
            await connection.execute(
                f"INSERT INTO crm.{kind} (id, {column}, updated_at) SELECT gen_random_uuid(), {value},"
                " now() - n * interval '1 min' FROM generate_series(1, 6000) n".encode()
            )
        await connection.execute("INSERT INTO crm.imported_tickets SELECT id, number FROM crm.queries")
        await connection.execute("VACUUM ANALYZE")


@pytest.mark.parametrize("major", BOTH)
async def test_tables_match_the_record_types(major: int) -> None:
    async with crm(major) as env:
        for kind in RECORD_TYPES.values():
            rows = await env.pg.sql(
                "SELECT attname::text, format_type(atttypid, NULL), NOT attnotnull FROM pg_attribute"
                " WHERE attrelid = %s::regclass AND attnum > 0",
                (f"crm.{kind.name}",),
            )
            fields = {field.name: field for field in repository.columns(kind)}
            assert {row[0] for row in rows} == fields.keys(), kind.name
            for name, sql_type, null in rows:
                assert sql_type in SQL_TYPES[fields[name].type], (kind.name, name)
                assert null == nullable(fields[name]), (kind.name, name)
            for field in kind.fields:
                if field.type is FieldType.CHOICE and field.name != "record_kind":
                    checks = await env.pg.sql(
                        "SELECT string_agg(pg_get_constraintdef(oid), ' ') FROM pg_constraint"
                        " WHERE conrelid = %s::regclass",
                        (f"crm.{kind.name}",),
                    )
                    assert all(f"'{choice}'" in checks[0][0] for choice in field.choices), (kind.name, field.name)
            if kind.searched:
                indexed = await env.pg.sql("SELECT pg_get_indexdef(%s::regclass)", (f"crm.{kind.name}_words",))
                assert all(f"{name}" in indexed[0][0] for name in kind.searched)


async def test_concurrent_starts_run_each_migration_once() -> None:
    async with cluster(18) as pg:

        def start() -> list[Migration]:
            with psycopg.connect(pg.dsn()) as connection:
                return migrate(connection)

        outcomes = await asyncio.gather(*(asyncio.to_thread(start) for _ in range(5)))
        assert sorted(map(len, outcomes)) == [0, 0, 0, 0, len(crm_set())]
        changed = [replace(each, text=each.text + " ") if each.number == 2 else each for each in crm_set()]
        for files, message in (
            (changed, "was modified after"),
            (crm_set()[:-1], "schema of a newer version"),
            ([*crm_set(), crm_set()[0]], "the same number"),
        ):
            with psycopg.connect(pg.dsn()) as connection, pytest.raises(Refused, match=message):
                migrate(connection, files)
        broken = Migration("crm", 999, "999-broken.sql", "CREATE TABLE crm.half (x int); SELECT nonsense")
        with psycopg.connect(pg.dsn()) as connection, pytest.raises(psycopg.Error):
            migrate(connection, [*crm_set(), broken])
        assert await pg.sql("SELECT to_regclass('crm.half'), max(number) < 999 FROM crm.migrations") == [(None, True)]


def _list_queries() -> list[tuple[str, ListQuery]]:
    unknown_id = uuid4()
    queries = [(kind.name, ListQuery()) for kind in RECORD_TYPES.values()]
    queries += [(kind.name, ListQuery(deleted=True)) for kind in RECORD_TYPES.values()]
    queries += [(kind.name, ListQuery(text="n12")) for kind in RECORD_TYPES.values() if kind.searched]
    queries += [
        ("contacts", ListQuery(sort="full_name")),
        ("contacts", ListQuery(sort="-email")),
        ("accounts", ListQuery(sort="name")),
        ("products", ListQuery(sort="name")),
    ]
    for kind, fields in (
        ("contacts", ("account_id",)),
        ("affiliations", ("contact_id", "account_id")),
        ("queries", ("contact_id", "account_id", "product_id", "assignee_id", "team_id")),
        ("requests", ("contact_id", "account_id", "product_id", "assignee_id", "team_id")),
        ("interactions", ("contact_id", "account_id", "query_id", "request_id")),
        ("tasks", ("assignee_id", "record_id")),
        ("deals", ("account_id", "contact_id", "owner_id")),
        ("notes", ("account_id",)),
        ("taggings", ("tag_id", "record_id")),
        ("prices", ("product_id",)),
    ):
        queries += [(kind, ListQuery((Filter(field, "eq", unknown_id),))) for field in fields]
    queries += [(kind, ListQuery((Filter("status", "eq", "new"),))) for kind in ("queries", "requests")]
    queries += [("deals", ListQuery((Filter("stage", "eq", "won"),)))]
    return queries


SMALL = ("teams", "users", "tags", "policies")  # these tables always stay small


async def _plan(env: Crm, condition: SqlCondition) -> str:
    async with env.database.read() as connection:
        found = await connection.execute(psycopg.sql.SQL("EXPLAIN ") + condition.text, condition.params)
        return "\n".join(row["QUERY PLAN"] for row in await found.fetchall())


@pytest.mark.slow
async def test_lists_do_not_scan_a_table(env: Crm) -> None:
    for name, query in _list_queries():
        if name in SMALL:
            continue
        kind = RECORD_TYPES[name]
        for actor in (SYSTEM, *([customer(UUID(int=5))] if kind.owner and not query.deleted else [])):
            for shown in (repository.selected(kind), repository.as_json(kind)):
                plan = await _plan(env, repository.page(actor, kind, query, shown))
                assert "Seq Scan" not in plan, (name, query, plan)
                if not query.filters and not query.text and not query.deleted and not actor.is_customer:
                    assert "Sort" not in plan, (name, query, plan)


async def test_next_page_continues_in_the_index(env: Crm) -> None:
    async with env.database.read() as connection:
        for sort in ("-updated_at", "name", "id"):
            found = await records.page(connection, SYSTEM, RECORD_TYPES["accounts"], ListQuery(sort=sort, limit=200))
            assert found.next is not None
            for query in (ListQuery(sort=sort, after=found.next), ListQuery(sort=sort, before=found.next)):
                condition = repository.page(
                    SYSTEM, RECORD_TYPES["accounts"], query, repository.selected(RECORD_TYPES["accounts"])
                )
                plan = await _plan(env, condition)
                assert "Index Cond" in plan, plan
                assert "Sort" not in plan, plan


class _Explained:
    """A connection that records the plan of each statement before it runs the statement."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.plans: list[str] = []

    async def execute(self, query: Any, params: Any = None, **more: Any) -> Any:
        text = query if isinstance(query, str) else query.as_string(None)
        found = await self._connection.execute("EXPLAIN " + text, params)
        self.plans.append("\n".join(row["QUERY PLAN"] for row in await found.fetchall()))
        return await self._connection.execute(query, params, **more)


async def test_search_feed_and_timeline_use_indexes(env: Crm) -> None:
    async with env.database.read() as connection:
        explained: Any = _Explained(connection)
        await text_search.search(explained, SYSTEM, "n123 x")
        _, cursor = await changes_feed.changes(explained, SYSTEM, None)
        await changes_feed.changes(explained, SYSTEM, cursor)
        await changes_feed.latest_cursor(explained)
        found = await connection.execute("SELECT id FROM crm.tags LIMIT 1")
        tag = (await found.fetchall())[0]["id"]
        await record_history.timeline(explained, SYSTEM, RECORD_TYPES["tags"], tag)
        await record_history.as_of(explained, SYSTEM, RECORD_TYPES["tags"], tag, datetime.now(UTC))
    assert len(explained.plans) >= 6
    for plan in explained.plans:
        assert not re.search("Seq Scan on (contacts|accounts|queries|requests|tasks|deals|products|log)", plan), plan
    for plan in explained.plans[1:4]:
        assert "Sort" not in plan, plan


async def test_migration_keeps_existing_office_hours() -> None:
    async with cluster(18) as pg:
        with psycopg.connect(pg.dsn()) as connection:
            migrate(connection, [each for each in crm_set() if each.number < 21])
            connection.execute(
                "INSERT INTO crm.office (zone, opens, closes, days) VALUES ('Asia/Karachi', '08:00', '16:30', '{0,5}')"
            )
            migrate(connection)
        assert await pg.sql("SELECT zone, opens::text, closes::text, days, version FROM crm.office") == [
            ("Asia/Karachi", "08:00:00", "16:30:00", [0, 5], 1)
        ]
        assert await pg.sql("SELECT version, op FROM crm.log WHERE kind = 'office'") == [(1, "create")]

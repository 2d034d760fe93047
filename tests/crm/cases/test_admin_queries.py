"""Paged lists of the administrators' pages (changes, customers), on a real PostgreSQL."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm
from threefold.kernel.errors import BadInput
from threefold_crm.cases import admin_queries
from threefold_crm.model.list_query import PagePosition
from threefold_crm.model.permissions import Actor, UserRole

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as found:
        yield found


async def _changes(env: Crm, page_size: int, **filters: Any) -> list[tuple[UUID, int]]:
    """All changes, read page by page."""
    found: list[tuple[UUID, int]] = []
    before: str | None = None
    while True:
        async with env.database.read() as connection:
            rows, before = await admin_queries.changes(connection, before=before, limit=page_size, **filters)
        assert len(rows) <= page_size
        found += [(row["record_id"], row["version"]) for row in rows]
        assert len(found) < 1_000, "the pages repeat"
        if before is None:
            return found


async def _log(env: Crm, where: str = "true") -> list[tuple[UUID, int]]:
    """All log entries, from one SQL statement."""
    rows = await env.pg.sql(f"SELECT record_id, version FROM crm.log WHERE {where} ORDER BY tx DESC, position DESC")
    return [(record, version) for record, version in rows]


async def test_changes_are_listed_once_with_any_page_size_and_filter(env: Crm, monkeypatch: pytest.MonkeyPatch) -> None:
    administrator = Actor(UserRole.ADMINISTRATOR, user=uuid4(), name="Ada")
    for number in range(9):
        account = await env.create(
            "accounts", administrator if number % 4 == 0 else Actor(UserRole.EMPLOYEE), name=f"A{number}"
        )
        if number % 3 == 0:
            await env.update("accounts", account, administrator, city="Bremen")
        await env.contact()
    for searched in (3, 2_000):  # with 3, a page may be short or empty without being the last
        monkeypatch.setattr(admin_queries, "SEARCHED_ENTRIES", searched)
        for page_size in (1, 2, 50):
            assert await _changes(env, page_size) == await _log(env)
            assert await _changes(env, page_size, kind="accounts") == await _log(env, "kind = 'accounts'")
            assert await _changes(env, page_size, user=administrator.user) == await _log(
                env, f"actor = '{administrator.user}'"
            )
            assert await _changes(env, page_size, kind="deals") == []
    assert len(await _changes(env, 50, user=administrator.user)) == 6


async def test_changes_are_found_by_day_and_type_of_change(env: Crm, monkeypatch: pytest.MonkeyPatch) -> None:
    """The test spreads the times: the log is ordered by transaction, and its times follow that order only roughly."""
    tasks = [await env.create("tasks", subject=f"T{number}") for number in range(12)]
    await env.delete("tasks", tasks[3]["id"])
    await env.restore("tasks", tasks[3]["id"])
    await env.update("tasks", await env.get("tasks", tasks[5]["id"]), subject="T5, changed")
    begun = datetime(2020, 1, 1, tzinfo=UTC)
    async with await psycopg.AsyncConnection.connect(env.pg.dsn(), autocommit=True) as connection:
        await connection.execute("SET session_replication_role = replica")
        jitter = "CASE WHEN n %% 2 = 0 THEN interval '50 min' ELSE interval '0' END"
        await connection.execute(
            f"UPDATE crm.log l SET at = %s + n * interval '6 hours' + {jitter} FROM (SELECT record_id, version,"
            " row_number() OVER (ORDER BY tx, position) AS n FROM crm.log) o WHERE (o.record_id, o.version) ="
            " (l.record_id, l.version)".encode(),
            [begun],
        )
    last = (await env.pg.sql("SELECT max(at) FROM crm.log"))[0][0]
    for searched in (3, 2_000):
        monkeypatch.setattr(admin_queries, "SEARCHED_ENTRIES", searched)
        for did, where in (
            ("binned", "changes -> 'deleted_at' ->> 1 IS NOT NULL"),
            ("restored", "changes -> 'deleted_at' ->> 0 IS NOT NULL"),
            ("update", "op = 'update' AND NOT changes ? 'deleted_at'"),
            ("create", "op = 'create'"),
        ):
            assert await _changes(env, 2, did=did) == await _log(env, where), did
        for first, days in ((0, 1), (1, 1), (2, 3), (-5, 2), (0, 400), (400, 5)):
            since, until = begun + timedelta(days=first), begun + timedelta(days=first + days)
            within = f"at >= '{since}' AND at < '{until}'"
            assert await _changes(env, 4, since=since, until=until) == await _log(env, within), (first, days)
            assert await _changes(env, 4, until=since) == await _log(env, f"at < '{since}'")
            assert await _changes(env, 4, since=since) == await _log(env, f"at >= '{since}'")
    assert await _changes(env, 4, since=last, kind="tasks", did="create") == []


async def test_empty_log_has_one_page(env: Crm) -> None:
    async with env.database.read() as connection:
        assert await admin_queries.changes(connection, before="1.1") == ([], None)


@pytest.mark.parametrize("before", ["x", "1", "1.", "1.2.3", "-1.2", "9" * 30 + ".1", "\u0664.1"])
async def test_invalid_page_position_is_refused(env: Crm, before: str) -> None:
    async with env.database.read() as connection:
        with pytest.raises(BadInput):
            await admin_queries.changes(connection, before=before)


async def test_customers_are_listed_by_name_in_pages(env: Crm) -> None:
    names = ["Ann", "Ben", "Ben", "Ben%", "Cy", "\u00c4nne"]
    for name in names:
        contact = await env.contact()
        values = {"full_name": name, "email": f"{uuid4().hex}@example.com", "role": "customer"}
        await env.create("users", **values, contact_id=contact["id"])
    await env.create("users", full_name="Ada", email="ada@example.com", role="administrator")

    async def all_of(text: str) -> list[str]:
        found, after = list[str](), None
        while True:
            async with env.database.read() as connection:
                rows, _, after = await admin_queries.customers(connection, text, after, limit=2)
            found += [row["full_name"] for row in rows]
            if after is None:
                return found

    assert sorted(await all_of("")) == sorted(names)
    assert await all_of("ben") == ["Ben", "Ben", "Ben%"]
    assert await all_of("Ben%") == ["Ben%"], "% is not a wildcard"
    async with env.database.read() as connection:
        with pytest.raises(BadInput):
            await admin_queries.customers(connection, after=PagePosition("-at", "x", uuid4()).encoded())
        figures = await admin_queries.figures(connection)
    assert (figures["customers"], figures["administrators"]) == (len(names), 1)

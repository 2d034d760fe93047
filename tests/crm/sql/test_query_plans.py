"""Frequent queries find their rows by an index: the queue, overdue cases, duplicates, deliveries and attachments."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from typing import Any
from uuid import uuid4

import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, Crm, crm
from threefold_crm.cases import cases
from threefold_crm.exchange import webhook_delivery, webhooks
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import attachments, merging

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as env:
        await env.pg.sql(
            "INSERT INTO crm.contacts (id, full_name, email, phone) SELECT gen_random_uuid(), 'N' || n,"
            " n || '@x.example', n::text FROM generate_series(1, 5000) n"
        )
        for kind, more in (("queries", ""), ("requests", ", kind")):
            await env.pg.sql(
                f"INSERT INTO crm.{kind} (id, contact_id, subject, status, first_response_due_at,"
                f" resolution_due_at{more}) SELECT gen_random_uuid(), gen_random_uuid(), 's',"
                " (ARRAY['new', 'waiting', 'waiting'])[n % 3 + 1], now() + n * interval '1 min',"
                f" now() + n * interval '2 min'{more and chr(44)}{more and repr('repair')}"
                " FROM generate_series(1, 5000) n"
            )
        await env.pg.sql("VACUUM ANALYZE")
        yield env


class _Explained:
    """A connection that records the plan of each statement before it runs the statement."""

    def __init__(self, connection: Any, plans: list[str]) -> None:
        self._connection = connection
        self._plans = plans

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    async def execute(self, query: Any, params: Any = None, **more: Any) -> Any:
        text = query if isinstance(query, (str, bytes)) else query.as_string(None)
        text = text.decode() if isinstance(text, bytes) else text
        if re.match(r"\s*\(?(SELECT|WITH|UPDATE|DELETE)\b", text):
            found = await self._connection.execute("EXPLAIN " + text, params)
            self._plans += ["\n".join(row["QUERY PLAN"] for row in await found.fetchall())]
        return await self._connection.execute(query, params, **more)


async def test_frequent_queries_use_an_index(env: Crm) -> None:
    plans: list[str] = []
    async with env.database.read() as plain:
        connection: Any = _Explained(plain, plans)
        await cases.list_queue(connection, EMPLOYEE)
        await cases.list_queue(connection, EMPLOYEE, mine=True)
        await cases.list_queue(connection, EMPLOYEE, team=uuid4())
        await merging.duplicates(connection, RECORD_TYPES["contacts"])
    async with env.database.write(SYSTEM) as tx:
        tx.connection = connection = _Explained(tx.connection, plans)
        await cases.escalate_due(tx)
    # The contacts that the queue joins as "contacts c" are hashed, because there are few of them.
    scans = [plan for plan in plans if re.search(r"Seq Scan on (queries|requests|contacts)(?! c\b)", plan)]
    assert len(plans) >= 7
    # The search for duplicates reads a narrow index in its order, and stops at its limit.
    assert not scans, "\n\n".join(scans)


async def test_deliveries_and_attachments_of_one_record_use_an_index(env: Crm) -> None:
    contact = await env.contact()
    async with env.database.write(SYSTEM) as tx:
        hook = await webhooks.subscribe(tx, "https://example.com/")
    await env.pg.sql(
        "INSERT INTO crm.webhooks (id, url, kinds, secret) SELECT gen_random_uuid(), '', '{}', '' FROM"
        " generate_series(1, 20)"
    )
    await env.pg.sql(
        "INSERT INTO crm.deliveries (id, webhook_id, body, kind, record_id, record_version) SELECT gen_random_uuid(),"
        " w.id, '', 'tags', gen_random_uuid(), 1 FROM crm.webhooks w, generate_series(1, 500)"
    )
    await env.pg.sql("INSERT INTO crm.blobs VALUES (sha256('x'), 1, 'x')")
    await env.pg.sql(
        "INSERT INTO crm.attachments (id, record_kind, record_id, name, media_type, size, sha256) SELECT"
        " gen_random_uuid(), 'contacts', gen_random_uuid(), 'x', 'x', 1, sha256('x') FROM generate_series(1, 5000)"
    )
    await env.pg.sql("VACUUM ANALYZE crm.deliveries, crm.attachments, crm.webhooks")
    plans: list[str] = []
    async with env.database.read() as plain:
        connection: Any = _Explained(plain, plans)
        await webhooks.deliveries(connection, hook["id"])
        await attachments.of(connection, EMPLOYEE, RECORD_TYPES["contacts"], contact["id"])
        await connection.execute(webhook_delivery._DUE)
    scans = [plan for plan in plans if re.search(r"Seq Scan on (deliveries|attachments)", plan)]
    assert not scans, "\n\n".join(scans)

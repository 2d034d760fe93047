"""Every page and every list of the API finds its rows by an index.

tests/support/crm/statements.py records all statements that a handler sends. Each one is explained on a database whose
table statistics claim a thousand times as many rows, so that a sequential scan in the plan is due to a missing index
and not to small tables. Tables that always stay small may be scanned.
"""

from __future__ import annotations

import html
import json
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm
from tests.support.crm.statements import Sent, World, recorded, world
from threefold.kernel.errors import NotFound
from threefold_crm.clocks import case_states
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.model.crm_errors import Forbidden
from threefold_crm.model.permissions import Actor, UserRole
from threefold_crm.model.record_types import CASES, RECORD_TYPES, STAGES
from threefold_crm.pages import list_urls
from threefold_crm.pages.employee.board import LANES
from threefold_crm.sql.migrate import crm_set, migrate

pytestmark = pytest.mark.asyncio(loop_scope="module")

_ROWS = 3_000
_ROW_FACTOR = 1_000  # the statistics claim this many times the rows
_MAX_PLAN_COST = 5_000.0  # a scan of three million rows costs 30,000 or more
# The estimate for a search includes all matches in its indexes, although it stops at its limit.
# test_crm_calls.py counts the rows that it really reads.
_MAX_SEARCH_COST = 25_000.0
_ADMINISTRATOR = UUID(int=7)


@dataclass
class Env:
    crm: Crm
    staff: World
    customer: World
    records: dict[str, UUID]  # one of each record type, with its history


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Env]:
    async with crm(settings={"autovacuum": "off"}) as crm_env:
        with psycopg.connect(crm_env.pg.dsn()) as connection:
            migrate(connection, crm_set(), edge_migrations())
        records = await _create_one_of_each(crm_env)
        await _fill_tables(crm_env)
        administrator = Actor(UserRole.ADMINISTRATOR, user=_ADMINISTRATOR, device=uuid4(), name="Ada")
        customer = Actor(UserRole.CUSTOMER, user=records["customer"], contact=records["contacts"], name="Cy")
        async with (
            world(crm_env.database, administrator, Path("/nowhere")) as staff,
            world(crm_env.database, customer, Path("/nowhere")) as customer_pages,
        ):
            yield Env(crm_env, staff, customer_pages, records)


async def _create_one_of_each(crm_env: Crm) -> dict[str, UUID]:
    """Complete records, created by the CRM's own functions."""
    found: dict[str, UUID] = {}

    async def create(kind: str, /, **values: Any) -> None:
        found[kind] = (await crm_env.create(kind, **values))["id"]

    await create("users", full_name="Ada", email="ada@example.com", role="administrator", id=_ADMINISTRATOR)
    await create("teams", name="Support")
    minutes = {"first_response_minutes": 60, "resolution_minutes": 480}
    await create("policies", name="Urgent", record_kind="queries", priority=1, **minutes)
    await create("accounts", name="Acme")
    await create("contacts", full_name="Cy Young", email="cy@example.com", account_id=found["accounts"])
    customer = {"full_name": "Cy", "email": "cy2@example.com", "role": "customer", "contact_id": found["contacts"]}
    found["customer"] = (await crm_env.create("users", **customer))["id"]
    await create("affiliations", contact_id=found["contacts"], account_id=found["accounts"])
    await create("notes", account_id=found["accounts"], body="A note")
    await create("products", name="Router", sku="R-1", price_cents=100)
    await create("prices", product_id=found["products"], currency="EUR", price_cents=1, valid_from="2026-01-01")
    about = {"contact_id": found["contacts"], "product_id": found["products"], "subject": "It broke"}
    await create("queries", **about)
    await create("requests", **about, kind="repair")
    await create("interactions", contact_id=found["contacts"], query_id=found["queries"], body="hello")
    await create("tasks", subject="Call", record_kind="contacts", record_id=found["contacts"])
    await create("deals", name="A deal", account_id=found["accounts"], contact_id=found["contacts"])
    await create("tags", name="vip")
    await create("taggings", tag_id=found["tags"], record_kind="contacts", record_id=found["contacts"])
    return found


async def _fill_tables(crm_env: Crm) -> None:
    """Insert many rows, and set statistics that claim a thousand times as many."""
    cases = "(ARRAY['new', 'waiting', 'closed'])[n % 3 + 1]"
    random_id = "gen_random_uuid()"
    fill = {
        "contacts": ("full_name, email, phone, account_id", f"'N' || n, n || '@x.example', n::text, {random_id}"),
        "accounts": ("name", "'A' || n"),
        "affiliations": ("contact_id, account_id", f"{random_id}, {random_id}"),
        "notes": ("account_id, body", f"{random_id}, 'N'"),
        "products": ("name, sku, price_cents", "'P' || n, n, n"),
        "prices": ("product_id, currency, price_cents, valid_from", f"{random_id}, 'EUR', n, '2026-01-01'"),
        "queries": (
            "subject, contact_id, account_id, product_id, status",
            f"'Q' || n, {random_id}, {random_id}, {random_id}, {cases}",
        ),
        "requests": (
            "subject, contact_id, account_id, product_id, kind, status",
            f"'R' || n, {random_id}, {random_id}, {random_id}, 'repair', replace({cases}, 'closed', 'done')",
        ),
        "interactions": ("body, contact_id, query_id", f"'I', {random_id}, {random_id}"),
        "tasks": ("subject, assignee_id, due_at", f"'T' || n, {random_id}, now()"),
        "deals": ("name, account_id, stage", f"'D' || n, {random_id}, (ARRAY['lead', 'won'])[n % 2 + 1]"),
        "taggings": ("tag_id, record_kind, record_id", f"{random_id}, 'deals', {random_id}"),
        "users": ("full_name, email, role, contact_id", f"'U' || n, n || '@y.example', 'customer', {random_id}"),
    }
    async with await psycopg.AsyncConnection.connect(crm_env.pg.dsn(), autocommit=True) as connection:
        await connection.execute("SET session_replication_role = replica")
        for kind, (columns, values) in fill.items():
            deleted = "CASE WHEN n % 50 = 0 THEN now() END"
            await connection.execute(
                f"INSERT INTO crm.{kind} (id, {columns}, updated_at, deleted_at) SELECT gen_random_uuid(), {values},"
                f" now() - n * interval '1 min', {deleted} FROM generate_series(1, {_ROWS}) n".encode()
            )
        await connection.execute(
            "INSERT INTO crm.log (record_id, version, kind, op, at, digest, hash, tx) SELECT gen_random_uuid(), 1,"
            f" 'tags', 'create', now(), '', '', '1' FROM generate_series(1, {_ROWS})".encode()
        )
        await connection.execute("INSERT INTO crm.blobs VALUES (sha256('x'), 1, 'x')")
        await connection.execute(
            "INSERT INTO crm.attachments (id, record_kind, record_id, name, media_type, size, sha256) SELECT"
            " gen_random_uuid(), 'contacts', gen_random_uuid(), 'x', 'x', 1, sha256('x')"
            f" FROM generate_series(1, {_ROWS})".encode()
        )
        await connection.execute("VACUUM ANALYZE")
        # The planner estimates the size of a table from its rows per page and its number of pages.
        await connection.execute(
            "SELECT pg_restore_relation_stats('schemaname', 'crm', 'relname', relname::text, 'relpages', relpages,"
            f" 'reltuples', (reltuples * {_ROW_FACTOR})::real) FROM pg_class WHERE relnamespace = 'crm'::regnamespace"
            " AND relkind = 'r' AND relpages > 0 AND reltuples >= 1000".encode()
        )


async def _expensive_statements(env: Env, sent: list[Sent]) -> list[str]:
    """The statements that read a large part of a long table, with their plans.

    The estimated cost decides, not the node type: a scan of a whole unsuitable index is expensive, too, and a
    sequential scan below a LIMIT may be cheap.
    """
    found = []
    async with env.crm.database.read() as connection:
        for one in {each.text: each for each in sent}.values():
            if not re.match(r"\s*\(*\s*(SELECT|WITH)\b", one.text):
                continue
            cursor = await connection.execute(b"EXPLAIN " + one.text.encode(), one.params, prepare=False)
            plan = "\n".join(row["QUERY PLAN"] for row in await cursor.fetchall())
            whole = re.search(r"\.\.([\d.]+) ", plan)
            assert whole is not None
            if float(whole[1]) > (_MAX_SEARCH_COST if "CTE indexed" in plan else _MAX_PLAN_COST):
                found.append(f"{' '.join(one.text.split())}\n{one.params}\n{plan}")
    return found


def _staff_pages(records: dict[str, UUID]) -> list[str]:
    """Pages of employees and administrators."""
    targets = ["/queue", *(f"/queue?show={show}" for show in ("mine", "team", "unassigned", "all"))]
    targets += ["/search?q=n12+x", "/duplicates", "/import", "/outbox", "/me"]
    targets += [
        "/call",
        f"/call/callers/{records['contacts']}/issues",
        f"/records/accounts/{records['accounts']}/notes",
    ]
    targets += [
        f"{path}?q={text}"
        for path in ("/call/callers", "/search", "/records/contacts", "/records/queries")
        for text in ("%2B49+30+1234567", "1234", "%231234", "cy+acme")
    ]
    targets += ["/admin", "/admin/people", "/admin/customers", "/admin/teams", "/admin/policies", "/admin/webhooks"]
    targets += ["/bin/files", "/admin/settings", "/admin/audit", "/admin/audit/changes?did=binned&since=2026-01-01"]
    targets += [
        "/admin/audit/changes?since=2026-01-01&until=2026-01-02",
        "/admin/audit/changes",
        "/admin/audit/erasures",
        f"/admin/people/{_ADMINISTRATOR}",
    ]
    targets += [f"/board?kind={kind}{mine}" for kind in LANES for mine in ("", "&mine=true")]
    for name, kind in RECORD_TYPES.items():
        targets += [f"/records/{name}", f"/bin?kind={name}", f"/pick/{name}"]
        targets += [
            f"/records/{name}?sort={direction}{column}"
            for column in list_urls.SORTED.get(name, ())
            for direction in ("", "-")
        ]
        if kind.searched:
            targets += [f"/records/{name}?q=n12", f"/pick/{name}?q=n12"]
        targets += [f"/records/{name}/{records[name]}", f"/records/{name}/{records[name]}?at=2100-01-01T00:00:00Z"]
        targets += [f"/records/{name}/new", f"/records/{name}/{records[name]}/edit"]
    for case in CASES:
        targets += [f"/records/{case}?assignee_id={_ADMINISTRATOR}", f"/records/{case}?assignee_id=none"]
        targets += [f"/records/{case}?status={state}" for state in (*case_states.running(case), "waiting")]
    return [
        *targets,
        *(f"/records/deals?stage={stage}" for stage in STAGES),
        f"/records/deals?owner_id={_ADMINISTRATOR}",
    ]


def _api_lists(records: dict[str, UUID]) -> list[str]:
    targets = [
        "/search?q=n12+x",
        "/changes",
        "/queue",
        "/queue?mine=true",
        "/me",
        "/batches",
        "/imports",
        "/views?kind=contacts",
    ]
    targets += ["/attachments/deleted", "/office", "/settings"]
    targets += ["/webhooks", "/contacts/duplicates", "/contacts/merges", "/contacts?deleted=true"]
    for name, kind in RECORD_TYPES.items():
        targets += [f"/{name}", f"/{name}/{records[name]}", f"/{name}/{records[name]}/timeline", f"/{name}?sort=id"]
        targets += [f"/{name}?sort={way}{column}" for column in list_urls.SORTED.get(name, ()) for way in ("", "-")]
        targets += [f"/{name}?{field.name}={records[field.refers]}" for field in kind.fields if field.refers in _LINKS]
    return [f"/api/v1{target}" for target in targets]


_LINKS = ("accounts", "contacts", "products", "queries", "requests", "tags")


async def _next_and_previous(client: World, target: str) -> list[str]:
    """The addresses of the next page and of the page before it, from the links in the pages."""
    found: list[str] = []
    for direction in ("next", "prev"):
        try:
            body = (await client.ask("GET", found[-1] if found else target)).body.decode(errors="replace")
        except (NotFound, Forbidden):
            return found
        if body.startswith('{"items"'):
            cursor = json.loads(body).get(direction)
            sign = "&" if "?" in target else "?"
            link = f"{target}{sign}{'after' if direction == 'next' else 'before'}={cursor}" if cursor else ""
        else:
            link_tag = re.search(rf'href="([^"]+)" rel="{direction}"', body)
            link = html.unescape(link_tag[1]) if link_tag else ""
        if not link:
            return found
        found.append(link)
    return found


@pytest.mark.slow
async def test_no_page_reads_a_large_part_of_a_long_table(env: Env) -> None:
    expensive: dict[str, list[str]] = {}
    requests = [(env.staff, target) for target in (*_staff_pages(env.records), *_api_lists(env.records))]
    records = env.records
    customer_targets = ["/", "/report", "/products", f"/products/{records['products']}"]
    customer_targets += [f"/cases/{kind}/{records[kind]}" for kind in CASES]
    customer_targets += [f"/api/v1/{kind}" for kind in ("queries", "requests", "interactions", "contacts", "products")]
    requests += [(env.customer, target) for target in customer_targets]
    for client, target in [*requests]:  # also the next and previous pages of each list
        requests += [(client, each) for each in await _next_and_previous(client, target)]
    seen = 0
    for client, target in requests:
        with recorded() as sent:
            try:
                answer = await client.ask("GET", target)
            except (NotFound, Forbidden):  # this record type has no such page
                continue
        assert answer.status in {200, 303, 307}, (target, answer)
        seen += len(sent)
        if scans := await _expensive_statements(env, sent):
            expensive[target] = scans
    assert seen > 500
    assert not expensive, "\n\n".join(f"=== {target}\n" + "\n\n".join(scans) for target, scans in expensive.items())

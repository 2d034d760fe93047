"""The presets' queries return an application's customers and orders, and no other people or amounts."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest

from tests.support.applications.customer_tables import CHATWOOT, ODOO, TWENTY, ZAMMAD
from tests.support.applications.odoo import Odoo, Session
from tests.support.postgres.cluster import PASSWORD, Cluster, binaries, cluster
from threefold.features.desk_feed.feed_queries import choose_queries, read_feed
from threefold.protect.applications.known_applications import PresetQuery, presets

MARCH = datetime(2026, 3, 1, tzinfo=UTC)
ORDER = "id, customer_id, amount, currency, date"


@dataclass
class Schema:
    primary: Cluster
    name: str = "App"
    database: str = "postgres"

    async def run(self, statements: str) -> None:
        await self.primary.sql(f'SET search_path = "{self.name}"; {statements}')

    async def read(self, queries: Iterable[PresetQuery], columns: str) -> list[tuple[Any, ...]]:
        """Returns these columns of the first query whose tables exist."""
        listing = "SELECT tablename FROM pg_tables WHERE schemaname = %s"
        tables = {name for (name,) in await self.primary.sql(listing, [self.name], dbname=self.database)}
        chosen = next(each for each in queries if tables.issuperset(each.tables))
        query = chosen.query.replace("{schema}", f'"{self.name}"')
        for reference, table in chosen.optional_columns.items():
            listing = "SELECT 1 FROM information_schema.columns WHERE table_name = %s AND column_name = %s"
            if not await self.primary.sql(listing, [table, reference[2:].strip('"')], dbname=self.database):
                query = query.replace(reference, "NULL")
        return await self.primary.sql(f"SELECT {columns} FROM ({query}) q ORDER BY id", dbname=self.database)


@pytest.fixture
async def schema() -> AsyncIterator[Schema]:
    async with cluster(18, settings={"timezone": "JST-9"}) as primary:
        await primary.sql('CREATE SCHEMA "App"')
        yield Schema(primary)


async def test_odoo_has_customers_with_each_set_of_modules(schema: Schema) -> None:
    customers = presets()["odoo"].customers
    with_suppliers = ["Ann", "Nord", "Supplier", "At the supplier", "Invoiced", "Ordered"]
    expected = {
        "base": with_suppliers,
        "mail": with_suppliers,
        "account": ["Ann", "Nord", "Invoiced"],
        "sale": ["Ann", "Nord", "Invoiced", "Ordered"],
    }
    for module, names in expected.items():
        await schema.run(ODOO[module])
        rows = await schema.read(customers, "name, lower(email), phone, company, language, city, country")
        assert [row[0] for row in rows] == names, module
        assert rows[0] == ("Ann", "ann@example.com", "+49 30 1", "Nord", "de_DE", "Kiel", "DE")


async def test_odoos_mobile_numbers_are_sent_and_its_blacklist_blocks_no_notice(schema: Schema) -> None:
    async def read(dsn: str) -> tuple[list[tuple[Any, ...]], tuple[str, ...]]:
        queries = await choose_queries(dsn, "postgres", None, "", None)
        feed = await read_feed(dsn, queries, MARCH.date())
        assert feed.counts["blocked"] == 0
        return [
            (each.get("phone"), each.get("other_phones")) for each in feed.examples["customers"][:2]
        ], queries.unread

    dsn = schema.primary.dsn()
    await schema.run(
        f"{ODOO['base']}; {ODOO['mail']}; CREATE TABLE ir_attachment (); CREATE TABLE ir_config_parameter ()"
    )
    assert await read(dsn) == ([("+49 30 1", None), (None, None)], ())

    # The role has its rights from a release that did not read the mobile number.
    columns = await schema.primary.sql(
        "SELECT string_agg(column_name, ',') FROM information_schema.columns WHERE table_name = 'res_partner'"
    )
    await schema.run(f"""CREATE ROLE feeder; GRANT USAGE ON SCHEMA "App" TO feeder;
        GRANT SELECT ON res_company, res_country TO feeder; GRANT SELECT ({columns[0][0]}) ON res_partner TO feeder;
        ALTER TABLE res_partner ADD mobile varchar; UPDATE res_partner SET mobile = '0171 ' || id""")
    as_role = f"{dsn} options='-c role=feeder'"
    assert await read(as_role) == ([("+49 30 1", None), (None, None)], ("res_partner.mobile",))
    assert "p.mobile" in (await choose_queries(as_role, "postgres", None, "", None, may_grant=True)).customers
    assert await read(dsn) == ([("+49 30 1", "0171 1"), ("0171 2", None)], ())


async def test_odoos_orders_are_won_leads_unless_it_has_sales_orders(schema: Schema) -> None:
    orders = presets()["odoo"].orders
    await schema.run(f"{ODOO['base']}; {ODOO['crm']}")
    assert await schema.read(orders, ORDER) == [(1, 1, 12.5, "EUR", MARCH), (2, None, 0, "USD", None)]
    await schema.run(ODOO["sale"])
    confirmed = [(1, 6, 99.5, "USD", MARCH), (2, 6, 1, "EUR", MARCH), (3, None, 2, "EUR", MARCH)]
    assert await schema.read(orders, ORDER) == confirmed


async def test_twenty_leaves_out_members_samples_and_deleted_rows(schema: Schema) -> None:
    twenty = presets()["twenty"]
    await schema.run(TWENTY)
    assert await schema.read(twenty.customers, "name, email, phone, other_phones, company, city") == [
        ("Ann Berg", "ann@example.com", "+49301", "+49171;172", "Nord", "Kiel"),
        ("Bo", "", None, None, None, None),
    ]
    won = [(UUID(int=1), UUID(int=1), 12.5, "EUR", MARCH), (UUID(int=2), None, 1, "EUR", MARCH)]
    assert await schema.read(twenty.orders, ORDER) == won
    await schema.run("ALTER TYPE stage RENAME VALUE 'CUSTOMER' TO 'SIGNED'")
    assert await schema.read(twenty.orders, ORDER) == []


async def test_chatwoot_leaves_out_visitors_and_agents(schema: Schema) -> None:
    await schema.run(CHATWOOT)
    columns = "name, email, phone, company, city, country, blocked"
    assert await schema.read(presets()["chatwoot"].customers, columns) == [
        ("Ann", "ann@example.com", None, "Nord", "Kiel", "DE", True),
        ("Bo", None, "+49301", None, None, None, False),
    ]


async def test_zammad_leaves_out_staff_and_reports_erasures(schema: Schema) -> None:
    await schema.run(ZAMMAD)
    columns = "id, name, email, other_phones, company, language, city, country, erased"
    assert await schema.read(presets()["zammad"].customers, columns) == [
        (1, "Ann Berg", "ann@example.com", "+49301", "Nord", "de", "Kiel", "DE", False),
        (2, *[None] * 7, True),
        (9, *[None] * 7, True),  # the task has deleted the user
    ]


@pytest.mark.slow
async def test_the_real_odoo_before_and_after_the_installation_of_sale() -> None:
    preset = presets()["odoo"]
    order = "customer_id, amount, currency, date IS NOT NULL"
    async with cluster(15, all_databases=True) as primary:
        await primary.sql(f"CREATE ROLE odoo LOGIN CREATEDB PASSWORD '{PASSWORD}'")
        odoo = Odoo(primary.folder / "odoo")
        odoo.install()
        await odoo.set_up("acme", primary.server.port, binaries(15).bin_dir)
        schema = Schema(primary, "public", "acme")
        async with odoo.running(), odoo.session("acme") as session:
            assert await schema.read(preset.customers, "name") == []
            ann = await add_partners_and_leads(session)
            customers = [("Nord", None, "Nord"), ("Ann", "ann@example.com", "Nord")]
            assert await schema.read(preset.customers, "name, email, company") == customers
            assert await schema.read(preset.orders, order) == [(ann, 1200.5, "USD", True)]

        await odoo.add_module("acme", "sale")
        async with odoo.running(), odoo.session("acme") as session:
            buyer = await add_suppliers_and_orders(session)
            customers.append(("Buying supplier", None, None))
            assert await schema.read(preset.customers, "name, email, company") == customers
            assert await schema.read(preset.orders, order) == [(buyer, 300, "USD", True)]


async def add_partners_and_leads(session: Session) -> int:
    """Returns the partner who has a won, a lost and an open lead."""
    nord = await session.call("res.partner", "create", {"name": "Nord", "is_company": True})
    partners = [
        {"name": "Ann", "email": "Ann <ANN@example.com>", "parent_id": nord},
        {"name": "Archived", "active": False},
        {"name": "Colleague", "parent_id": 1},
        {"type": "delivery", "parent_id": nord},
    ]
    ann, *_ = await session.call("res.partner", "create", partners)
    await session.call("res.users", "create", {"name": "Employee", "login": "emil"})
    lead = {"name": "Printers", "partner_id": ann, "expected_revenue": 1200.5}
    won, lost, _ = await session.call("crm.lead", "create", [lead] * 3)
    await session.call("crm.lead", "action_set_won", [won])
    await session.call("crm.lead", "action_set_lost", [lost])
    return int(ann)


async def add_suppliers_and_orders(session: Session) -> int:
    """Returns the supplier who has a confirmed order. The other one has a quotation."""
    suppliers = [{"name": name, "supplier_rank": 1} for name in ("Buying supplier", "Supplier")]
    partners = await session.call("res.partner", "create", suppliers)
    product = await session.call("product.product", "create", {"name": "Printer", "list_price": 100})
    lines = [(0, 0, {"product_id": product, "product_uom_qty": 3})]
    quotations = [{"partner_id": each, "order_line": lines} for each in partners]
    confirmed, _ = await session.call("sale.order", "create", quotations)
    await session.call("sale.order", "action_confirm", [confirmed])
    return int(partners[0])

"""The damage of an incident with a real PostgreSQL, through its pages. support/crm/damage_example.py has the data."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from uuid import UUID, uuid4

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm import damage_example
from tests.support.crm.damage_example import at
from tests.support.crm.database import EMPLOYEE, customer
from tests.support.crm.statements import Answer, World, world
from tests.support.postgres.cluster import Cluster, cluster
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound
from threefold.kernel.parsing.json_records import from_json
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.exchange import imports
from threefold_crm.exchange.import_choices import ImportChoices
from threefold_crm.model.crm_errors import Conflict, Forbidden
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.readiness.damage import estimate_inputs, estimates, formulas
from threefold_crm.readiness.outreach import audience
from threefold_crm.records import merging
from threefold_crm.sample.company import load_company
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import crm_set, migrate

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

ADMINISTRATOR = Actor(UserRole.ADMINISTRATOR, user=UUID(int=1), device=UUID(int=2), name="Ada")
FORM = {"content-type": "application/x-www-form-urlencoded"}
PLAN = "/plan/damage"


@dataclass
class Desk:
    dsn: str
    database: Database
    pages: World
    ids: dict[str, UUID]

    @property
    def tab(self) -> str:
        return f"/incidents/{self.ids['incident']}/damage"

    def sql(self, statement: str, *params: Any) -> None:
        with psycopg.connect(self.dsn) as connection:
            connection.execute(statement.encode(), params or None)

    async def post(self, path: str, status: int = 200, /, **fields: Any) -> Answer:
        answer = await self.pages.ask("POST", path, urlencode(fields).encode(), headers=FORM)
        assert answer.status == status, answer.body
        return answer

    async def text(self, path: str) -> str:
        return (await self.pages.ask("GET", path)).body.decode("utf-8-sig")

    async def table(self, by: str) -> dict[tuple[str, str], list[int]]:
        """By name and currency: lost orders, credits, other costs, loss and delayed orders."""
        _, *rows = csv.reader(io.StringIO(await self.text(f"{self.tab}/export.csv?by={by}")))
        return {(row[0], row[2]): [int(cell) for cell in row[3:]] for row in rows}

    async def resolve(self) -> None:
        async with self.database.write(SYSTEM) as tx:
            await damage_example.resolve(tx, self.ids["incident"])

    async def damage(self, now: datetime | None = None) -> formulas.DamageEstimate:
        async with self.database.read() as connection:
            estimate = (await estimates.for_incident(connection, self.ids["incident"], now)).estimate
        assert estimate is not None
        return estimate


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pg() -> AsyncIterator[Cluster]:
    async with cluster(15, all_databases=True) as running:
        await running.sql("CREATE DATABASE migrated")
        with psycopg.connect(running.dsn(dbname="migrated")) as connection:
            migrate(connection, crm_set(), edge_migrations())
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def empty(pg: Cluster) -> AsyncIterator[Desk]:
    name = f"crm_{uuid4().hex}"
    await pg.sql(f"CREATE DATABASE {name} TEMPLATE migrated")
    dsn = pg.dsn(dbname=name)
    async with Database(dsn, SystemClock(), size=2) as database, world(database, ADMINISTRATOR) as pages:
        yield Desk(dsn, database, pages, {})


@pytest_asyncio.fixture(loop_scope="module")
async def desk(empty: Desk) -> Desk:
    """The example, with assumptions of the plan and of the incident, and one other cost."""
    empty.ids = ids = damage_example.load(empty.dsn)
    plan = {"history_days": "100", "employees": "9", "hourly_cost": "40,00 €", "responders": "2"}
    await empty.post(f"{PLAN}/assumptions", version=0, **plan)
    await empty.post(f"{empty.tab}/assumptions", version=0, employees="4", seats="3")
    cost = {"label": "Courier to Dora Dunn", "amount": "1.250,50", "account_id": ids["Bolt"]}
    await empty.post(f"{empty.tab}/costs", **cost, product_id=ids["Router"])
    return empty


async def test_the_example_gives_the_figures_computed_by_hand(desk: Desk) -> None:
    await desk.resolve()
    estimate = await desk.damage()
    lines = [(line.formula.replace("\N{MULTIPLICATION SIGN}", "x"), line.cents) for line in estimate.lines]
    assert lines == [
        ("€ 300,000.00 (3 deals won in 100 days) ÷ 2,400 h x 8 h x 20%", 200_00),
        ("€ 300,000.00 (3 deals won in 100 days) ÷ 2,400 h x 8 h x 80%", 800_00),
        ("$ 48,000.00 (1 deal won in 100 days) ÷ 2,400 h x 8 h x 20%", 32_00),
        ("$ 48,000.00 (1 deal won in 100 days) ÷ 2,400 h x 8 h x 80%", 128_00),
        ("€ 500.00 (product prices of 1 late issue) x 10%", 50_00),
        ("$ 200.00 (product prices of 1 late issue) x 10%", 20_00),
        ("1 late issue x € 25.00", 25_00),
        ("4 people x 8 h x € 40.00 per hour x 50%", 640_00),
        ("2 people x 8 h x € 40.00 per hour", 640_00),  # of 10 hours, one working day counts
        ("3 seats x 1 started day x € 100.00", 300_00),
        ("the sum of 1 cost entered by hand", 1250_50),
    ]
    assert (estimate.loss, estimate.delayed) == ({"EUR": 3105_50, "USD": 52_00}, {"EUR": 800_00, "USD": 128_00})
    assert await desk.table("customer") == {
        ("Bolt", "EUR"): [40_00, 0, 1250_50, 1290_50, 160_00],
        ("Acme", "EUR"): [160_00, 50_00, 0, 210_00, 640_00],
        ("Dora Dunn", "EUR"): [0, 25_00, 0, 25_00, 0],
        ("No customer", "EUR"): [0, 0, 1580_00, 1580_00, 0],
        ("'=Cask", "USD"): [32_00, 0, 0, 32_00, 128_00],  # a spreadsheet does not run the name
        ("Acme", "USD"): [0, 20_00, 0, 20_00, 0],
    }
    assert await desk.table("product") == {
        ("Router", "EUR"): [120_00, 50_00, 1250_50, 1420_50, 480_00],
        ("Backup", "EUR"): [40_00, 0, 0, 40_00, 160_00],
        ("No product", "EUR"): [40_00, 25_00, 1580_00, 1645_00, 160_00],
        ("Backup", "USD"): [0, 20_00, 0, 20_00, 0],
        ("No product", "USD"): [32_00, 0, 0, 32_00, 128_00],
    }
    sources = {each.name: each.source for each in estimate.assumptions}
    assert [sources[name] for name in ("employees", "hourly_cost", "lost_share")] == ["incident", "plan", "default"]
    assert "about € 3,100 and about $ 52" in await desk.text(desk.tab)


async def test_the_estimate_of_an_open_incident_grows_with_the_time(desk: Desk) -> None:
    desk.sql("UPDATE crm.incidents SET restored_at = NULL")
    early, late = await desk.damage(at(2)), await desk.damage(at(4))
    assert (early.sums("lost_orders")["EUR"], late.sums("lost_orders")["EUR"]) == (50_00, 100_00)
    assert (early.sums("credits"), late.sums("credits")) == ({"EUR": 50_00}, {"EUR": 75_00})
    with pytest.raises(Conflict, match="still open"):
        await desk.post(f"{desk.tab}/compute")


async def test_a_fixed_estimate_changes_only_on_request(desk: Desk) -> None:
    await desk.resolve()
    fixed = await desk.damage()
    desk.sql("UPDATE crm.deals SET value_cents = value_cents * 2")
    await desk.post(f"{desk.tab}/costs", item="staff", label="Time sheets", amount="1500")
    page = await desk.text(desk.tab)
    assert "have changed since" not in page
    assert 'data-label="Difference">€ 220.00' in page
    await desk.post(f"{PLAN}/assumptions", version=1, history_days="100", lost_share="50")
    assert await desk.damage() == fixed
    assert "have changed since" in await desk.text(desk.tab)
    await desk.post(f"{desk.tab}/compute")
    assert (await desk.damage()).sums("lost_orders") == {"EUR": 1000_00, "USD": 160_00}
    page = await desk.text(desk.tab)
    assert "have changed since" not in page
    assert "€ 3,105.50 and $ 52.00" in page  # the earlier estimate
    async with desk.database.read() as connection:
        figures = await estimates.figures(connection, desk.ids["incident"])
    assert figures["fixed"]
    assert [each["actual_cents"] for each in figures["totals"]] == [1500_00, None]


async def test_a_slow_estimate_does_not_prevent_resolving(desk: Desk) -> None:
    with psycopg.connect(desk.dsn) as other:
        other.execute("LOCK TABLE crm.deals")
        async with desk.database.write(SYSTEM) as tx:
            await tx.connection.execute("SET LOCAL statement_timeout = '1s'")
            await damage_example.resolve(tx, desk.ids["incident"])
    assert "This estimate is not fixed" in await desk.text(desk.tab)
    await desk.post(f"{desk.tab}/compute")
    assert "Compute again" in await desk.text(desk.tab)


async def test_only_customers_in_the_scope_count(desk: Desk) -> None:
    for affected, orders, credit in (
        (audience.IncidentScope(countries=("FR",)), {"EUR": 40_00}, {"EUR": 0}),
        (audience.IncidentScope(products=(desk.ids["Backup"],)), {"EUR": 160_00}, {"USD": 20_00}),
    ):
        async with desk.database.write(SYSTEM) as tx:
            await audience.save_scope(tx, desk.ids["incident"], affected)
        estimate = await desk.damage()
        assert (estimate.sums("lost_orders"), estimate.sums("credits")) == (orders, credit)


async def test_orders_in_office_hours_count_only_those(desk: Desk) -> None:
    """The 100 days have 71 working days of 8 hours, and the office opens an hour after the outage begins."""
    await desk.post(f"{desk.tab}/assumptions", version=1, office_only="1")
    assert (await desk.damage()).sums("lost_orders")["EUR"] == round(300_000_00 / (71 * 8) * 7 * 0.2)
    await desk.post(f"{PLAN}/assumptions", version=1, office_only="1", other_orders="100")
    assert "€ 100.00 per hour \N{MULTIPLICATION SIGN} 8 h" in await desk.text(f"{PLAN}?outage=24")


async def test_merges_and_erasures_reach_a_fixed_estimate(desk: Desk, tmp_path: Path) -> None:
    await desk.resolve()
    before, accounts = await desk.table("customer"), RECORD_TYPES["accounts"]
    async with desk.database.write(SYSTEM) as tx:
        merged = await merging.merge(tx, accounts, desk.ids["Acme"], desk.ids["Bolt"])
    after = await desk.table("customer")
    assert after["Acme", "EUR"] == [200_00, 50_00, 1250_50, 1500_50, 800_00]
    assert ("Bolt", "EUR") not in after
    async with desk.database.write(SYSTEM) as tx:
        await merging.undo(tx, merged)
    assert await desk.table("customer") == before
    async with desk.database.read() as connection:
        exported = json.dumps(asdict(await estimates.section(connection, desk.ids["incident"])))
    assert "Router" in exported
    assert not any(name in exported for name in ("Acme", "Dora", "Courier"))
    assert (await desk.text(desk.tab)).count("Dora Dunn") > 1
    async with desk.database.write(SYSTEM) as tx:
        await erasure.erase(tx, desk.ids["Dora Dunn"], "asked", ErasureLedger(tmp_path / "erased"))
    assert "Dora" not in await desk.text(desk.tab)
    assert (await desk.table("customer"))[erasure.NAME, "EUR"] == before["Dora Dunn", "EUR"]


async def test_customers_beyond_the_limit_are_one_row(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(estimate_inputs, "MAX_NAMED", 1)
    table = await desk.table("customer")
    assert table["All other customers", "EUR"] == [40_00, 0, 0, 40_00, 160_00]
    assert sum(row[3] for (_, currency), row in table.items() if currency == "EUR") == (await desk.damage()).loss["EUR"]


async def test_wrong_input_is_named_and_changes_nothing(desk: Desk) -> None:
    before = await desk.damage(at(10))
    wrong = await desk.post(f"{desk.tab}/assumptions", 422, version=1, lost_share="120%", catch_up="soon", seats="7")
    for text in ("Must be from 0% to 100%.", "Must be a duration like", 'value="7"'):
        assert text in wrong.body.decode()
    assert b"Another person has changed" in (await desk.post(f"{desk.tab}/assumptions", 422, version=0)).body
    assert (
        b"Does not exist" in (await desk.post(f"{desk.tab}/costs", 422, label="x", amount=1, account_id=uuid4())).body
    )
    assert b"Is required" in (await desk.post(f"{desk.tab}/costs", 422, amount="-5")).body
    assert "Must be from 1 minute to 90 days." in await desk.text(f"{PLAN}?outage=100+days")
    assert await desk.damage(at(10)) == before


async def test_customers_see_nothing_and_employees_do_not_change_the_plan(desk: Desk) -> None:
    reads = ("", "/export.csv", "/assumptions", "/costs")
    writes = ("/assumptions", "/costs", f"/costs/{uuid4()}/remove")
    asked = [*(("GET", path) for path in reads), *(("POST", path) for path in writes)]
    async with world(desk.database, customer(desk.ids["Dora Dunn"])) as pages:
        for method, path in (*asked, ("POST", "/compute")):
            for base in (desk.tab,) if path == "/compute" else (desk.tab, PLAN):
                with pytest.raises(NotFound, match="page not found"):
                    await pages.ask(method, base + path)
    async with world(desk.database, EMPLOYEE) as pages:
        assert b"Change assumptions" not in (await pages.ask("GET", PLAN)).body
        assert b"Change assumptions" in (await pages.ask("GET", desk.tab)).body
        for path in writes:
            with pytest.raises(Forbidden):
                await pages.ask("POST", PLAN + path)


async def test_an_empty_crm_has_no_estimate_and_missing_orders_are_named(empty: Desk) -> None:
    page = await empty.text(PLAN)
    assert "No estimate yet" in page
    assert "€" not in page
    with psycopg.connect(empty.dsn) as connection:
        incident = damage_example.insert(connection, "incidents", title="Fire", scenario="other", began_at=at(0))
    empty.ids["incident"] = incident
    await empty.resolve()
    async with empty.database.read() as reading:
        assert not (await estimates.figures(reading, incident))["available"]
    await empty.post(f"{PLAN}/assumptions", version=0, employees="10")
    page = await empty.text(f"{PLAN}?outage=2")
    assert "about € 500" in page
    assert "Without lost orders: no deal with a value was won in 365 days." in page


async def import_deals(desk: Desk, rows: str) -> None:
    async with desk.database.write(ADMINISTRATOR) as tx:
        file = f"Deal name,Stage,Amount,Close date\n{rows}".encode()
        uploaded = await imports.upload(tx, RECORD_TYPES["deals"], "deals.csv", file)
        assert (await imports.run(tx, uploaded["id"], ImportChoices(duplicates="update")))["status"] == "done"


async def test_only_a_deal_that_is_won_here_counts_without_a_past_close_date(empty: Desk) -> None:
    await import_deals(
        empty, "Old,Won,1,\nAhead,Won,2,2099-01-01\nUpdated,Lead,4,\nBoard,Lead,8,\nEarly,Lead,16,2099-01-01"
    )
    await import_deals(empty, "Updated,Won,4,")
    assert "no deal with a value and a date was won" in await empty.text(PLAN)
    empty.sql("UPDATE crm.deals SET stage = 'lost' WHERE name = 'Old'")  # moved by mistake
    empty.sql("UPDATE crm.deals SET stage = 'won', name = name || ' deal'")
    page = await empty.text(PLAN)
    assert "€ 24.00 (2 deals won in" in page
    assert "3 won deals are left out for lack of a date." in page


async def test_each_form_of_a_fixed_estimate_counts_the_deals_without_a_date(desk: Desk) -> None:
    await import_deals(desk, "Old,Won,1,\nGone,Lost,1,")
    await desk.resolve()
    desk.sql("UPDATE crm.deals SET close_on = '2021-01-01'")
    note = "1 won deal is left out for lack of a date."
    async with desk.database.read() as connection:
        assert (await estimates.figures(connection, desk.ids["incident"]))["undated_deals"] == 1
        assert note in repr(await estimates.section(connection, desk.ids["incident"]))
    assert note in await desk.text(desk.tab)
    assert note in await desk.text(f"{desk.tab}/export.csv?by=item")
    earlier = asdict(await desk.damage())
    del earlier["undated_deals"]
    assert from_json(formulas.DamageEstimate, earlier).undated_note == ""


async def test_seats_count_when_they_were_unlocked_for_the_incident(desk: Desk) -> None:
    await desk.post(f"{desk.tab}/assumptions", version=1)
    with psycopg.connect(desk.dsn) as connection:
        agreement = damage_example.insert(connection, "plan_agreements", partner="Help Ltd", seats=3)
        for number in (1, 2, 3):
            damage_example.insert(connection, "plan_seats", agreement_id=agreement, number=number, user_id=uuid4())
    desk.sql("UPDATE crm.plan_seats SET incident_id = %s WHERE number < 3", desk.ids["incident"])
    desk.sql("UPDATE crm.plan_seats SET incident_id = NULL WHERE number = 1")
    assert (await desk.damage(at(25))).sums("seats") == {"EUR": 2 * 2 * 100_00}
    assert "3 seats" in await desk.text(PLAN)


async def test_the_sample_company_gives_sensible_figures(empty: Desk) -> None:
    with psycopg.connect(empty.dsn) as connection:
        load_company(connection, 1, datetime.now(UTC))
    async with empty.database.read() as reading:
        brief, day = [(await estimates.for_plan(reading, seconds)).estimate for seconds in (12, 8 * 3600)]
    assert brief is not None
    assert day is not None
    assert 0 < brief.sums("lost_orders", "staff")["EUR"] < 5_00
    assert 1_000_00 < day.loss["EUR"] < 10_000_00
    assert all(day.sums(item)["EUR"] for item in ("lost_orders", formulas.DELAYED, "credits", "staff"))
    assert min(len(day.customers), len(day.products)) > 5

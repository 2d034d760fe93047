"""docs/howto/emergency-desk.md: customers are told and heard while the site is gone, for any application."""

from __future__ import annotations

import shlex
import ssl

import httpx
import pytest

from tests.support.applications.odoo import Odoo, Session
from tests.support.docs.desk_day import AT_SITE, MAJOR, Day, day
from tests.support.postgres.cluster import binaries
from tests.support.sites.remedies import commands_in, faults_in, remedy_in
from tests.support.waiting import until
from threefold.features.desk_feed.desk_client import connected_desk
from threefold.kernel.protocols.desk_protocol import SendingSite, SiteHeartbeat
from threefold.settings.sections.sections import load

PAGE = "docs/howto/emergency-desk.md"
SHOP = """
    CREATE TABLE clients (id int, name text, mail text, phone text, firm text, quiet bool, card text);
    INSERT INTO clients VALUES (1, 'Ida Lind', 'ida@example.com', '', 'Nordwind', false),
        (2, 'Odd Vik', 'odd@example.com', '', '', false), (3, 'Bo Dahl', 'bo@example.com', '', '', true),
        (4, 'Kim Berg', '', '+49 30 1234567', '', false);
    CREATE TABLE sales AS SELECT 1 AS id, 1 AS client, 36500 AS total, current_date - 3 AS day"""
QUERIES = """
customers = "SELECT id, name, mail AS email, phone, firm AS company, quiet AS blocked FROM clients"
orders = "SELECT id, client AS customer_id, total AS amount, 'EUR' AS currency, day AS date FROM sales"
"""


async def protect_shop(today: Day, more: str = "") -> None:
    await today.here.primary.sql("CREATE DATABASE acme OWNER odoo")
    await today.here.primary.sql(SHOP, dbname="acme")
    await today.protect_site(queries=QUERIES + more)


@pytest.mark.slow
async def test_the_day_with_queries_of_the_settings() -> None:
    async with day() as today:
        await protect_shop(today)
        assert "--desk URL" in await today.run(f"threefold plan show {AT_SITE}", 1)
        await today.set_up_desk(PAGE)
        assert today.url in await today.run(f"threefold plan show {AT_SITE}", 1)
        await check_that_the_key_only_feeds(today)
        await today.live_through(await today.write_plan_and_invite())


async def check_that_the_key_only_feeds(today: Day) -> None:
    home = today.shell.home
    key = {"Authorization": f"Bearer {(home / 'dr/secrets/desk.key').read_text().strip()}"}
    tls = ssl.create_default_context(cafile=home / "srv/tls/fullchain.pem")
    async with httpx.AsyncClient(base_url=today.url, verify=tls, trust_env=False, timeout=60) as client:
        paths = {"/feed/state": 200, "/api/v1/contacts": 401, "/desk/issues.csv": 401}
        assert {path: (await client.get(path, headers=key)).status_code for path in paths} == paths
        for path in ("/feed/rows", "/feed/heartbeat"):
            assert (await client.post(path, headers={"Authorization": "Bearer guess"})).status_code == 403
    right = "SELECT has_column_privilege('threefold', 'clients', 'card', 'SELECT')"
    assert await today.here.primary.sql(right, dbname="acme") == [(False,)]


@pytest.mark.slow
async def test_the_day_with_odoo_and_then_the_loss_of_the_desk() -> None:
    async with day() as today:
        odoo = Odoo(today.shell.home)
        odoo.install()
        await odoo.set_up("acme", today.here.primary.server.port, binaries(MAJOR).bin_dir)
        await odoo.add_module("acme", "sale")
        async with odoo.running(), odoo.session("acme") as session:
            await sell(session)
            await today.protect_site(f"--files {odoo.settings}")
            guide = await today.set_up_desk(PAGE)
            emil = await today.write_plan_and_invite()
            await guide.rest()
        (report,) = today.shell.home.glob("desk/**/report.json")
        assert "a day without the site: " in report.read_text()
        incident = await today.live_through(emil)

        await today.recover_by(await today.lose("desk"), "desk")
        await today.check_results(emil, incident)
        assert "nothing has changed" in await today.run(f"threefold desk feed {AT_SITE}")


async def sell(session: Session) -> None:
    async def create(model: str, **values: object) -> int:
        return await session.call(model, "create", values)

    firm = await create("res.partner", name="Nordwind", is_company=True)
    ida = await create("res.partner", name="Ida Lind", email="Ida Lind <IDA@example.com>", parent_id=firm)
    await create("res.partner", name="Odd Vik", email="odd@example.com")
    await create("res.partner", name="Odd Vik, again", email="odd@example.com")
    await create("res.partner", name="Kim Berg", phone="+49 30 1234567")
    await create("res.partner", name="Archived", email="gone@example.com", active=False)
    await create("mail.blacklist", email="odd@example.com")  # a newsletter's opt-out stops no notice
    line = {"product_id": await create("product.product", name="Crane"), "price_unit": 36500}
    await create("sale.order", partner_id=ida, order_line=[[0, 0, line]])  # it stays a quotation
    order = await create("sale.order", partner_id=ida, order_line=[[0, 0, line]])
    await session.call("sale.order", "action_confirm", [order])


@pytest.mark.slow
async def test_the_schedule_feeds_and_reports_what_it_holds_back() -> None:
    async with day() as today:
        await protect_shop(today, 'every = "2s"\n')
        await today.set_up_desk(PAGE)
        ada = await today.phone(today.running["desk"].output)

        async def desk_says(text: str) -> bool:
            await ada.page.reload()
            return text in await ada.page.inner_text("main")

        await today.here.primary.sql("UPDATE clients SET quiet = true WHERE id = 2", dbname="acme")
        await until(lambda: desk_says("would reach 1 of 4"), "the scheduled feed")
        await today.here.primary.sql("DELETE FROM clients WHERE id > 1", dbname="acme")
        await until(lambda: desk_says("would remove 3 of 4 customers"), "the held feed")
        look, agree = commands_in(remedy_in(await check_site(today), "desk-feed"), "desk feed")
        assert "Nothing was sent" in await today.run(at_site(look))
        assert "--yes" in await today.run(f"threefold desk feed {AT_SITE}", 3)
        assert await desk_says("would reach 1 of 4")
        assert "3 removed" in await today.run(at_site(agree))

        desk = connected_desk(load(today.shell.home / "dr/threefold.toml"))
        await desk.beat(SendingSite("other", epoch=1, replaces=True), SiteHeartbeat("elsewhere", "1/1", 3600))
        (connect,) = commands_in(remedy_in(await check_site(today), "desk-away"), "desk connect")
        assert "is connected" in await today.run(at_site(connect))

        async def is_well() -> bool:  # a heartbeat can still bring the failure of a scheduled feed from before
            checked = await check_site(today)
            return faults_in(checked, "desk-away") == faults_in(checked, "desk-feed") == []

        await until(is_well, "a check without a fault of the desk")


async def check_site(today: Day) -> str:
    return (await today.shell.run(at_site(["check", "--json"]))).output


def at_site(words: list[str]) -> str:
    return f"threefold {shlex.join(words)} {AT_SITE}"

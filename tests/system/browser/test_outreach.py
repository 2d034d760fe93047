"""Customers are told about an incident, from the scope to a customer who opts out."""

from __future__ import annotations

import asyncio
import re
import urllib.request
from datetime import UTC, datetime
from uuid import UUID

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, crm_server
from tests.support.crm.smtp_server import smtp_server
from tests.support.waiting import observe, outlast
from threefold_crm.edge import invitations, read_only_state
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.readiness.incidents import incidents, resolution
from threefold_crm.readiness.outreach import outreach_messages
from threefold_crm.records import service as records

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def fill(tx) -> UUID:
    async def create(kind: str, **values):
        return (await records.create(tx, RECORD_TYPES[kind], values))["id"]

    await create("products", name="Label printer", sku="LP-1", price_cents=1)
    account = await create("accounts", name="Keller Logistics", country="DE", city="Bremen")
    maria = await create("contacts", full_name="Maria Keller", email="maria@example.com", account_id=account)
    await create("queries", contact_id=maria, subject="No labels", priority=1)
    await create("contacts", full_name="Jan <b>Berg</b>", email="jan@example.com", account_id=account)
    await create("contacts", full_name="Otto Out", email="otto@example.com", account_id=account, do_not_contact=True)
    await create("contacts", full_name="Far Away", email="far@example.com")
    return (await incidents.open_by_hand(tx, "site-lost", title="Power failure", began_at=datetime.now(UTC)))["id"]


async def see_the_notice(crm: CrmServer, browser: Browser, incident: UUID) -> None:
    """The customer's open page loses it when the incident is resolved."""
    [(contact,)] = await crm.cluster.sql("SELECT id FROM crm.contacts WHERE email = 'jan@example.com'")
    async with crm.database() as database:
        async with database.write(SYSTEM) as tx:
            token = (await invitations.invite_contact(tx, contact)).token
        async with crm.person(browser, token) as jan:
            await jan.page.clock.install()
            await jan.join()
            await expect(jan.page.locator("#notices")).to_contain_text("Dear Jan <b>Berg</b>,")
            await jan.check_layout("outreach-portal")
            await jan.check_accessibility()
            async with database.write(SYSTEM) as tx:
                await resolution.resolve(tx, incident)
            await jan.page.clock.fast_forward(30_000)
            await expect(jan.page.locator("#notices")).to_have_count(0)
            await expect(jan.page.get_by_role("heading", name="My issues")).to_have_count(1)


async def test_an_employee_tells_customers_in_waves_and_one_opts_out(browser: Browser) -> None:
    with smtp_server() as inbox:
        async with (
            crm_server(inbox.settings) as crm,
            crm.database() as database,
            crm.person(browser, await crm.invite_employee()) as emil,
        ):
            async with database.write(SYSTEM) as tx:
                incident = await fill(tx)
            page = emil.page
            await emil.join()
            await page.goto(f"/incidents/{incident}/outreach")
            await page.get_by_text("Change the scope").click()
            await page.get_by_label("Countries").fill("Germany")
            await emil.check_layout("outreach-scope")
            await emil.press("Save the scope")
            await expect(page.locator("#scope")).to_contain_text(re.compile(r"Customers in DE\s*Affected\s*3"))
            await page.get_by_label("Subject").fill("Service notice: {incident}")
            await page.get_by_label("Message", exact=True).fill("Dear {name},\n\nour answers take longer today.")
            await page.get_by_label("The next group starts").select_option("release")
            await emil.press("Preview")
            await expect(page.locator(".outreach-mail")).to_contain_text("Dear Maria Keller,")
            await emil.check_layout("outreach-preview")
            await emil.check_accessibility()
            await page.get_by_role("button", name="Start sending to 2").dblclick()
            await expect(page.get_by_role("button", name="Release group 3")).to_be_visible()
            await emil.check_layout("outreach-progress")
            await emil.check_accessibility()

            async with database.write(SYSTEM) as tx:
                await read_only_state.keep(tx, read_only_state.checked("maintenance", None))
            await outlast(2.5)
            async with database.write(SYSTEM) as tx:
                await outreach_messages.release(tx, incident, 1)
            await observe(2.5)
            assert len(inbox.received) == 1
            async with database.write(SYSTEM) as tx:
                await read_only_state.keep(tx, read_only_state.WRITABLE)
            await expect(page.locator("#progress")).to_contain_text("Finished")

            await page.get_by_role("link", name="Recipients and text").click()
            await expect(page.get_by_role("row", name="Jan <b>Berg</b>")).to_contain_text("Sent")
            await expect(page.get_by_role("row", name="Otto Out")).to_contain_text("opted out")
            await emil.check_layout("outreach-recipients")
            await emil.check_accessibility()
            async with page.expect_download() as download:
                await page.get_by_role("link", name="Export CSV").click()
            assert "jan@example.com" in (await (await download.value).path()).read_text()

            await see_the_notice(crm, browser, incident)
            links = [re.match(r"\s*<(.+?)>", each["List-Unsubscribe"])[1] for each in await inbox.wait_for(2)]
            async with crm.person(browser) as maria:
                await maria.page.goto(links[0])
                await maria.check_layout("outreach-opt-out")
                assert await crm.cluster.sql("SELECT count(*) FROM crm.contacts WHERE do_not_contact") == [(1,)]
                await maria.press("Opt out")
                await maria.sees_heading("You have opted out")
                assert maria.console_errors() == []
            (await asyncio.to_thread(urllib.request.urlopen, links[1], b"List-Unsubscribe=One-Click", 60)).close()
            assert await crm.cluster.sql("SELECT full_name FROM crm.contacts WHERE NOT do_not_contact") == [
                ("Far Away",)
            ]
            assert len(inbox.received) == 2
            assert emil.console_errors() == []

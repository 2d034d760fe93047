"""The cost of an outage in a browser: before, during and after an incident."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from tests.support.crm import damage_example
from threefold_crm.model.permissions import SYSTEM

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]
# Taps during the request, and after its answer, until the next page is there.
_TAPS = "button => { button.click(); setInterval(() => button.click(), 20); }"


async def test_the_damage_before_during_and_after_an_incident(crm: CrmServer, browser: Browser) -> None:
    async with crm.person(browser, await crm.invite_administrator()) as ada:
        await ada.join()
        await _estimate_for_the_plan(ada)
        incident = damage_example.load(crm.cluster.dsn())["incident"]
        page = ada.page
        await ada.open_live(f"/incidents/{incident}/damage")
        await expect(page.get_by_text("Estimated loss, so far")).to_be_visible()
        await page.wait_for_load_state()
        async with crm.database() as database, database.write(SYSTEM) as tx:
            await damage_example.resolve(tx, incident)
        await expect(page.locator("#fixed")).to_contain_text("Fixed")  # without a reload

        await _add_cost(ada, "Other cost, part of the estimate", "<b>Courier</b>", "1.250,50 €")
        await expect(page.get_by_text("have changed since this estimate was fixed")).to_be_visible()
        await ada.press("Compute again")
        await expect(page.locator("#by-customer tbody tr").first).to_contain_text("Bolt")
        await _add_cost(ada, "Actual: staff hours", "Time sheets", "2000")
        await expect(page.get_by_role("row", name="Staff hours € 1,960.00 € 2,000.00 € 40.00")).to_be_visible()
        await ada.check_layout("damage-incident")
        await ada.check_accessibility()
        async with page.expect_download() as download:
            await page.get_by_role("link", name="CSV by product").click()
        assert "No product" in Path(await (await download.value).path()).read_text()
        page.on("dialog", lambda dialog: dialog.accept())
        await ada.press("Remove <b>Courier</b>")
        await expect(page.get_by_text("<b>Courier</b>")).to_have_count(0)
        assert ada.console_errors() == []


async def _estimate_for_the_plan(ada: Person) -> None:
    page = ada.page
    await page.goto("/plan/damage")
    await ada.sees_heading("No estimate yet")
    await ada.check_layout("damage-empty")
    await page.get_by_role("link", name="Enter assumptions").click()
    await ada.sees_heading("Assumptions of the plan")
    for label, text in (("Other orders per hour", "1.000,00"), ("Employees", "12"), ("Cost of a staff hour", "x")):
        await page.get_by_label(label).fill(text)
    await ada.press("Save")
    await expect(page.get_by_text("Must be an amount like")).to_be_visible()
    await expect(page.get_by_label("Cost of a staff hour")).to_be_focused()
    await ada.check_layout("damage-assumptions")
    await ada.check_accessibility()
    await page.get_by_label("Cost of a staff hour").fill("35 €")
    await ada.press("Save")
    await page.get_by_label("Length of the outage").fill("1,5")
    await ada.press("Estimate")
    await expect(page.locator("#length")).to_have_text("1 h 30 min")
    await expect(page.locator("#loss")).to_have_text("about € 670")  # orders 300, lost work 315, one responder 52.50
    await expect(page.locator("#delayed")).to_have_text("about € 1,200")
    await ada.check_layout("damage-plan")


async def _add_cost(ada: Person, kind: str, label: str, amount: str) -> None:
    page = ada.page
    await page.get_by_role("link", name="Add a cost").click()
    await ada.sees_heading("Add a cost")
    await page.get_by_label("Kind").select_option(label=kind)
    await page.get_by_label("Description").fill(label)
    await page.get_by_label("Amount").fill(amount)
    await page.get_by_role("combobox", name="Account").fill("Bol")
    await page.get_by_role("option", name="Bolt").click()
    await page.get_by_role("button", name="Add", exact=True).evaluate(_TAPS)
    await expect(page.get_by_role("cell", name=label, exact=True)).to_be_visible()
    await page.reload()
    await expect(page.get_by_role("cell", name=label, exact=True)).to_have_count(1)

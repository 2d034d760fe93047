"""The employee's pages for many records: lists, views, bulk changes, recycle bin, duplicates and search."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def emil(crm: CrmServer, browser: Browser) -> AsyncIterator[Person]:
    async with crm.database() as database, database.write(SYSTEM) as tx:
        for name in ("Harbour", "Quarry", "Foundry"):
            account = await records.create(tx, RECORD_TYPES["accounts"], {"name": f"{name} Works", "city": "Hull"})
            deal = {"name": f"{name} deal", "account_id": account["id"], "value_cents": 50_000}
            await records.create(tx, RECORD_TYPES["deals"], deal)
    for name, phone in (("Zoë Quinn", ""), ("Zoe Quinn", "+44 1482 555 0101")):
        await crm.create("contacts", full_name=name, email="zoe@example.com", phone=phone)
    async with crm.person(browser, await crm.invite_employee()) as person:
        await person.join()
        yield person
        assert person.console_errors() == []


async def values(crm: CrmServer, query: str) -> list[object]:
    return [row[0] for row in await crm.cluster.sql(query)]


async def test_a_bulk_change_is_applied_and_undone(crm: CrmServer, emil: Person) -> None:
    page = emil.page
    stages = "SELECT stage FROM crm.deals WHERE deleted_at IS NULL ORDER BY name"
    await page.goto("/records/deals")
    for name in ("Harbour", "Quarry"):
        await page.get_by_role("row", name=f"{name} deal").get_by_role("checkbox").check()
    await expect(page.get_by_text("2 selected")).to_be_visible()
    await page.get_by_label("Action", exact=True).select_option("set:stage")
    await page.locator("#bulk-stage").select_option("proposal")
    await emil.check_accessibility()
    await emil.check_layout("employee-bulk")
    await page.get_by_role("button", name="Apply").click()
    await expect(page.get_by_text("2 deals changed.")).to_be_visible()
    assert await values(crm, stages) == ["lead", "proposal", "proposal"]
    await page.get_by_role("button", name="Undo").click()
    await expect(page.get_by_text("Undone.")).to_be_visible()
    await expect(page.locator("tbody").get_by_text("Proposal")).to_have_count(0)
    assert await values(crm, stages) == ["lead", "lead", "lead"]


async def test_a_list_is_filtered_saved_as_a_view_and_downloaded(emil: Person) -> None:
    page = emil.page
    await page.goto("/records/accounts")
    await page.get_by_text("Filter", exact=True).click()
    await page.get_by_label("Field", exact=True).select_option("name")
    await page.get_by_label("Comparison").select_option("starts")
    await page.get_by_label("Value").fill("Qua")
    await page.get_by_role("button", name="Apply filters").click()
    await expect(page.get_by_role("link", name="Name begins with Qua")).to_be_visible()
    await expect(page.locator("tbody tr")).to_have_count(1)
    await page.get_by_role("button", name="More list actions").click()
    async with page.expect_download() as download:
        await page.get_by_role("link", name="Download as CSV").click()
    text = Path(await (await download.value).path()).read_text()
    assert "Quarry Works" in text
    assert "Harbour Works" not in text
    await page.get_by_role("button", name="More list actions").click()
    await page.get_by_role("button", name="Save this view").click()
    await page.get_by_label("Name", exact=True).fill("Quarries")
    await page.get_by_role("dialog").get_by_role("button", name="Save").click()
    await page.wait_for_url("**view=**")
    await expect(page.get_by_role("heading", name="Quarries")).to_be_visible()
    await emil.check_accessibility()
    await emil.check_layout("employee-list")
    await page.goto("/records/accounts")
    await page.get_by_role("link", name="Quarries").click()
    await expect(page.locator("tbody tr")).to_have_count(1)


async def test_a_restored_record_includes_its_related_records(crm: CrmServer, emil: Person) -> None:
    page = emil.page
    deleted = "SELECT name FROM crm.deals WHERE deleted_at IS NOT NULL"
    await page.goto("/records/accounts")
    await page.get_by_role("link", name="Foundry Works").click()
    await page.wait_for_load_state()
    await page.get_by_role("button", name="More actions").click()
    await page.get_by_role("button", name="Move to the recycle bin").click()
    await page.wait_for_url("**/records/accounts")
    await expect(page.get_by_text("Account moved to the recycle bin.")).to_be_visible()
    assert await values(crm, deleted) == ["Foundry deal"]
    await page.goto("/bin?kind=accounts")
    await emil.check_accessibility()
    await emil.check_layout("employee-bin")
    await page.get_by_role("button", name="Restore “Foundry Works”").click()
    await expect(page.get_by_text("Account restored, with everything that was deleted with it.")).to_be_visible()
    await expect(page.get_by_text("No deleted accounts")).to_be_visible()
    assert await values(crm, deleted) == []


async def test_duplicates_are_merged_and_the_merge_is_undone(crm: CrmServer, emil: Person) -> None:
    page = emil.page
    contacts = (
        "SELECT full_name || phone FROM crm.contacts WHERE email = 'zoe@example.com' AND deleted_at IS NULL ORDER BY id"
    )
    before = await values(crm, contacts)
    await page.goto("/duplicates?kind=contacts")
    await emil.check_accessibility()
    await page.get_by_role("link", name="Compare “Zoe Quinn” with the oldest").click()
    await expect(page.get_by_role("heading", name="Merge contacts")).to_be_visible()
    phone = page.get_by_role("group", name="Phone")
    await expect(phone.get_by_role("radio").nth(1)).to_be_checked()  # the first contact has no phone number
    await emil.check_accessibility()
    await emil.check_layout("employee-merge")
    await page.get_by_role("button", name="Merge", exact=True).click()
    await expect(page.get_by_text("The contacts were merged.")).to_be_visible()
    assert await values(crm, contacts) == ["Zoë Quinn+44 1482 555 0101"]
    await page.get_by_role("button", name="Undo").click()
    await expect(page.get_by_text("Merge undone.")).to_be_visible()
    assert await values(crm, contacts) == before


async def test_a_deal_is_created_with_the_keyboard_and_an_account_search(crm: CrmServer, emil: Person) -> None:
    page = emil.page
    await page.goto("/queue")
    await page.keyboard.press("/")
    await page.keyboard.type("harb")
    await expect(page.locator("#search-found").get_by_text("Harbour Works")).to_be_visible()
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", name="Results for “harb”")).to_be_visible()
    await emil.check_accessibility()
    await emil.check_layout("employee-search")
    await page.goto("/records/deals/new")
    await emil.check_accessibility()
    await page.get_by_role("button", name="Save").click()
    await expect(page.locator("#f-name-error")).to_have_text("Please fill in this field")
    await page.get_by_label("Name").fill("New pier")
    await page.get_by_label("Value").fill("1.299,50")
    await page.get_by_role("combobox", name="Account").focus()
    await page.keyboard.type("harb")
    await expect(page.get_by_role("option", name="Harbour Works")).to_be_visible()
    await page.keyboard.press("ArrowDown")
    await page.keyboard.press("Enter")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("heading", name="New pier")).to_be_visible()
    assert await values(crm, "SELECT value_cents FROM crm.deals WHERE name = 'New pier'") == [129_950]


async def test_long_values_are_complete_on_a_narrow_screen(crm: CrmServer, emil: Person) -> None:
    await crm.create("contacts", full_name="Maximiliane", email="maximiliane.featherstonehaugh@customers.example.com")
    await emil.page.goto("/records/contacts")
    await expect(emil.page.get_by_role("link", name="Maximiliane", exact=True)).to_be_visible()
    await emil.check_layout("employee-contacts")

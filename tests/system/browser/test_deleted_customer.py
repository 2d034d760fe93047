"""Deleting an active customer on a phone: the question, what the customer reads, the search, and the restoration."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from tests.support.crm.mail_samples import deliver, message

pytestmark = pytest.mark.asyncio(loop_scope="module")
PHONE = {"width": 360, "height": 640}
DELETED = "SELECT full_name FROM crm.contacts WHERE deleted_at IS NOT NULL ORDER BY 1"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def emil(crm: CrmServer, browser: Browser) -> AsyncIterator[Person]:
    async with crm.person(browser, await crm.invite_employee(), viewport=PHONE) as person:
        await person.join()
        yield person


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def carla(crm: CrmServer, browser: Browser) -> AsyncIterator[Person]:
    async with crm.person(browser, await crm.invite_customer("Carla <i>Berg"), viewport=PHONE) as person:
        await person.join()
        yield person


async def test_deleting_a_customer_with_a_login_asks_first(crm: CrmServer, emil: Person, carla: Person) -> None:
    await carla.page.goto("/report")
    ((contact,),) = await crm.cluster.sql("SELECT id FROM crm.contacts")
    await emil.page.goto(f"/records/contacts/{contact}")
    dialog = emil.page.get_by_role("dialog")
    for answer in ("Cancel", "Move to the recycle bin"):
        await emil.press("More actions")
        await emil.press("Move to the recycle bin")
        await expect(dialog).to_contain_text("Carla <i>Berg has a login for the portal.")
        assert await crm.cluster.sql(DELETED) == []
        await dialog.get_by_role("button", name=answer).click()
    await expect(emil.page.get_by_text("Contact moved to the recycle bin.")).to_be_visible()


async def test_the_customer_sees_why_a_report_is_refused(carla: Person) -> None:
    page = carla.page
    await page.get_by_label("Subject").fill("The door is stuck")
    await page.get_by_label("Description").fill("It does not open.")
    await page.get_by_role("button", name="Send", exact=True).click()
    note = page.locator("[data-form-note]")
    await expect(note).to_contain_text("your customer account is closed: please call us")
    await expect(note).to_be_in_viewport(ratio=1)
    for path in ("/", "/report"):
        await page.goto(path)
        await expect(page.get_by_text("Your customer account is closed.")).to_be_in_viewport(ratio=1)
    await expect(page.get_by_label("Subject")).to_have_value("The door is stuck")
    await carla.check_layout("customer-closed")


async def test_the_search_leads_to_the_bin_and_restoring_files_the_mail(crm: CrmServer, emil: Person) -> None:
    async with crm.database() as database:
        await deliver(database, message(sender="carla@example.com"))
    await crm.create("contacts", full_name="Typed Again", email="carla@example.com")
    page = emil.page
    await page.get_by_label("Search everything").fill("berg")
    await expect(page.locator("#search-found")).to_contain_text("In the recycle bin")
    await page.goto("/search?q=unknown")
    await page.get_by_role("link", name="Search the recycle bin").click()
    await emil.sees_heading("No deleted contacts found")
    await page.get_by_label("Search the recycle bin").fill("berg")
    await page.keyboard.press("Enter")
    await expect(page.locator("#bin-rows")).to_contain_text("Carla")
    await emil.check_layout("bin-search")
    await page.goto("/search?q=berg")
    await emil.check_layout("search-deleted")
    await page.get_by_role("region", name="In the recycle bin").get_by_role("link").click()
    await emil.sees_heading("Carla")
    await emil.press("Restore")
    await expect(page.get_by_text("Filed 1 e-mail that arrived")).to_be_visible()
    await expect(page.get_by_role("link", name="Compare and merge with Typed Again")).to_be_visible()
    await emil.check_layout("contact-restored")


async def test_deleting_many_names_the_active_customers(crm: CrmServer, emil: Person) -> None:
    page = emil.page
    await page.goto("/records/contacts")
    for box in await page.locator("[data-pick]").all():
        await box.check()
    await page.locator("#bulk-do").select_option("delete")
    await page.get_by_role("region", name="Bulk actions").get_by_role("button", name="Apply").click()
    dialog = page.get_by_role("dialog", name="Delete 2 contacts?")
    await expect(dialog).to_contain_text("Berg has 1 open issue and a login")
    await expect(dialog).not_to_contain_text("Typed Again")
    assert await crm.cluster.sql(DELETED) == []
    await emil.check_accessibility()
    await emil.check_layout("delete-question")
    await dialog.get_by_role("button", name="Move to the recycle bin").click()
    await expect(page.get_by_text("2 contacts moved to the recycle bin.")).to_be_visible()
    await emil.press("Undo")
    await expect(page.locator("[data-pick]")).to_have_count(2)
    assert emil.console_errors() == []

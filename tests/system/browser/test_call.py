"""Taking a call, notes on accounts, and typed dates, prices and names, in a browser in Berlin's time zone."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from tests.support.waiting import pass_midnight

pytestmark = pytest.mark.asyncio(loop_scope="module")

BERLIN = ZoneInfo("Europe/Berlin")
ISSUE = re.compile(r"/records/queries/")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def emil(crm: CrmServer, browser: Browser) -> AsyncIterator[Person]:
    async with crm.person(browser, await crm.invite_administrator(), timezone_id=BERLIN.key) as person:
        await person.join()
        yield person
        assert person.console_errors() == []


async def test_a_call_takes_at_most_five_clicks(crm: CrmServer, emil: Person) -> None:
    account = await crm.create("accounts", name="Nordwind Logistik")
    anna = await crm.create("contacts", full_name="Anna Berg", phone="+49 30 1234567", account_id=account["id"])
    await crm.create("queries", contact_id=anna["id"], subject="The invoice is wrong")
    page, keys = emil.page, emil.page.keyboard
    await page.goto("/records/products")
    emil.clicks = 0
    await page.get_by_role("link", name="Take a call").click()
    await expect(page.get_by_label("Who is calling?")).to_be_focused()
    await page.wait_for_load_state()
    await keys.type("030/123")
    await page.get_by_text("Anna Berg").click()
    await expect(page.get_by_text("The invoice is wrong")).to_be_visible()
    await expect(page.get_by_label("Subject")).to_be_focused()
    await keys.type("Parcel is late")
    await keys.press("Tab")
    await keys.type("She needs it by Monday.")
    await page.get_by_label("High").click()
    pass_midnight(BERLIN)
    for text in ("Ask the carrier", "tomorrow 9:00"):
        await keys.press("Tab")
        await keys.type(text)
    tomorrow = (datetime.now(BERLIN) + timedelta(days=1)).replace(hour=9, minute=0, second=0, microsecond=0)
    await expect(page.get_by_text(f"Read as {tomorrow:%A, %-d %B %Y}, 09:00 (Europe/Berlin)")).to_be_visible()
    await emil.check_layout("call")
    await emil.check_accessibility()
    await emil.press("Save call")
    await page.wait_for_url(ISSUE)
    assert emil.clicks == 4
    saved = await crm.cluster.sql(
        "SELECT q.contact_id, q.body, q.priority, t.subject, t.due_at FROM crm.queries q"
        " JOIN crm.tasks t ON t.record_id = q.id WHERE q.subject = 'Parcel is late'"
    )
    assert saved == [(anna["id"], "She needs it by Monday.", 2, "Ask the carrier", tomorrow)]


async def test_an_unknown_caller_is_entered_in_place_and_an_unclear_date_is_refused(
    crm: CrmServer, emil: Person
) -> None:
    page = emil.page
    await page.goto("/call")
    await page.get_by_label("Who is calling?").fill("0999 1")
    await page.reload()  # the number of a restored draft must not stay behind
    await expect(page.get_by_label("Who is calling?")).to_have_value("0999 1")
    await page.get_by_label("Who is calling?").fill("0171 998877")
    await expect(page.get_by_text("No contact matches.")).to_be_visible()
    await page.get_by_label("Subject").fill("Wants a catalogue")
    await page.get_by_label("Follow up on").fill("03/04")
    await emil.press("Save call")
    await expect(page.locator("#follow_up-error")).to_contain_text("3 April or 4 March")
    await emil.check_layout("call-new")
    await page.get_by_label("Follow up on").fill("3 April 2031")
    await emil.press("Save call")
    await page.wait_for_url(ISSUE)
    saved = await crm.cluster.sql(
        "SELECT c.phone, c.email, t.due_at FROM crm.queries q JOIN crm.contacts c ON c.id = q.contact_id"
        " JOIN crm.tasks t ON t.record_id = q.id WHERE q.subject = 'Wants a catalogue'"
    )
    assert saved == [("0171 998877", "", datetime(2031, 4, 3, 17, tzinfo=BERLIN))]


async def test_a_draft_keeps_the_caller_and_the_issue(crm: CrmServer, emil: Person) -> None:
    contact = await crm.create("contacts", full_name="Dora Draft")
    case = await crm.create("queries", contact_id=contact["id"], subject="An old matter")
    page = emil.page
    await page.goto("/call")
    await page.get_by_label("Who is calling?").fill("dora")
    await page.get_by_text("Dora Draft").click()
    await page.get_by_text("An old matter").click()
    await page.get_by_label("What the caller said").fill("Still waiting.")
    await page.reload()
    await expect(page.get_by_label("An old matter")).to_be_checked()
    await expect(page.get_by_label("Dora Draft")).to_be_checked()
    await emil.press("Save call")
    await page.wait_for_url(f"**/records/queries/{case['id']}")
    await expect(page.get_by_text("Still waiting.")).to_be_visible()


async def test_a_call_without_a_connection_waits_in_the_outbox(crm: CrmServer, emil: Person) -> None:
    contact = await crm.create("contacts", full_name="Otto Offline", phone="+49 40 7654321")
    page = emil.page
    await page.goto("/call")
    crm.kill()
    await page.get_by_label("Who is calling?").fill("040 7654321")
    await expect(page.get_by_text("The search is not available.")).to_be_visible()
    await page.get_by_label("Subject").fill("Taken offline")
    await page.get_by_label("Follow up on").fill("in 2 hours")
    typed = datetime.now(UTC)
    await emil.press("Save call")
    await expect(page.locator("[data-form-note]")).to_contain_text("saved on this device")
    await crm.start()
    await page.evaluate("dispatchEvent(new Event('online'))")
    await expect(page.get_by_text("Sent: Taken offline")).to_be_visible()
    await expect(page.locator("[data-form-note]")).to_be_hidden()
    ((caller, due),) = await crm.cluster.sql(
        "SELECT q.contact_id, t.due_at FROM crm.queries q JOIN crm.tasks t ON t.record_id = q.id"
        " WHERE q.subject = 'Taken offline'"
    )
    assert caller == contact["id"]
    assert timedelta(minutes=119) < due - typed <= timedelta(hours=2)


async def test_an_edit_shows_local_time_and_leaves_it_unchanged(crm: CrmServer, emil: Person) -> None:
    due = datetime(2031, 10, 26, 1, 30, 45, tzinfo=UTC)  # in the hour that Berlin's clocks show twice
    task = await crm.create("tasks", subject="Exact", due_at=due)
    page = emil.page
    for label, text, saved in (
        ("Subject", "Renamed", due),
        ("Due at", "1.7.2031 14.30", datetime(2031, 7, 1, 12, 30, tzinfo=UTC)),
    ):
        await page.goto(f"/records/tasks/{task['id']}/edit")
        await expect(page.get_by_label("Due at")).to_have_value("26 Oct 2031, 02:30")
        await page.get_by_label(label).fill(text)
        await emil.press("Save")
        await expect(page.locator("#toasts")).to_contain_text("Saved.")
        assert await crm.cluster.sql("SELECT due_at FROM crm.tasks WHERE id = %s", [task["id"]]) == [(saved,)]


async def test_a_refused_form_keeps_all_that_was_typed(emil: Person) -> None:
    page = emil.page
    await page.goto("/records/queries/new")
    await page.get_by_label("Subject").fill("x" * 201)
    await page.get_by_role("combobox", name="Customer").fill("Nobody Known")
    await emil.press("Save")
    await expect(page.locator("#f-subject-error")).to_contain_text("201 characters")
    await page.get_by_label("Subject").fill("Short")
    await emil.press("Save")
    await expect(page.locator("#f-contact_id-error")).to_contain_text("Please choose a customer")
    await expect(page.get_by_role("combobox", name="Customer")).to_have_value("Nobody Known")

    await page.goto("/records/products/new")
    await page.get_by_label("Price").fill("1.234,5")
    await expect(page.get_by_text("Read as 1,234.50")).to_be_visible()
    await page.get_by_label("Price").fill("0.125")
    await emil.press("Save")
    await expect(page.get_by_text("Has more than two decimals.")).to_be_visible()
    await emil.check_layout("typed-price")


async def test_a_filter_reads_a_typed_day_or_refuses_it(emil: Person) -> None:
    page = emil.page
    await page.goto("/admin/audit/changes")
    await page.get_by_label("From").fill("24.13.")
    await emil.press("Show")
    await expect(page.get_by_text("Is not a day of the calendar.")).to_be_visible()
    await page.get_by_label("From").fill("24.12.2025")
    await emil.press("Show")
    await page.wait_for_url(re.compile("since=2025-12-24&until=$"))


async def test_a_note_is_added_to_an_account_and_deleted(crm: CrmServer, emil: Person) -> None:
    account = await crm.create("accounts", name="Südwind")
    page = emil.page
    await page.goto(f"/records/accounts/{account['id']}")
    await expect(page.get_by_text("There are no notes yet.")).to_be_visible()
    await page.get_by_label("New note").fill("Closed on Fridays.\nAsk for Ms Sand.")
    await emil.press("Add note")
    await expect(page.locator("#note-list")).to_contain_text("Ask for Ms Sand.")
    await emil.check_layout("account-notes")
    await emil.check_accessibility()
    await page.locator("#note-list").get_by_role("button", name="Delete").click()
    await expect(page.get_by_text("There are no notes yet.")).to_be_visible()
    await emil.press("Undo")
    await expect(page.locator("#note-list")).to_contain_text("Ask for Ms Sand.")


async def test_a_past_version_is_found_by_a_typed_time(crm: CrmServer, emil: Person) -> None:
    account = await crm.create("accounts", name="Westwind")
    page = emil.page
    await page.goto(f"/records/accounts/{account['id']}")
    await emil.press("View past version")
    for typed, at in (("1.7.2025 14.30", "2025-07-01T12%3A30"), ("2 Jan 2025 9am", "2025-01-02T08%3A00")):
        await page.get_by_label("Day and time").fill(typed)
        await page.keyboard.press("Enter")
        await page.wait_for_url(re.compile(rf"\?at={at}%3A00Z$"))
    await expect(page.get_by_label("Day and time")).to_have_value("2 Jan 2025, 09:00")

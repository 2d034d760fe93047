"""An incident in a browser, from its opening to its review."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.phone import check_first_screen, on_a_phone
from tests.support.browser.world import CrmServer, Person
from tests.support.sites.incident_samples import entry, site_failure, write_plan
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.incidents import filed_timeline
from threefold_crm.readiness.plan import seats

pytestmark = pytest.mark.asyncio(loop_scope="module")
ACTIVE_SEATS = "SELECT count(*) FROM crm.plan_seats s JOIN crm.users u ON u.id = s.user_id WHERE u.active"


async def file(crm: CrmServer, *entries: dict[str, Any]) -> None:
    async with crm.database() as database, database.write(SYSTEM) as tx:
        await filed_timeline.file_entries(tx, entries)


async def check(person: Person, name: str) -> None:
    await person.check_layout(name)
    await person.check_accessibility()


async def test_an_incident_from_its_opening_to_its_review(crm: CrmServer, browser: Browser) -> None:
    async with crm.database() as database:
        await write_plan(database)
    account = await crm.create("accounts", name="Nordwind")
    anna = await crm.create(
        "contacts", full_name="Anna Berg", email="anna@example.com", language="de", account_id=account["id"]
    )
    case = await crm.create("queries", contact_id=anna["id"], subject="Rechnung 7")
    async with (
        crm.person(browser, await crm.invite_administrator(), timezone_id="Europe/Berlin") as ada,
        crm.person(browser, await crm.invite_employee()) as emil,
    ):
        await ada.join()
        await emil.join()
        requested: list[str] = []
        emil.page.on("request", lambda request: requested.append(request.url))
        await emil.page.goto(f"/records/queries/{case['id']}")
        await emil.page.get_by_label("Reply", exact=True).fill("Guten Tag!")
        assert not [url for url in requested if "/incidents" in url]
        incident = await open_and_lead(crm, ada)
        await lead_on_a_phone(ada)
        await answer_with_scripts(emil)
        await move_calls(crm, ada, incident)
        await read_without_writes(crm, ada)
        await resolve_and_review(crm, ada, incident)
        await expect(emil.page.locator("[data-incidents]")).to_be_hidden()
        await expect(emil.page.get_by_text("First answer")).to_have_count(0)
        assert ada.console_errors() == emil.console_errors() == []


async def open_and_lead(crm: CrmServer, ada: Person) -> UUID:
    page = ada.page
    await page.goto("/plan")
    await check_first_screen(page.get_by_role("link", name="Open an incident"), page.get_by_role("link", name="4567"))
    await page.goto("/incidents")
    await ada.sees_heading("No incidents")
    await page.get_by_role("link", name="Open an incident").click()
    await page.get_by_label("Scenario").select_option("site-lost")
    await page.get_by_label("Title").fill("Power failure")
    await page.get_by_label("What happened").fill("The hall at north has no power.")
    await ada.press("Open the incident")
    await ada.sees_heading("Power failure")
    await expect(page.get_by_role("link", name="+49 (0)30 123-4567")).to_have_attribute("href", "tel:+49301234567")
    await page.get_by_label("Next update to customers").fill("in 30 min")
    await ada.press("Set the time")
    await expect(page.locator("#incident-customers")).to_contain_text("Next update:")
    await page.get_by_label("New step").fill("Order a generator")
    await ada.press("Add the step")
    await page.get_by_label("Owner of: Order a generator").fill("Ida Lead")
    await page.keyboard.press("Enter")
    await expect(page.locator("#incident-timeline")).to_contain_text("Assigned to Ida Lead")
    await page.get_by_role("button", name=re.compile("Done ?: Call the board")).click()
    await page.get_by_label("New entry").fill("We work from south today.")
    await page.get_by_role("radio", name="Decision").check()
    await ada.press("Add to the timeline")
    await expect(page.locator("#incident-facts")).to_contain_text("We work from south today.")

    late = site_failure(uuid4(), datetime.now(UTC) - timedelta(minutes=5))
    await file(crm, late[4])
    await file(crm, *late[:3])
    in_order = "Done: Call the board.*Assigned to Ida Lead.*South accepts.*is ordered.*at north does not answer"
    await expect(page.locator("#incident-timeline")).to_contain_text(re.compile(in_order, re.DOTALL))
    await page.get_by_role("link", name="Edit").click()
    await page.get_by_label("What happened").fill("A cable is cut.")
    await ada.press("Save")
    await expect(page.locator("#incident-facts")).to_contain_text("A cable is cut.")
    return UUID(page.url.rpartition("/")[2])


async def lead_on_a_phone(ada: Person) -> None:
    page = ada.page
    await page.goto("/plan")
    go_to = page.get_by_role("link", name="Go to “Power failure”")
    await check_first_screen(go_to)
    async with on_a_phone(page):
        await go_to.click()
        await ada.sees_heading("Power failure")
        calls, tell, number = (page.get_by_role("link", name=each) for each in ("Move the calls", "Tell the", "4567"))
        await check_first_screen(page.get_by_text("Next: Order a generator"), calls, tell, number)
        await ada.check_accessibility()
        await ada.press("Mark as done")
        await expect(page.locator("#incident-next")).to_contain_text("No step is open.")
        await calls.click()
        await expect(page.get_by_role("button", name="Move to the second centre")).to_be_in_viewport()
        await tell.click()
        await ada.sees_heading("Tell the customers")
        await check_first_screen(page.get_by_label("Subject"))
    await page.get_by_role("link", name="Overview").click()
    await ada.sees_heading("Next steps")


async def answer_with_scripts(emil: Person) -> None:
    page = emil.page
    await expect(page.get_by_role("link", name="Incident: Power failure")).to_be_visible()
    await expect(page.locator("[data-text]")).to_contain_text(re.compile(r"Sie .*\d\d:\d\d"))
    await emil.press("Use in the reply")
    filled = re.compile(r"^Guten Tag!\n\nHallo Anna von Nordwind, zu Rechnung 7: ")
    await expect(page.get_by_label("Reply", exact=True)).to_have_value(filled)
    await emil.check_layout("incident-beside-an-issue")
    await page.goto("/call")
    await expect(page.get_by_text("Hello [first name], about [issue]: Power failure.")).to_be_visible()
    await page.get_by_label("Who is calling?").fill("030 555")
    await page.get_by_label("Company").fill("Newco")
    await expect(page.get_by_text("We will tell Newco more")).to_be_visible()
    await page.get_by_label("Subject").fill("No delivery")
    await page.get_by_role("button", name="Add to the call's text").first.click()
    asked = []
    page.once("dialog", lambda dialog: (asked.append(dialog.message), dialog.dismiss())[1])
    await emil.press("Save call")
    assert asked == ["The text still has the gaps [first name], [issue]. Go on anyway?"]
    await expect(page.get_by_label("What the caller said")).to_be_focused()
    await page.get_by_label("What the caller said").clear()
    await page.get_by_label("Who is calling?").fill("Anna")
    await page.get_by_text("Anna Berg").click()
    await page.get_by_text("Rechnung 7").click()
    await expect(page.get_by_text("Hallo Anna von Nordwind, zu Rechnung 7")).to_be_visible()
    await emil.press("Add to the call's text")
    await expect(page.get_by_label("What the caller said")).to_have_value(re.compile(r"^Hallo Anna"))
    await emil.check_layout("incident-in-a-call")


async def move_calls(crm: CrmServer, ada: Person, incident: UUID) -> None:
    ada.page.on("dialog", lambda dialog: dialog.accept())
    await ada.press("Move to the second centre")
    await expect(ada.page.locator("#incident-calls")).to_contain_text("Not carried out yet")
    await check(ada, "incident")
    await file(crm, entry(incident, datetime.now(UTC), "calls", "Calls are moved.", to="second", ok=True))
    await expect(ada.page.locator("#incident-calls")).to_contain_text("Calls go to the second centre")


async def read_without_writes(crm: CrmServer, ada: Person) -> None:
    await crm.cluster.sql("ALTER SYSTEM SET default_transaction_read_only = on")
    await crm.cluster.sql("SELECT pg_reload_conf()")
    await expect(ada.page.get_by_text("write notes and decisions there")).to_be_visible()
    await crm.cluster.sql("ALTER SYSTEM RESET default_transaction_read_only")
    await crm.cluster.sql("SELECT pg_reload_conf()")
    await expect(ada.page.get_by_text("write notes and decisions there")).to_be_hidden()


async def resolve_and_review(crm: CrmServer, ada: Person, incident: UUID) -> None:
    page = ada.page
    async with crm.database() as database, database.write(SYSTEM) as tx:
        await seats.unlock_seats(tx, incident)
    assert await crm.cluster.sql(ACTIVE_SEATS) == [(2,)]
    await page.get_by_role("link", name="Resolve").click()
    await page.wait_for_load_state()
    await expect(page.get_by_text("Calls still go to the second centre.")).to_be_visible()
    await ada.press("Resolve anyway")
    await ada.sees_heading("Against the plan's objectives")
    assert await crm.cluster.sql(ACTIVE_SEATS) == [(0,)]
    await expect(page.get_by_role("row", name="Time until service is restored")).to_contain_text(
        re.compile(r"14 s\s*Met")
    )
    for label, typed in (("New action", "Test the generator"), ("Owner", "Ida Lead"), ("Due on", "in 2 weeks")):
        await page.get_by_label(label, exact=True).fill(typed)
    await ada.press("Add the action")
    await expect(page.locator("#review-actions")).to_contain_text("Test the generator")
    await page.get_by_label("Causes").fill("A digger cut the cable.")
    await check(ada, "incident-review")
    await ada.press("Complete the review")
    await expect(page.locator("#incident-head")).to_contain_text("Reviewed")
    async with page.expect_download() as download:
        await page.get_by_role("link", name="PDF").click()
    assert (await (await download.value).path()).read_bytes().startswith(b"%PDF")
    await page.goto("/incidents")
    await expect(page.get_by_text("service restored after 14 s · 1 open action")).to_be_visible()
    await ada.check_layout("incidents")

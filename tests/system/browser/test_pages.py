"""The pages with the sample company and with long texts: layout, toasts, numbers, the history, and customers' words."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import psycopg
import pytest
import pytest_asyncio
from playwright.async_api import Browser, Dialog, ViewportSize, expect

from tests.support.browser.internals import INTERNALS, expect_no_internals
from tests.support.browser.phone import check_first_screen
from tests.support.browser.world import CrmServer, Person
from tests.support.crm.set_aside import SET_ASIDE_SQL
from tests.support.waiting import pass_midnight
from threefold_crm.cases import saved_replies
from threefold_crm.mail_in import filing
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.request_context import RecordChange, Row
from threefold_crm.sample.company import ADMINISTRATOR, load_company

pytestmark = pytest.mark.asyncio(loop_scope="module")

LONG = "Donaudampfschifffahrtsgesellschaftskapitän" * 2 + " and a very long rest of the text," * 3
WIDE, NARROW = ViewportSize(width=1280, height=800), ViewportSize(width=360, height=740)
# The controls that a click would reach, now or after scrolling down. Each is named by its address, title or text.
REACHABLE = """() => [...document.querySelectorAll("a, button")].filter(control => {
    const box = control.getBoundingClientRect(), x = box.left + box.width / 2, y = box.top + box.height / 2;
    return !control.closest(".toast") && (y >= innerHeight - 1 || control.contains(document.elementFromPoint(x, y)));
}).map(control => control.href || control.title || control.textContent)"""


@dataclass
class Company:
    """The sample company, its administrator, and one record of each type with long texts."""

    ada: Person
    long: dict[str, Row]

    def path(self, kind: str) -> str:
        return f"/records/{kind}/{self.long[kind]['id']}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def company(crm: CrmServer, browser: Browser) -> AsyncIterator[Company]:
    def load() -> None:
        with psycopg.connect(crm.cluster.dsn()) as connection:
            load_company(connection, 7, datetime.now(UTC))

    await asyncio.to_thread(load)
    long = await _long_records(crm)
    async with crm.person(browser, await crm.invite_administrator(*ADMINISTRATOR)) as ada:
        await ada.join()
        yield Company(ada, long)
        assert ada.console_errors() == []


async def _long_records(crm: CrmServer) -> dict[str, Row]:
    rows: dict[str, Row] = {}
    address = f"{'a' * 60}@{'b' * 60}.example"
    async with crm.database() as database, database.write(SYSTEM) as tx:

        async def make(of: str, **values: Any) -> Any:
            rows[of] = await records.create(tx, RECORD_TYPES[of], values)
            return rows[of]["id"]

        team = await make("teams", name=LONG, description=LONG)
        user = await make("users", full_name=LONG, email=address, role="employee", team_id=team)
        account = await make("accounts", name=LONG, industry=LONG, city=LONG, employees=10_000_000)
        contact = await make(
            "contacts", full_name=LONG, email=address, role=LONG, account_id=account, other_phones=["1" * 40, "2" * 40]
        )
        await make("products", name=LONG, sku="S" * 60, category=LONG, price_cents=10**12)
        case = {"subject": LONG, "body": LONG, "contact_id": contact, "assignee_id": user}
        await make("interactions", contact_id=contact, query_id=await make("queries", **case), body=LONG * 5)
        await make("requests", **case, kind="complaint", status="in progress")
        await make("tasks", subject=LONG, assignee_id=user)
        await make("deals", name=LONG, account_id=account, value_cents=10**14, stage="negotiation", owner_id=user)
    return rows


async def test_last_weeks_numbers_are_one_click_away(crm: CrmServer, company: Company) -> None:
    pass_midnight()
    ada, page = company.ada, company.ada.page
    ((new,),) = await crm.cluster.sql(
        "SELECT count(*) FROM (SELECT created_at FROM crm.queries UNION ALL SELECT created_at FROM crm.requests) c,"
        " crm.office WHERE date_trunc('week', c.created_at AT TIME ZONE zone)"
        " = date_trunc('week', now() AT TIME ZONE zone) - interval '7 days'"
    )
    for size, start in ((NARROW, "/queue"), (WIDE, company.path("queries")), (WIDE, "/admin/read-only")):
        await page.set_viewport_size(size)
        await page.goto(start)
        link = page.get_by_role("link", name="Numbers", exact=True)
        await expect(link).to_be_in_viewport()
        ada.clicks = 0
        await link.click()
        await expect(page.locator("#chosen-week h2")).to_contain_text("Last week")
        await expect(page.locator("#chosen-week .figure").first).to_have_text(str(new))
        await expect(page.locator("#chosen-week")).to_be_in_viewport(ratio=1)
        assert ada.clicks == 1
    await ada.check_accessibility()
    await ada.check_layout("numbers")
    async with page.expect_download() as download:
        await page.get_by_role("link", name="Export by person").click()
    assert "Bilal Siddiqui" in (await (await download.value).path()).read_text()


async def test_tables_fit_with_long_texts(company: Company) -> None:
    lists = [f"/records/{name}" for name in company.long]
    admin = [f"/admin/{name}" for name in ("people", "teams", "policies", "audit/changes")]
    for path in (*lists, *admin, "/queue", f"/numbers?week={datetime.now(UTC).date()}"):
        await company.ada.page.goto(path)
        await company.ada.check_layout("long" + path.partition("?")[0].replace("/", "-"))


async def test_the_menu_has_a_dozen_entries_and_counts_set_aside_mail(crm: CrmServer, company: Company) -> None:
    page, menu = company.ada.page, company.ada.page.get_by_role("navigation", name="Main")
    await page.set_viewport_size(WIDE)
    for path, entries in (("/admin/read-only", 13), ("/queue", 12)):
        await company.ada.open_live(path)
        await expect(menu.get_by_role("link")).to_have_count(entries)
        await expect(menu.locator("[aria-current]:visible")).to_be_in_viewport(ratio=1)
    await menu.locator("summary").press("Enter")
    await expect(menu.get_by_role("link")).to_have_count(29)

    await expect(page.locator("[data-set-aside]")).to_have_attribute("data-set-aside", "0")
    await expect(menu.get_by_role("link", name="Incoming mail", exact=True)).to_be_visible()
    async with crm.database() as database, database.write(SYSTEM) as tx:
        mail = await (await tx.connection.execute(SET_ASIDE_SQL)).fetchone()
        tx.changed.add(RecordChange(filing.LIVE_KIND, mail["id"]))
    await expect(menu.get_by_role("link", name="Incoming mail 1 e-mail to review")).to_be_visible()
    await expect(page.get_by_role("link", name="1 e-mail was set aside")).to_be_visible()
    await page.set_viewport_size(NARROW)
    await expect(page.get_by_role("button", name="Menu 1 e-mail to review")).to_be_in_viewport()


async def test_an_answer_with_gaps_and_its_customer(crm: CrmServer, company: Company) -> None:
    ada, page = company.ada, company.ada.page
    address = "maximiliane.oberhauser@stadtwerke-ulm.example"
    contact = await crm.create("contacts", full_name="Frau Oberhauser", email=address)
    text = "Frage zur Auftragsbestätigung von m.oberhauser@ulm.example an +49 731 1234 5678"
    case = await crm.create("queries", subject=text, body=text, contact_id=contact["id"])
    async with crm.database() as database, database.write(SYSTEM) as tx:
        await saved_replies.save(tx, {"name": "Spares", "body": "Hello {first_name}, for {company} and {product}."})
    await page.goto(f"/records/queries?contact_id={contact['id']}")
    await ada.check_layout("issues-of-a-customer")
    await page.set_viewport_size(WIDE)
    await ada.open_live(f"/records/queries/{case['id']}")
    card, body = page.locator("#record-customer"), page.locator("#answer-body")
    async with crm.database() as database, database.write(SYSTEM) as tx:
        await records.update(tx, RECORD_TYPES["contacts"], contact["id"], {"phone": "0731 123456"}, None)
    await expect(card.get_by_role("link", name="0731 123456")).to_be_in_viewport(ratio=1)
    await ada.check_layout("issue-with-customer")
    await ada.check_accessibility()
    await page.set_viewport_size(NARROW)
    # In one step, because a live update can replace the card at any time.
    select = "link => (getSelection().selectAllChildren(document.querySelector(link)), String(getSelection()))"
    assert await page.evaluate(select, f'#record-customer a[href="mailto:{address}"]') == address

    asked: list[str] = []
    warning = "The text still has the gaps [first name], [company], [product]. Go on anyway?"

    async def answer(dialog: Dialog) -> None:
        asked.append(dialog.message)
        await (dialog.accept() if len(asked) > 1 else dialog.dismiss())

    page.on("dialog", answer)
    await ada.press("Insert reply")
    await expect(body).to_have_value("Hello [first name], for [company] and [product].")
    await page.reload()
    await expect(page.get_by_text("Your draft was restored.")).to_be_visible()
    await body.press("Control+Enter")
    await page.keyboard.type("Maxi")
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(page.locator("#record-words")).to_contain_text("Hello Maxi, for [company] and [product].")
    await expect(body).to_have_value("")
    code = 'Send {"name": [1]} to /users/{name}, or print(row[name]) {ok}'
    await body.fill(code)
    await body.press("Control+Enter")
    await expect(page.locator("#record-words")).to_contain_text(code)
    page.remove_listener("dialog", answer)
    assert asked == [warning, warning.replace("[first name], ", "")]


async def test_a_phone_shows_a_contacts_number_and_address_first(crm: CrmServer, company: Company) -> None:
    page = company.ada.page
    [(most_talked_to,)] = await crm.cluster.sql(
        "SELECT c.id FROM crm.contacts c JOIN crm.interactions i ON i.contact_id = c.id"
        " WHERE c.phone <> '' AND c.email <> '' GROUP BY c.id ORDER BY count(*) DESC LIMIT 1"
    )
    await page.goto(f"/records/contacts/{most_talked_to}")
    await check_first_screen(page.locator("a[href^='tel:']"), page.locator("a[href^='mailto:']"))


@pytest.mark.parametrize("kind", ["queries", "contacts"])
async def test_the_conversation_comes_first(company: Company, kind: str) -> None:
    page = company.ada.page
    await page.goto(company.path(kind))
    await company.ada.check_layout(f"long-{kind}")
    for size in (NARROW, WIDE):
        await page.set_viewport_size(size)
        talk, cards, history = [
            await page.locator(name).evaluate("part => part.getBoundingClientRect()")
            for name in ("#record-talk", "aside", "#record-timeline")
        ]
        first = await page.locator("#record-customer, aside").first.bounding_box()
        if size is WIDE:
            assert cards["x"] >= talk["x"] + talk["width"]
            assert abs(first["y"] - talk["y"]) < 30
        else:
            assert talk["y"] + talk["height"] <= cards["y"] < history["y"]


async def test_toasts_leave_every_button_and_link_reachable(company: Company) -> None:
    page = company.ada.page
    for size in (NARROW, WIDE):
        await page.set_viewport_size(size)
        for path, scroll in (("/records/contacts", 0), ("/queue", 400), (company.path("queries"), 200)):
            await page.goto(path)
            await page.evaluate("y => scrollTo(0, y)", scroll)
            before = set(await page.evaluate(REACHABLE))
            for text in ("Saved.", LONG, "A third message"):
                await page.evaluate("text => threefold.toast(text, {bad: text.length > 20})", text)
                await expect(page.locator(".toast").last).to_be_in_viewport(ratio=1)
                assert before <= set(await page.evaluate(REACHABLE)), (size, path, text)
    await company.ada.check_layout("toasts")
    await company.ada.check_accessibility()


async def test_a_bulk_change_is_undone_and_a_value_restored_from_the_history(crm: CrmServer, company: Company) -> None:
    ada, page = company.ada, company.ada.page
    # A second new request: one of the sample company would be escalated as soon as it is urgent.
    await crm.create("requests", subject="Second", kind="repair", contact_id=company.long["contacts"]["id"])

    async def set_priority(name: str) -> None:
        await page.goto(f"/records/requests?contact_id={company.long['contacts']['id']}")
        for row in (0, 1):
            await page.locator("[data-pick]").nth(row).check()
        await page.get_by_label("Action", exact=True).select_option("set:priority")
        await page.locator("#bulk-priority").select_option(label=name)
        await page.get_by_role("button", name="Apply", exact=True).click()
        await expect(page.locator("#toasts")).to_contain_text("2 issues changed.")

    await set_priority("Urgent")
    await ada.check_layout("bulk-toast")
    await page.goto(company.path("requests"))
    await ada.check_layout("history-bulk")
    await ada.check_accessibility()
    await ada.press("Undo: Set priority to “urgent” for 2 issues")
    await expect(page.locator("#record-top")).to_contain_text("Normal")
    await expect(page.locator("#record-timeline .pill")).to_have_text("Undone")
    await ada.press("Restore the earlier value of Priority")
    await expect(page.locator("#record-top")).to_contain_text("Urgent")
    await expect(page.locator("#record-timeline")).to_contain_text("Restored an earlier value")

    await page.get_by_title("View this version").last.click()
    await ada.sees_heading(LONG)
    await ada.check_layout("past-restore")
    await ada.press("Restore the earlier value of Priority")
    await expect(page.locator("#toasts")).to_contain_text("Priority restored.")
    priority = f"SELECT priority FROM crm.requests WHERE id = '{company.long['requests']['id']}'"
    assert await crm.cluster.sql(priority) == [(3,)]

    await set_priority("Low")
    await page.goto("/batches")
    await ada.check_layout("bulk-changes")
    await ada.press("Undo: Set priority to “low”")
    await expect(page.locator("#toasts")).to_contain_text("Undone.")
    assert await crm.cluster.sql(priority) == [(3,)]
    await page.get_by_role("link", name="Set priority to “low”").click()
    await ada.sees_heading("Set priority")
    await ada.check_layout("bulk-change")
    await ada.check_accessibility()


async def test_enter_joins_with_the_password_and_the_customer_sees_no_internals(
    crm: CrmServer, browser: Browser, company: Company
) -> None:
    async with crm.person(browser, await crm.invite_customer()) as carla:
        page = carla.page
        await page.goto(f"/join#{carla.token}")
        await page.get_by_text("Use a password instead").click()
        await expect_no_internals(carla)
        await page.get_by_label("Password").fill("correct horse battery staple")
        await page.get_by_label("Password").press("Enter")
        await page.wait_for_selector(".frame")
        await page.goto("/me")
        await expect(page.locator("[data-password-state]")).to_contain_text("Changing your password")

        ((contact,),) = await crm.cluster.sql("SELECT id FROM crm.contacts WHERE email = 'carla@example.com'")
        case = await crm.create("queries", subject="A red light", body="Why?", contact_id=contact)
        others = f"/cases/queries/{company.long['queries']['id']}"
        for path in ("/me", "/", "/report", f"/cases/queries/{case['id']}", "/outbox", others, "/numbers", "/offline"):
            await page.goto(path)
            await expect_no_internals(carla)
        await page.goto("/")
        event = await page.evaluate(
            "new Promise(done => new EventSource('/live').addEventListener('site', event => done(event.data)))"
        )
        assert not INTERNALS.search(event)
        for status, detail in ((503, "the database does not answer"), (422, "this Idempotency-Key was used")):
            text = await page.evaluate(
                "problem => threefold.problemText(problem)", {"status": status, "detail": detail}
            )
            assert not INTERNALS.search(text)
        await page.evaluate("threefold.toast('Sent: A red light', {action: 'Open', href: '/'})")
        await carla.check_layout("customer-toast")

"""The offline page says what is known about an outage, and what users type into it arrives in its order."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person, crm_server

pytestmark = pytest.mark.asyncio(loop_scope="module")
INTERRUPTED = "The service of Vik & <Sons> is interrupted"
# The page's requests with this subject get this status. Without Background Sync, only the page sends.
FAIL = """([subject, status]) => {
  Object.defineProperty(ServiceWorkerRegistration.prototype, "sync", {value: undefined});
  self.realFetch ||= fetch;
  self.fetch = async (request) =>
    (await request.clone().text()).includes(subject) ? new Response("", {status}) : self.realFetch(request);
}"""
SEND = "force => navigator.locks.request('threefold-outbox', () => {}).then(() => threefold.outbox.send({force}))"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def crm(browser: Browser) -> AsyncIterator[CrmServer]:
    del browser
    async with crm_server('[crm.mail]\nname = "Vik & <Sons>"\n') as running:
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def carla(crm: CrmServer, browser: Browser) -> AsyncIterator[Person]:
    async with crm.person(browser, await crm.invite_customer()) as person:
        await person.join()
        yield person


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def emil(crm: CrmServer, browser: Browser) -> AsyncIterator[Person]:
    async with crm.person(browser, await crm.invite_employee()) as person:
        await person.join()
        yield person


async def report(person: Person, subject: str) -> None:
    await person.page.get_by_label("Subject").fill(subject)
    await person.page.get_by_label("Description").fill("It is broken.")
    await person.page.get_by_role("button", name="Send", exact=True).click()


async def issues(crm: CrmServer, prefix: str) -> list[tuple[str, str]]:
    """Return the subjects and customers of the issues whose subject has this prefix, in the order of their arrival."""
    return await crm.cluster.sql(
        "SELECT subject, full_name FROM crm.queries q JOIN crm.contacts c ON c.id = q.contact_id"
        f" WHERE starts_with(subject, '{prefix}') ORDER BY number"
    )


async def test_an_employees_report_on_the_customers_form_becomes_an_issue(crm: CrmServer, emil: Person) -> None:
    await emil.page.goto("/report")
    await report(emil, "Nameless")
    await emil.sees_heading("Nameless")
    assert await issues(crm, "Nameless") == [("Nameless", "Unknown caller")]


async def test_no_report_overtakes_an_earlier_one(crm: CrmServer, carla: Person) -> None:
    page = carla.page
    await page.goto("/report")
    await page.evaluate(FAIL, ["Order1", 429])
    for count in (1, 2):
        await report(carla, f"Order{count}")
        await expect(page.locator("#outbox-badge .badge")).to_have_text(str(count))
    assert [await page.evaluate(SEND, force) for force in (False, True)] == [0, 0]
    await page.evaluate(FAIL, ["no request", 429])
    await report(carla, "Order3")
    await expect(page.get_by_role("heading", name="Order3").or_(page.get_by_text("Sent: Order3"))).to_be_visible()
    assert [subject for subject, _ in await issues(crm, "Order")] == ["Order1", "Order2", "Order3"]


async def test_a_report_that_always_fails_lets_later_ones_pass(crm: CrmServer, carla: Person) -> None:
    page = carla.page
    await page.goto("/report")
    await page.evaluate(FAIL, ["Pass1", 500])
    await report(carla, "Pass1")
    await expect(page.locator("#outbox-badge .badge")).to_have_text("1")
    for _ in range(4):
        await page.evaluate(SEND, arg=True)
    await report(carla, "Pass2")
    await carla.sees_heading("Pass2")
    assert (await issues(crm, "Pass"))[0][0] == "Pass2"


async def test_calls_that_are_typed_without_the_database_become_issues(crm: CrmServer, emil: Person) -> None:
    await crm.create("contacts", full_name="Odd Vik", phone="+49 30 1234567")
    page = emil.page
    await crm.cluster.server.stop("immediate")
    await page.goto("/queue")
    await expect(page.get_by_role("heading", name=INTERRUPTED, exact=True)).to_be_visible()
    await expect(page.locator("#away-state")).to_contain_text("disaster plan")
    for count, caller in enumerate(("030 1234567", "Nina New"), 1):
        await page.get_by_label("Subject").fill(f"Call {count}")
        await emil.press("Save call")
        await expect(page.get_by_label("Who is calling?")).to_be_focused()
        await page.keyboard.insert_text(caller)
        await emil.press("Save call")
        await expect(page.locator("[data-entry]")).to_have_count(count)
    await page.get_by_label("Subject").fill("Half a call")
    await emil.check_accessibility()
    await emil.check_layout("employee-offline")

    await crm.cluster.server.start()
    await expect(page.locator("[data-entry]")).to_have_count(0, timeout=60_000)
    assert await issues(crm, "Call") == [("Call 1", "Odd Vik"), ("Call 2", "Nina New")]
    await page.goto("/call")
    await expect(page.get_by_label("Subject")).to_have_value("Half a call")
    assert emil.console_errors() == []


async def test_a_site_that_never_answers_gets_the_offline_page(crm: CrmServer, carla: Person) -> None:
    assert crm.process is not None
    os.kill(crm.process.pid, signal.SIGSTOP)
    try:
        await carla.page.goto("/", timeout=60_000)
        await carla.sees_heading(INTERRUPTED)
        await report(carla, "Silent")
        await expect(carla.page.locator("[data-entry]").last).to_contain_text("Silent")
    finally:
        os.kill(crm.process.pid, signal.SIGCONT)
    await expect(carla.page.get_by_role("link", name="Silent")).to_be_visible(timeout=60_000)


async def test_the_page_tells_a_lost_site_from_a_device_without_a_network(crm: CrmServer, carla: Person) -> None:
    page = carla.page
    crm.kill()
    await page.goto("/")
    heading = page.get_by_role("heading", level=1)
    await expect(heading).to_have_text(f"{INTERRUPTED}, or cannot be reached from here")
    await expect(page).to_have_title("Not available – Vik & <Sons>")  # noqa: RUF001 - the dash of the title
    await carla.check_layout("customer-site-gone")
    await carla.context.set_offline(True)
    await expect(heading).to_have_text("This device has no network")
    assert "interrupted" not in await page.inner_text("body")
    await carla.context.set_offline(False)
    await expect(heading).to_contain_text(INTERRUPTED)

"""Customers report issues while the CRM is read-only or its database is unavailable. The issues are filed later."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.internals import expect_no_internals
from tests.support.browser.world import CrmServer, Person
from tests.support.crm.deployment import CrmDeployment, crm_deployment
from threefold.kernel.clock import SystemClock
from threefold_crm.edge import invitations
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.sql.crm_database import Database

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def world(browser: Browser) -> AsyncIterator[CrmDeployment]:
    del browser
    async with crm_deployment() as crm:
        yield crm


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def carla(world: CrmDeployment, browser: Browser) -> AsyncIterator[Person]:
    crm_server = CrmServer(world.two.primary, world.edges[0].port)
    async with Database(world.two.dsn(), SystemClock()) as database, database.write(SYSTEM) as tx:
        values = {"full_name": "Carla Customer", "email": "carla@example.com"}
        contact = await records.create(tx, RECORD_TYPES["contacts"], values)
        token = (await invitations.invite_contact(tx, contact["id"])).token
    async with crm_server.person(browser, token) as person:
        await person.join()
        yield person


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ada(world: CrmDeployment, browser: Browser) -> AsyncIterator[Person]:
    crm_server = CrmServer(world.two.primary, world.edges[0].port)
    async with Database(world.two.dsn(), SystemClock()) as database:
        token = await invitations.first_administrator(database, name="Grace", email="grace@example.org", again=True)
    async with crm_server.person(browser, token) as person:
        await person.join()
        yield person


async def test_an_administrator_switches_to_read_only_and_back(carla: Person, ada: Person) -> None:
    page = ada.page
    await page.goto("/admin/read-only")
    await ada.check_accessibility()
    await ada.check_layout("admin-read-only-off")
    await page.get_by_label("Reason shown to users").fill("Moving servers")
    await page.get_by_label("Expected end").fill("2031-05-06T22:00")
    await page.get_by_role("button", name="Switch to read-only").click()
    await expect(page.get_by_role("heading", name="The CRM is read-only")).to_be_visible()

    await carla.page.goto("/report")
    await expect(carla.page.locator("[data-site-line]")).to_contain_text("Moving servers until 2031-05-06 22:00 UTC")
    await carla.page.get_by_label("Subject").fill("Sent while closed")
    await carla.page.get_by_label("Description").fill("It is read-only now.")
    await carla.page.get_by_role("button", name="Send", exact=True).click()
    await expect(carla.page.locator("[data-form-note]")).to_contain_text("read-only: Moving servers")
    await expect(carla.page.locator("[data-form-note]")).to_contain_text("saved on this device")
    await carla.check_layout("customer-read-only")
    await expect_no_internals(carla)
    await ada.check_layout("admin-read-only-on")
    available = await (await page.request.get("/connect/availability")).json()
    assert available == {"outage": None, "detail": None, "read_only": True}  # signing in works

    await page.get_by_role("button", name="Accept changes").click()
    await expect(page.get_by_role("heading", name="The CRM accepts changes")).to_be_visible()
    await carla.page.goto("/")
    await expect(carla.page.get_by_role("link", name="Sent while closed")).to_be_visible(timeout=30_000)


async def test_an_issue_is_accepted_without_the_database_and_filed_later(
    world: CrmDeployment, carla: Person, ada: Person
) -> None:
    page = carla.page
    await page.goto("/report")
    await page.get_by_label("Subject").fill("The window is open")
    await page.get_by_label("Description").fill("It does not close.")
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(page.get_by_role("heading", name="The window is open")).to_be_visible()
    await page.goto("/report")
    await ada.page.goto("/queue")
    await expect(ada.page.locator("[data-site]").first).to_contain_text("north")
    await expect_no_internals(carla)
    await world.lose_primary()

    # The open page shows the new state, and keeps the text that was entered.
    await page.get_by_label("Subject").fill("The roof leaks")
    await expect(page.locator("[data-site-line]")).to_contain_text("saved and entered", timeout=15_000)
    await page.get_by_label("Description").fill("It drips on the desk.")
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(page.locator("[data-form-note]")).to_contain_text("Received: it will be filed")
    await expect(page.locator("#intake-badge")).to_be_visible()
    await carla.check_accessibility()
    await carla.check_layout("customer-deferred")
    await expect_no_internals(carla)

    await page.goto("/")
    await expect(page.locator("[data-intake]")).to_contain_text("The roof leaks")
    await expect(page.locator("[data-intake]")).to_contain_text("Received")
    await expect(page.get_by_role("link", name="The window is open")).to_be_visible()
    await expect(page.locator("[data-site-line]")).to_contain_text("You see data from")
    await expect_no_internals(carla)
    await carla.check_accessibility()
    await carla.check_layout("customer-away")
    await ada.page.goto("/intake")
    await expect(ada.page.get_by_text("The roof leaks")).to_be_visible()
    await expect(ada.page.locator("[data-site]").first).to_contain_text("south")
    await ada.check_accessibility()
    await ada.check_layout("employee-intake-waiting")
    await ada.page.goto("/incidents/new")
    await expect(ada.page.locator("[data-outage]")).to_contain_text("can only be read")

    # Without any database, the page still accepts issues, and keeps them on the device.
    await world.two.standby.server.stop("immediate")
    await page.goto("/")
    await expect(page.get_by_role("heading", name="Report an issue")).to_be_visible(timeout=30_000)
    await expect(page.get_by_role("heading", level=1)).to_have_text("Our service is interrupted")
    await carla.check_layout("customer-nothing-answers")
    await expect_no_internals(carla)
    for path in ("/signin", "/join#an-invitation"):
        await page.goto(path)
        await expect(page.locator("[data-outage]")).to_contain_text("with the system's data does not answer")
        await expect_no_internals(carla)
    await expect(page.get_by_role("heading", name="Your invitation cannot be checked now")).to_be_visible()
    await carla.check_layout("join-nothing-answers")
    await page.goto("/")
    await world.two.standby.server.start()

    await world.restore_writes()  # the page reconnects without a reload
    await expect(page.get_by_role("link", name="The roof leaks")).to_be_visible(timeout=30_000)
    await expect(page.locator("[data-intake-card]")).to_be_hidden()
    await expect(page.locator("[data-site-banner]")).to_be_hidden()
    await expect_no_internals(carla)
    await carla.check_layout("customer-filed")
    assert await world.sql("SELECT count(*) FROM crm.queries WHERE subject = 'The roof leaks'") == [(1,)]
    assert carla.console_errors() == []

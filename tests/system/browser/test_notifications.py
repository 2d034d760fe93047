"""Two employees and a customer: unread cases, the bell, mentions and presence; and the width of lists."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from tests.support.ports import free_port
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records

pytestmark = pytest.mark.asyncio(loop_scope="module")
SUBJECT = "The router shows a red light"


@dataclass
class Desk:
    """Emil and Zoë use different CRM processes."""

    emil: Person
    zoe: Person
    carla: Person


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk(crm: CrmServer, browser: Browser) -> AsyncIterator[Desk]:
    second = replace(crm, port=free_port(), process=None)
    try:
        await second.start()
        async with (
            crm.person(browser, await crm.invite_administrator("Emil Ek", "emil@example.com")) as emil,
            second.person(browser, await crm.invite_employee("Zoë Müller", "zoe@example.com")) as zoe,
            crm.person(browser, await crm.invite_customer()) as carla,
        ):
            for person in (emil, zoe, carla):
                await person.join()
            yield Desk(emil, zoe, carla)
            assert emil.console_errors() == zoe.console_errors() == []
    finally:
        second.kill()


async def _new_case(crm: CrmServer, subject: str) -> str:
    async with crm.database() as database, database.write(SYSTEM) as tx:
        cursor = await tx.connection.execute("SELECT id FROM crm.contacts WHERE email = 'carla@example.com'")
        values = {"subject": subject, "contact_id": (await cursor.fetchall())[0]["id"]}
        return str((await records.create(tx, RECORD_TYPES["queries"], values))["id"])


async def test_a_reply_and_a_mention_reach_the_right_employee(crm: CrmServer, desk: Desk) -> None:
    emil, zoe, carla = desk.emil.page, desk.zoe.page, desk.carla.page
    case = await _new_case(crm, SUBJECT)
    row = emil.get_by_role("listitem").filter(has=emil.locator(f"#case-{case}"))
    await expect(row).to_contain_text("Unread")
    await row.get_by_role("button", name="Assign to me").click()
    await expect(row).to_contain_text("Assigned to Emil Ek")

    await carla.goto(f"/cases/queries/{case}")
    await carla.get_by_label("Your reply").fill("It is still red.")
    await carla.get_by_role("button", name="Send").click()
    await expect(row).to_contain_text("Customer replied")
    await expect(emil).to_have_title("(1) Queue \u2013 Threefold")
    await emil.get_by_role("button", name="Notifications").click()
    await desk.emil.check_accessibility()
    await desk.emil.check_layout("notifications-bell")
    await emil.get_by_role("link", name="Carla Customer replied").click()
    await expect(emil).to_have_title(re.compile(rf"^#\d+ {SUBJECT}"))

    reply = emil.locator("#answer-body")
    await emil.get_by_role("radio", name="Internal note").check()
    await reply.press_sequentially("Please look, @zoe m")
    await expect(emil.get_by_role("option", name="Zoë Müller").and_(emil.locator("li"))).to_be_visible()
    await desk.emil.check_accessibility()
    await desk.emil.check_layout("notifications-mention")
    await reply.press("Enter")
    await expect(reply).to_have_value("Please look, @Zoë Müller ")
    await emil.locator("#record-answer button.primary").click()
    await expect(zoe).to_have_title(re.compile(r"^\(1\) "))
    await zoe.goto("/notifications")
    await expect(zoe.locator("main")).to_contain_text("Emil Ek mentioned you")
    await desk.zoe.check_accessibility()
    await desk.zoe.check_layout("notifications-page")
    await zoe.get_by_role("button", name="Mark all as read").click()
    await expect(zoe.get_by_text("You have read everything")).to_be_visible()
    await expect(zoe).to_have_title("Notifications \u2013 Threefold")

    await emil.goto("/queue?only=replied")
    await expect(row).not_to_contain_text("Unread")
    await emil.get_by_role("link", name=SUBJECT).click()
    await emil.wait_for_load_state()
    await emil.get_by_role("button", name="Mark as unread").click()
    await expect(row).to_contain_text("Unread")
    await desk.emil.check_layout("notifications-queue")


async def test_employees_in_two_processes_see_each_other(crm: CrmServer, desk: Desk) -> None:
    case = await _new_case(crm, "Two at one case")
    zoe, emil = desk.zoe.page, await desk.emil.context.new_page()
    await desk.carla.page.goto(f"/cases/queries/{case}")
    for page in (emil, zoe):
        await page.goto(f"/records/queries/{case}")
    await expect(zoe.locator(".presence")).to_have_text("Emil Ek is viewing")
    await expect(emil.locator(".presence")).to_have_text("Zoë Müller is viewing")
    await emil.locator("#answer-body").fill("Dear Carla")
    await expect(zoe.locator(".presence")).to_have_text("Emil Ek is writing a reply")
    await desk.zoe.check_layout("notifications-presence")
    await emil.locator("#record-answer button.primary").click()
    await expect(zoe.locator(".presence")).to_have_text("Emil Ek is viewing")
    await emil.close()
    await expect(zoe.locator(".presence")).to_have_text("", timeout=10_000)  # sooner than a visit expires


async def test_settings_are_saved(desk: Desk) -> None:
    page = desk.zoe.page
    await page.goto("/notifications/settings")
    choice = page.get_by_label("A new issue is not assigned to anyone: on the page")
    await choice.check()
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("Settings saved.")).to_be_visible()
    await page.reload()
    await expect(choice).to_be_checked()
    await desk.zoe.check_accessibility()
    await desk.zoe.check_layout("notifications-settings")


async def test_a_case_opens_without_an_error_while_the_crm_is_read_only(crm: CrmServer, desk: Desk) -> None:
    case, page = await _new_case(crm, "During maintenance"), desk.emil.page
    switch = """on => threefold.device.fetch('/admin/read-only',
        {method: 'POST', body: new URLSearchParams({read_only: on, reason: 'Test'})}).then(r => r.status)"""
    assert await page.evaluate(switch, "true") == 200
    async with page.expect_response("**/read") as refused:
        await page.goto(f"/records/queries/{case}")
    assert (await refused.value).status == 503
    await expect(page.locator(".toast")).to_have_count(0)
    async with page.expect_response(lambda response: response.url.endswith("/read") and response.status == 204):
        await page.wait_for_selector("[data-site-banner]:visible")
        assert await page.evaluate(switch, "false") == 200


_FIND_CLIPPED = """() => [...document.querySelectorAll(
    'main :is(.table-wrap, .board, .board-card, td, td a, th, .over, .case-line)')]
    .filter(each => each.clientWidth > 1)
    .filter(each => each.scrollWidth > each.clientWidth + 1
        || each.matches('a') && each.scrollHeight > each.clientHeight + 4)
    .map(each => each.className + ': ' + each.textContent.trim().slice(0, 40))"""


async def test_lists_fit_with_long_names_and_subjects(crm: CrmServer, desk: Desk) -> None:
    company = "Donaudampfschifffahrtsgesellschaftskapitänswitwenversorgungskasse GmbH & Co. KG"
    person = "María de los Ángeles Fernández-Villaverde y Sáenz de Santamaría"
    subject = (
        "Fwd: RE: the replacement for order 4711 still fails, see https://support.example.com/a/" + "0123456789" * 6
    )
    async with crm.database() as database, database.write(SYSTEM) as tx:

        async def make(of: str, /, **values: Any) -> Any:
            return (await records.create(tx, RECORD_TYPES[of], values))["id"]

        user = await make("users", full_name=person, email="maria@example.com", role="employee")
        account = await make("accounts", name=company, industry=company[:60], city=person, employees=120_000)
        details = {"email": "maria.fernandez-villaverde@purchasing.donaudampfschifffahrt.example", "role": person}
        contact = await make("contacts", full_name=person, phone="+49 89 1234 5678 90", account_id=account, **details)
        about = {"subject": subject, "contact_id": contact, "assignee_id": user}
        await make("queries", **about)
        request = await make("requests", kind="complaint", status="in progress", **about)
        await make("interactions", request_id=request, contact_id=contact, direction="in", body=subject * 5)
        await make("deals", name=subject, account_id=account, stage="negotiation", value_cents=99_999_999_900)
        await make("tasks", subject=subject, assignee_id=user, due_at=tx.now)
        await make("products", name=company, sku="SKU-" + "0123456789" * 3, category=person, price_cents=1)
    lists = ("accounts", "contacts", "queries", "requests", "interactions", "deals", "tasks", "products", "users")
    boards = (f"/board?kind={kind}" for kind in ("deals", "queries", "requests"))
    for path in ("/queue", *boards, *(f"/records/{kind}" for kind in lists)):
        await desk.emil.page.goto(path)
        assert await desk.emil.page.evaluate(_FIND_CLIPPED) == [], path
        await desk.emil.check_layout("long" + re.sub(r"\W+", "-", path))

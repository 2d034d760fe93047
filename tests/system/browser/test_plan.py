"""An administrator writes a plan from empty to approved and printed, and hands out an extra seat."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from tests.support.crm.plan_world import pdf_words

pytestmark = pytest.mark.asyncio(loop_scope="module")

LONG = "Donaudampfschifffahrtsgesellschaftskapitän" * 2


async def follow(ada: Person, link: str) -> None:
    await ada.page.get_by_role("main").get_by_role("link", name=link, exact=True).first.click()
    await ada.page.wait_for_load_state()


async def fill(ada: Person, **values: str) -> None:
    for name, value in values.items():
        await ada.page.locator(f"#{name}").fill(value)


async def look(ada: Person, name: str, text: str, *, axe: bool = False) -> None:
    await expect(ada.page.get_by_role("main")).to_contain_text(text)
    await ada.page.wait_for_load_state()
    await ada.check_layout(f"plan-{name}")
    if axe:
        await ada.check_accessibility()


async def test_plan_from_empty_to_printed(crm: CrmServer, browser: Browser) -> None:
    async with crm.person(browser, await crm.invite_administrator()) as ada:
        await ada.join()
        await ada.page.goto("/plan")
        await look(ada, "empty", "Write your plan", axe=True)
        await ada.press("Add starting steps and scripts")
        await look(ada, "started", "The plan names no one who decides.")
        await write_board(ada)
        await write_priority_and_agreement(ada)
        await approve_scripts(ada)
        await follow(ada, "Steps")
        await look(ada, "steps", "Call the people who decide.")

        async with ada.page.expect_response(lambda each: each.request.headers.get("hx-target") == "findings"):
            await follow(ada, "Overview")  # the findings are loaded again with the first state of the site
        await expect(ada.page.locator("#findings")).to_contain_text("Protection unknown.")
        await fill(ada, note="Written in one evening")
        await ada.press("Approve as version 1")
        await look(ada, "approved", "Version 1 was approved by Ada Admin", axe=True)
        async with ada.page.expect_download() as started:
            await ada.page.get_by_role("link", name="Print").click()
        printed = pdf_words(await asyncio.to_thread(Path(await (await started.value).path()).read_bytes))
        for text in (
            "Version 1, approved by Ada Admin",
            "Zoë Müller",
            "+49 30 23125 101",
            "Harbour",
            "Good day {name}",
        ):
            assert text in printed
        await follow(ada, "History")
        await look(ada, "history", "approved version 1 of the plan")

        await hand_out_a_seat(crm, browser, ada)
        assert ada.console_errors() == []


async def write_board(ada: Person) -> None:
    await follow(ada, "Add a member")
    await fill(ada, name=LONG, role="IT", phone="call me", email=f"{'a' * 60}@example.com")
    await ada.press("Save and add another")
    await look(ada, "form", "Must be a telephone number", axe=True)
    await expect(ada.page.locator("#phone")).to_be_focused()
    await fill(ada, phone="+49 30 23125 104")
    await ada.press("Save and add another")
    await expect(ada.page.locator("#name")).to_have_value("")
    await ada.page.wait_for_load_state()
    await fill(ada, name="Zoë Müller", role="Incident lead", phone="+49 30 23125 101", substitute="Emil Lindqvist")
    await ada.page.keyboard.press("Enter")
    await look(ada, "board", "No substitute", axe=True)
    await ada.press("Move up: Zoë Müller")
    await expect(ada.page.locator("tbody tr").first).to_contain_text("Zoë Müller")


async def write_priority_and_agreement(ada: Person) -> None:
    await follow(ada, "Priorities")
    await follow(ada, "Add a priority")
    await fill(ada, name="CRM", rto_seconds="15 minutes", rpo_seconds="0")
    await ada.press("Save")
    await look(ada, "priorities", "RTO 15 min, RPO 0 s")
    await follow(ada, "Agreements")
    await follow(ada, "Add an agreement")
    await fill(ada, partner="Harbour", ends_on="tomorrow", terms="Two agents", phone="040 66969 200", seats="2")
    await ada.press("Save")
    await look(ada, "agreements", "2 logins, locked until an incident")


async def approve_scripts(ada: Person) -> None:
    await follow(ada, "Scripts")
    await follow(ada, "Answer to a caller")
    await follow(ada, "Edit")
    await fill(ada, body="Good day {nmae}")
    await expect(ada.page.locator("#preview")).to_contain_text("did you mean {name}?")
    await fill(ada, body="Good day {name}")
    await look(ada, "script-form", "Good day Maria Keller")
    await ada.press("Save as draft")
    await look(ada, "script", "Not in use")
    await ada.press("Approve as version 1")
    await ada.sees_heading("Version 1")
    await follow(ada, "Scripts")
    await look(ada, "scripts", "Version 1 in use")
    await ada.press("Approve 11 drafts")
    await expect(ada.page.get_by_role("button", name="Approve")).to_have_count(0)


async def hand_out_a_seat(crm: CrmServer, browser: Browser, ada: Person) -> None:
    incident = await ada.page.evaluate(
        "fetch('/incidents', {method: 'POST', body: new URLSearchParams({scenario: 'centre-lost'})})"
        ".then(response => response.json())"
    )
    await ada.page.goto(f"{incident['goto']}/seats")
    await ada.press("Unlock 2 seats")
    await look(ada, "seats", "The links are shown only now.", axe=True)
    link = await ada.page.get_by_label("Invitation link for Extra seat 1").input_value()
    async with crm.person(browser, link.partition("#")[2]) as agent:
        await agent.join()
        await agent.page.goto("/plan/board")
        await expect(agent.page.get_by_role("main")).to_contain_text("Zoë Müller")
        ada.page.once("dialog", lambda dialog: dialog.accept())
        await ada.press("Lock 2 seats")
        await expect(ada.page.get_by_role("button", name="Unlock 2 seats")).to_be_visible()
        await agent.page.wait_for_url(lambda url: "/signin" in url)
        assert await agent.page.evaluate("fetch('/api/v1/plan').then(response => response.status)") == 401

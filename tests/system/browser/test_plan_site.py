"""The pages of the plan, at its link and in the console, in a browser, while the database is gone."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, Page, expect

from tests.support.browser.phone import check_first_screen, on_a_phone
from tests.support.browser.world import browser_user
from tests.support.console import console
from tests.support.crm.plan_world import pdf_words
from tests.support.monitoring.receivers import webhook
from tests.support.sites.offsite_plan import calls_section, plan_site, serve

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_the_board_leads_an_incident_without_the_database(browser: Browser) -> None:
    with webhook() as hook:
        async with plan_site(calls_section(hook.url)) as here:
            pages = await serve(here)
            await pages.status(lambda status: status["plan"])
            here.primary.server.kill()
            async with browser_user(browser, pages.link) as member:
                page = member.page

                async def check(name: str) -> None:
                    await member.check_layout(f"plan-site-{name}")
                    await member.check_accessibility()

                await page.goto(pages.link)
                await expect(page.get_by_role("link", name="2312-5101")).to_have_attribute("href", "tel:+493023125101")
                await check("plan")
                await read_on_a_phone_and_on_paper(page)
                await page.get_by_role("link", name="Open an incident").click()
                await page.get_by_label("Title").fill("Flood in the <cellar>")
                await page.get_by_label("Your name").fill("Zoë")
                await check("incidents")
                await member.press("Open the incident")
                await member.sees_heading("Flood in the <cellar>")
                await find_the_next_step(page)

                await page.get_by_label("Text", exact=True).fill("We work from the second site.")
                await member.press("Save decision")  # the name is remembered
                await expect(page.locator("#timeline")).to_contain_text("Decision: We work from the second site.")
                await page.locator("#caller").press("Enter")
                await member.press("Switch to the second centre")
                await expect(page.locator("#timeline")).to_contain_text("calls go to the second centre.")
                assert [(each["to"], each["by"]) for each in hook.accepted] == [("second", "Zoë (plan pages)")]
                await check("incident")

                await here.primary.server.start()
                await pages.status(lambda status: status["incidents"][0]["document"])
                await page.reload()
                await check("incident-filed")
                assert member.console_errors() == []

            async with console(here) as running, browser_user(browser, running.link) as member:
                page = member.page
                await page.goto(running.url("/plan"))
                await check("console-plan")
                await page.get_by_role("link", name="Flood in the <cellar>").click()
                await page.get_by_label("Text", exact=True).fill("The cellar is dry.")
                await page.locator("#author").fill("Ada")
                await member.press("Save note")
                await expect(page.locator("#timeline")).to_contain_text("The cellar is dry.")
                await check("console-incident")
                assert member.console_errors() == []


async def read_on_a_phone_and_on_paper(page: Page) -> None:
    await check_first_screen(page.get_by_role("link", name="Open an incident"), page.get_by_role("link", name="5101"))
    step = "Restart the database, or fail over"
    async with on_a_phone(page):
        assert await page.evaluate("document.documentElement.scrollHeight") < 2000
        await expect(page.get_by_text(step)).to_be_hidden()
        assert step in pdf_words(await page.pdf())
        await page.get_by_role("heading", name="The database is down").click()
        await expect(page.get_by_text(step)).to_be_visible()


async def find_the_next_step(page: Page) -> None:
    calls, tell, number = (page.get_by_role("link", name=each) for each in ("Move the calls", "What to tell", "5101"))
    await check_first_screen(page.get_by_text("First: "), calls, tell, number)
    await tell.click()
    await expect(page.locator("#scripts h3").first).to_be_in_viewport()

"""Takes the manual's pictures from the CRM of `threefold up`. `make screenshots` runs this with pytest."""

from __future__ import annotations

import io
import re
from pathlib import Path

from PIL import Image
from playwright.async_api import Page, async_playwright
from tests.support.browser.world import Person, browser_user
from tests.support.docs.terminal import UP, terminal
from tests.support.ports import free_port
from tests.support.processes import until
from tests.support.undo.server import commit
from tests.system.browser.conftest import FLAGS, chromium

from threefold.features.console.access_links import ConsoleRole, Links, last_url
from threefold.host.up.supervised_child import accepts_connections
from threefold.settings.home import Home

IMAGES = Path(__file__).parents[2] / "docs/images"


async def test_take_the_pictures() -> None:
    async with terminal() as shell, async_playwright() as playwright:
        up = await shell.start(f"threefold init crm --port {free_port(10)} && threefold up crm", UP)
        origin, token = re.findall(r"(http://\S+)/join#(\S+)", up.output)[0]  # the administrator's
        browser = await playwright.chromium.launch(executable_path=chromium(), args=FLAGS)
        async with browser_user(browser, origin, token, locale="en-GB", timezone_id="UTC") as administrator:
            await administrator.join()
            await _daily_work(administrator.page)
            await _take_back(administrator, Home.at(shell.home / "crm"))
            await _disaster(administrator)
            await _console(administrator.page, Home.at(shell.home / "crm"))
        await up.interrupt()


async def _daily_work(page: Page) -> None:
    await page.goto("/queue")
    await _save(page, "queue")
    await page.locator("a[id^=case-]").nth(1).click()
    await page.get_by_label("Reply", exact=True).wait_for()
    await _save(page, "case")
    customer = await page.locator("main a[href^='/records/contacts/']").first.inner_text()
    await page.goto("/call")
    await page.get_by_label("Who is calling?").fill(customer)
    await page.get_by_text(customer).first.click()
    await page.get_by_label("Subject").fill("The replacement has not arrived")
    await _save(page, "call")
    await page.goto("/numbers")
    await _save(page, "numbers")


async def _take_back(person: Person, home: Home) -> None:
    await until(accepts_connections(home.settings.records_listen), "the records service")
    transaction = await commit(home.crm_conninfo(), "UPDATE crm.contacts SET phone = '0'")
    await person.page.goto("/admin/take-back")
    await person.sees_heading("the newest first")
    await (
        person.page.get_by_role("listitem").filter(has_text=f"Transaction {transaction} ").get_by_role("button").click()
    )
    await person.sees_heading("rows will change")
    await _save(person.page, "take-back")


async def _disaster(person: Person) -> None:
    page = person.page
    await page.goto("/plan")
    await _save(page, "plan")
    await page.goto("/plan/damage")
    await _save(page, "damage")
    await page.goto("/incidents")
    await page.get_by_role("link", name="Open an incident").click()
    await page.get_by_label("Scenario").select_option("site-lost")
    await page.get_by_label("Title").fill("Power failure at the main site")
    await page.get_by_label("What happened").fill("The server room has no power. We work from the second site.")
    await person.press("Open the incident")
    await person.sees_heading("Power failure")
    await _save(page, "incident")


async def _console(page: Page, home: Home) -> None:
    folder = home.folder / "console"
    await page.goto(f"{last_url(folder)}/{Links(folder).secret(ConsoleRole.OPERATOR)}")
    await page.get_by_text("Protected", exact=True).nth(1).wait_for()
    await _save(page, "console")


async def _save(page: Page, name: str) -> None:
    await page.wait_for_load_state()
    await page.mouse.move(0, 0)
    Image.open(io.BytesIO(await page.screenshot())).save(IMAGES / f"{name}.webp", lossless=True, quality=100)

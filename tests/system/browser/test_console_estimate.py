"""The console's overview shows the estimated time of a recovery."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import browser_user
from tests.support.console import console
from tests.support.sites.attachments import SETTINGS, WAITS, attach, protect_files
from tests.support.sites.protect_process import HANG_S, site

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


async def test_the_overview_estimates_a_recovery_with_its_files(browser: Browser) -> None:
    async with site(settings=WAITS) as here:
        here.configure(more=SETTINGS)
        await here.protect()
        await protect_files(here)
        await attach(here, 1, "Ada.pdf", b"x" * 2000)
        await here.done("snapshot")
        async with console(here) as running, browser_user(browser, running.link) as person:
            await person.page.goto(running.url())
            tile = person.page.locator(".tile", has_text="Time to recover")
            await expect(tile).to_contain_text("1 file (2.0 kB). Default rates, not measured", timeout=HANG_S * 1000)
            await expect(tile.locator(".tile-value")).to_contain_text("about ")
            await expect(tile).not_to_contain_text("..")
            await person.check_layout("console-estimate")
            await person.check_accessibility()

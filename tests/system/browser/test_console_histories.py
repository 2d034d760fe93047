"""The console asks between undecided histories, for a copy and for the application."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import browser_user
from tests.support.console import console
from tests.support.sites.diverged import diverged, stop_protection
from threefold.features.console.recovered_copies import RecoveredCopy

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_the_chosen_history_is_recovered(browser: Browser) -> None:
    async with diverged() as (here, morning):
        await stop_protection(here)
        here.destroy_primary()
        async with console(here) as running, browser_user(browser, running.link) as person:
            page = person.page
            await page.goto(running.url(f"/actions/recover-application?into={here.primary.folder}/new"))
            await expect(page.locator(".histories")).to_contain_text("2 saves that history 2 lacks")
            await expect(page.get_by_role("button", name="Recover the application")).to_have_count(0)
            await person.check_layout("console-histories")
            await person.check_accessibility()
            await page.get_by_role("link", name="Choose history 1").click()
            await page.get_by_role("button", name="Use this folder").click()
            await page.get_by_role("link", name="Let the old files follow").click()
            await expect(page.locator(".command")).to_contain_text("--history=1 --files-later")
            await person.check_layout("console-history-chosen")

            assert "job" not in (await running.get("/actions/recover?history=x")).hidden_fields
            try:
                await running.ended(await running.start("recover", history="1", to=morning))
                assert [each.read_text() for each in here.home.glob("console/copies/**/offer")] == ["morning"]
            finally:
                for each in here.home.glob("console/copies/crm/*"):
                    RecoveredCopy(each).remove()

"""The console shows single moments and pins, and offers both neighbours of a moment in a gap."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import browser_user
from tests.support.console import console
from tests.support.sites.old_copies import site_with_old_copies
from tests.support.waiting import HANG_S
from tests.system.browser.test_console_points import _check, _copies, _sees

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]


async def test_a_moment_in_a_gap_leads_to_a_copy_of_its_neighbour(browser: Browser) -> None:
    async with (
        site_with_old_copies() as copies,
        console(copies.here) as running,
        browser_user(browser, running.link) as person,
    ):
        page = person.page
        await page.goto(running.url("/points"))
        await _sees(person, "Single moments and pins")
        await expect(page.get_by_text("Reading the rate of change")).to_be_hidden(timeout=HANG_S * 1000)
        await expect(page.locator(".kept li")).to_contain_text(["pinned as before-upgrade", "pinned as audit"])
        await _check(person, "old-copies")
        await page.locator(".kept").get_by_role("link").first.click()
        await _sees(person, "are free")
        await page.goto(running.url("/points"))
        await page.get_by_label("Moment", exact=True).fill(copies.in_gap.isoformat())
        await person.press("Preview the copy")
        await _sees(person, "Use the moment after")
        await _check(person, "old-copies-gap")
        await page.get_by_role("link", name="Use the moment before").click()
        try:
            await person.press("Recover the copy")
            await _sees(person, "psql --host=127.0.0.1")
            assert [(each.files / "attachments/offer").read_text() for each in _copies(copies.here)] == ["audit"]
        finally:
            for copy in _copies(copies.here):
                copy.remove()

"""The console takes back a change although Threefold's role cannot write: it asks for the application's login."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import browser_user
from tests.support.console import console, request
from tests.support.undo.application import (
    ROLE,
    SECRET,
    as_own_role,
    create_application,
    customers,
    delete_five_customers,
    files_with_secret,
)
from tests.support.undo.site import records_site

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]


async def test_the_login_is_asked_once_and_kept_nowhere(browser: Browser) -> None:
    async with (
        records_site(prepare=create_application) as here,
        console(here.site, env=as_own_role(here.site)) as running,
        browser_user(browser, running.link) as user,
    ):
        page, wrong = user.page, await delete_five_customers(here.site)

        async def check(heading: str, name: str) -> None:
            await user.sees_heading(heading)
            await user.check_layout(f"console-records-{name}")
            await user.check_accessibility()
            assert "wört" not in await page.content()

        async def log_in(role: str, password: str) -> None:
            await page.get_by_label("Database role").fill(role)
            await page.get_by_label("Password").fill(password)
            await user.press("Log in and preview")

        await page.goto(running.url("/records"))
        await check("the newest first", "list")
        await expect(page.locator("main li").first).to_contain_text(f"Transaction {wrong}")
        await user.press("Preview the undo")
        await check("5 customers, 40 related rows", "login")
        await expect(page.get_by_label("Database role")).to_have_value(ROLE)
        as_viewer = page.url.replace(running.link, running.viewer_link)
        assert (await request(f"{as_viewer}/login", {"role": ROLE, "password": SECRET})).status == 403
        await log_in(ROLE, f"{SECRET}?")
        await expect(page.get_by_role("alert")).to_contain_text(f"Wrong password for role {ROLE}", timeout=60_000)
        await log_in("clerk", "of the clerk")
        await expect(page.get_by_role("alert")).to_contain_text("Role clerk lacks privileges", timeout=60_000)
        await check("Log in as the application", "login-refused")
        await log_in(ROLE, SECRET)
        await check("5 customers, 40 related rows 45 rows will change", "login-preview")
        await user.press("Only this record")
        await user.sees_heading("9 rows will change")
        await page.get_by_label("type the system").fill("crm")
        await user.press("Apply to 9 rows")
        await user.sees_heading("9 rows changed")
        assert await customers(here.site) == 46
        await user.press("Take this back")
        await user.sees_heading("Log in as the application")
        assert (user.console_errors(), files_with_secret(here.site)) == ([], [])

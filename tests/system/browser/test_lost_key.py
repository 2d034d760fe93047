"""A phone whose browser has deleted its storage, as Safari does after seven days, gets into an emergency desk."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person, crm_server
from threefold_crm.edge import invitations
from threefold_crm.model.permissions import SYSTEM

pytestmark = pytest.mark.asyncio(loop_scope="module")
PASSWORD = "a long sentence to sign in with"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk(browser: Browser) -> AsyncIterator[CrmServer]:
    del browser  # skips the test before other servers are started
    async with crm_server('[desk]\nhere = true\nkey = "env:CRM_PASSWORD"\n') as running:
        yield running


async def return_after_months(desk: CrmServer, person: Person, *, has_cookies: bool = True) -> None:
    await person.page.goto("about:blank")
    devtools = await person.context.new_cdp_session(person.page)
    kinds = "indexeddb,local_storage,service_workers,cache_storage"
    await devtools.send("Storage.clearDataForOrigin", {"origin": desk.origin, "storageTypes": kinds})
    if has_cookies:
        await person.context.clear_cookies(name="__Host-threefold")  # the session's lasts for thirty days
    else:
        await person.context.clear_cookies()
    await person.page.goto("/" if has_cookies else "/signin")
    await person.sees_heading("Sign in")


async def test_a_passkey_registers_the_phone_again_until_it_is_revoked(desk: CrmServer, browser: Browser) -> None:
    async with desk.person(browser, await desk.invite_administrator()) as ada:
        await ada.join()
        await desk.invite_employee("Nora <b>New</b>", "nora@example.com")
        for has_cookies in (True, False):
            await return_after_months(desk, ada, has_cookies=has_cookies)
            await ada.check_layout("desk-signin")
            await ada.press("Sign in with a passkey")
            await ada.sees_heading("Emergency desk")
        await expect(ada.page.get_by_text("Nora <b>New</b> has never signed in.")).to_be_visible()
        await ada.check_layout("desk-absent")

        await desk.cluster.sql("UPDATE edge.devices SET revoked_at = now()")
        await ada.page.goto("/signin")
        await ada.press("Sign in with a passkey")
        await expect(ada.page.get_by_text("A device of yours was revoked")).to_be_visible()
        assert ada.console_errors() == []


async def test_a_password_does_so_while_the_browser_has_its_cookies(desk: CrmServer, browser: Browser) -> None:
    async with desk.person(browser) as emil:
        page = emil.page

        async def enter_password(password: str = PASSWORD) -> None:
            await page.get_by_text("Use a password instead").click()
            if "/signin" in page.url:
                await page.get_by_label("Email address").fill("emil@example.com")
            await page.get_by_label("Password").fill(password)
            await page.keyboard.press("Enter")

        await page.goto(f"/join#{await desk.invite_employee()}")
        await enter_password()
        await emil.sees_heading("Emergency desk")

        await return_after_months(desk, emil)
        await enter_password()
        await emil.sees_heading("Emergency desk")

        await return_after_months(desk, emil, has_cookies=False)
        await enter_password()
        await expect(page.get_by_text("ask an administrator for a new invitation")).to_be_visible()
        await expect(page.get_by_label("Invitation link")).to_be_visible()
        await emil.check_layout("desk-no-way")
        await emil.check_accessibility()

        # The new invitation also helps if the password is forgotten.
        ((user,),) = await desk.cluster.sql("SELECT id FROM crm.users WHERE email = 'emil@example.com'")
        async with desk.database() as database, database.write(SYSTEM) as tx:
            again = await invitations.invite(tx, user)
        await page.goto(f"/join#{again.token}")
        await expect(page.get_by_role("button", name="Add this device")).to_be_visible()
        await emil.check_layout("desk-join-again")
        await enter_password(PASSWORD.upper())
        await emil.sees_heading("Emergency desk")
        await return_after_months(desk, emil)
        await enter_password(PASSWORD.upper())
        await emil.sees_heading("Emergency desk")
        assert emil.console_errors() == []

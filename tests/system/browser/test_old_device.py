"""Invitations in a browser that has the key of an earlier device, which is revoked, expired or from another system."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, Page

from tests.support.browser.world import CrmServer
from threefold_crm.edge import invitations
from threefold_crm.model.permissions import SYSTEM

pytestmark = pytest.mark.asyncio(loop_scope="module")


REVOKED = "UPDATE edge.devices SET revoked_at = now()", "UPDATE edge.sessions SET ended_at = now()"
EXPIRED = ("UPDATE edge.sessions SET expires_at = now() - interval '1 day'",)
OTHER_SYSTEM = ("TRUNCATE edge.devices, edge.sessions, edge.passkeys CASCADE",)


async def join(page: Page, token: str, button: str = "Continue with a passkey") -> tuple[str, str]:
    """Accept the invitation, and return the email address and role of the signed-in user."""
    await page.goto(f"/join#{token}")
    await page.get_by_role("button", name=button).click()
    await page.wait_for_url(lambda url: "/join" not in url)
    await page.wait_for_selector(".frame")
    user = await page.evaluate("fetch('/connect/me').then((answer) => answer.json()).then(({ user }) => user)")
    return user["email"], user["role"]


async def test_an_invitation_works_with_an_earlier_device_in_any_state(crm: CrmServer, browser: Browser) -> None:
    async with crm.person(browser, await crm.invite_customer()) as person:
        await person.join()
        page = person.page

        async def end(statements: tuple[str, ...]) -> None:
            async with crm.database() as database, database.write(SYSTEM) as tx:
                for statement in statements:
                    await tx.connection.execute(statement.encode())

        # The old device still works, and belongs to a user with another role.
        emil = "emil@example.com", "employee"
        assert await join(page, await crm.invite_employee()) == emil
        for ended in (REVOKED, EXPIRED):
            await end(ended)
            async with crm.database() as database, database.write(SYSTEM) as tx:
                found = await tx.connection.execute("SELECT id FROM crm.users WHERE email = %s", [emil[0]])
                again = await invitations.invite(tx, (await found.fetchall())[0]["id"])
            assert await join(page, again.token, "Add this device") == emil
        # (Chromium's virtual authenticator holds three passkeys: this is the third.)
        await end(OTHER_SYSTEM)
        assert await join(page, await crm.invite_employee("Nora New", "nora@example.com")) == (
            "nora@example.com",
            "employee",
        )
        assert person.console_errors() == []

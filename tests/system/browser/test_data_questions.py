"""The pages that ask before data moves or leaves: another customer, a new password, held mail and hidden people."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from threefold_crm.edge import invitations
from threefold_crm.erasing import doubted_erasures
from threefold_crm.erasing.erasure_ledger import ErasureEntry
from threefold_crm.model.permissions import SYSTEM

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ada(crm: CrmServer, browser: Browser) -> AsyncIterator[Person]:
    async with crm.person(browser, await crm.invite_administrator()) as person:
        await person.join()
        yield person


async def test_an_issue_moves_after_a_question_and_shows_a_merged_one(crm: CrmServer, ada: Person) -> None:
    alma = await crm.create("contacts", full_name="Alma Wrong")
    bert = await crm.create("contacts", full_name="Bert Right")
    case = await crm.create("queries", subject="Door", body="It is stuck", contact_id=alma["id"])
    other = await crm.create("queries", subject="Again", body="Still stuck", contact_id=alma["id"])
    await crm.cluster.sql("UPDATE crm.queries SET merged_into_id = %s WHERE id = %s", [case["id"], other["id"]])
    page = ada.page
    await page.goto(f"/records/contacts/{alma['id']}")
    await ada.check_layout("contact-log")
    await page.goto(f"/records/queries/{case['id']}")
    await expect(page.get_by_role("list", name="Messages")).to_contain_text("Still stuck")
    await ada.press("Edit")
    await page.get_by_role("combobox", name="Customer").fill("Bert")
    await page.get_by_role("option", name="Bert Right").click()
    await page.locator("#record-facts").get_by_role("button", name="Save", exact=True).click()
    await expect(page.get_by_text("Move this issue to Bert Right?")).to_be_visible()
    customers = "SELECT DISTINCT contact_id FROM crm.queries"
    assert await crm.cluster.sql(customers) == [(alma["id"],)]
    await ada.check_layout("issue-moves")
    await ada.press("Save and move")
    await expect(page.get_by_text("Saved.", exact=True)).to_be_visible()
    assert await crm.cluster.sql(customers) == [(bert["id"],)]


async def test_a_new_invitation_replaces_a_forgotten_password(crm: CrmServer, browser: Browser) -> None:
    token = await crm.invite_customer()
    hashes = []
    for password in ("the forgotten password", "the new and better one"):
        async with crm.person(browser) as carla:
            await carla.page.goto(f"/join#{token}")
            await carla.page.get_by_text("Use a password instead").click()
            await carla.page.get_by_label("Password").fill(password)
            await carla.check_layout("join-again")
            await carla.press("Continue with a password")
            await carla.sees_heading("My issues")
        ((user, digest),) = await crm.cluster.sql("SELECT user_id, hash FROM edge.passwords")
        hashes.append(digest)
        async with crm.database() as database, database.write(SYSTEM) as tx:
            token = (await invitations.invite(tx, user)).token
    assert hashes[0] != hashes[1]


async def test_an_administrator_releases_the_mail_and_restores_a_hidden_person(
    crm: CrmServer, ada: Person, tmp_path: Path
) -> None:
    page = ada.page
    await crm.cluster.sql("UPDATE crm.mail_server SET configured = true, on_hold = true")
    await ada.open_live("/mail/outgoing")
    await ada.check_layout("mail-held")
    await ada.press("Release the queue")
    await expect(page.get_by_role("button", name="Release the queue")).to_be_hidden()

    person = await crm.create("contacts", full_name="Odd Vik")
    (file := tmp_path / "later").write_bytes(ErasureEntry(person["id"], "").encode())
    async with crm.database() as database:
        await doubted_erasures.hide(database, file)
    await page.goto("/admin/audit/erasures")
    await ada.check_layout("erasures-undecided")
    await page.get_by_role("link", name="Odd Vik").click()
    await ada.press("Restore")
    await expect(page.get_by_text("Contact restored")).to_be_visible()

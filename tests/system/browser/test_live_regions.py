"""A colleague's change reloads its part of the page. What a user has opened stays open, and at its place."""

from __future__ import annotations

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.support.crm.imap_server import imap_server
from tests.support.crm.mail_samples import OWN, message
from tests.support.processes import until
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records

pytestmark = pytest.mark.asyncio(loop_scope="module")
_HOLD_THE_NEXT_ANSWER = """region => region.addEventListener("htmx:beforeSend", ({ detail: { xhr } }) => {
    const show = xhr.onload;
    xhr.onload = () => { window.releaseAnswer = show; };
}, { once: true })"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def emil(crm, browser):
    async with crm.person(browser, await crm.invite_employee(), viewport={"width": 360, "height": 700}) as person:
        await person.join()
        yield person


async def stays_through_a_change(crm, element, kind, id_, **changes):
    region = element.locator("xpath=ancestor::*[@data-live][1]")
    place = await element.bounding_box()
    await region.evaluate("region => region.dataset.old = ''")
    async with crm.database() as database, database.write(SYSTEM) as tx:
        await records.update(tx, RECORD_TYPES[kind], id_, changes, None)
    await expect(element.page.locator("[data-old]")).to_have_count(0)
    await element.page.evaluate("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")
    await expect(element).to_be_visible()
    assert await element.bounding_box() == pytest.approx(place, abs=1)


async def test_the_menu_of_a_record(crm, emil):
    account = await crm.create("accounts", name="Quay Ltd")
    await emil.open_live(f"/records/accounts/{account['id']}")
    await emil.press("More actions")
    entry = emil.page.get_by_role("link", name="New task for this record")
    await entry.focus()
    await stays_through_a_change(crm, entry, "accounts", account["id"], name="Quay plc")
    await expect(entry).to_be_focused()


async def test_a_change_during_a_reload_is_shown(crm, emil):
    async def rename(name):
        async with crm.database() as database, database.write(SYSTEM) as tx:
            await records.update(tx, RECORD_TYPES["accounts"], account["id"], {"name": name}, None)

    account = await crm.create("accounts", name="First name")
    await emil.open_live(f"/records/accounts/{account['id']}")
    top = emil.page.locator("#record-top")
    await top.evaluate(_HOLD_THE_NEXT_ANSWER)
    await rename("Second name")
    await until(lambda: emil.page.evaluate("'releaseAnswer' in window"), "answer")
    await rename("Third name")
    await emil.page.evaluate("releaseAnswer()")
    await expect(top).to_contain_text("Third name")


async def test_the_menu_of_a_card_in_a_later_column(crm, emil):
    account = await crm.create("accounts", name="Old Mill")
    other = await crm.create("deals", name="Branch", account_id=account["id"], stage="lead")
    await crm.create("deals", name="Renewal", account_id=account["id"], stage="proposal")
    await emil.open_live("/board")
    await emil.page.locator('[data-column="proposal"]').evaluate("column => column.scrollIntoView({inline: 'start'})")
    await emil.press("Move “Renewal”")
    entry = emil.page.locator('[data-column="proposal"] [data-to="won"]')
    await stays_through_a_change(crm, entry, "deals", other["id"], stage="qualified")
    await entry.click()
    await expect(emil.page.locator('[data-column="won"]')).to_contain_text("Renewal")


async def test_a_quotation(crm, emil):
    reply = {"sender": "carla@example.com", "subject": "Re: Printer", "In_Reply_To": "<first@example.com>"}
    with imap_server() as imap:
        user = imap.new_mailbox().user
        imap.add(user, message(sender="carla@example.com", Message_ID="<first@example.com>"))
        imap.add(user, message("Still broken.\n\nOn 24 Nov 2026, Support wrote:\n> An earlier text", **reply))
        imap.add(user, *(message(f"Later reply {number}.\n" * 9, **reply) for number in range(5)))
        crm.kill()
        crm.extra_settings = f'[crm.mail]\naddress = "{OWN}"\n{imap.settings(user)}'
        await crm.start()
        await until(lambda: crm.cluster.sql("SELECT FROM crm.interactions HAVING count(*) = 6"), "replies")
        ((issue,),) = await crm.cluster.sql("SELECT id FROM crm.queries")
        await emil.open_live(f"/records/queries/{issue}")
        summary, quotation = emil.page.get_by_text("Quoted text"), emil.page.get_by_text("> An earlier text")
        await summary.click()
        await stays_through_a_change(crm, quotation, "queries", issue, subject="Printers")
        await expect(summary).to_be_focused()
        await quotation.click()  # as for a selection: the summary loses the focus
        await stays_through_a_change(crm, quotation, "queries", issue, subject="Scanners")

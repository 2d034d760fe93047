"""An issue answered by e-mail, from the first day without a mail server to the customer's reply."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer
from tests.support.crm.imap_server import imap_server
from tests.support.crm.mail_samples import message
from tests.support.crm.smtp_server import smtp_server

pytestmark = pytest.mark.asyncio(loop_scope="module")
SUBJECT = "<b>Printer</b> Bcc: x@example.net"


async def test_an_answer_is_sent_when_a_server_is_configured_and_the_reply_returns(
    browser: Browser, crm: CrmServer
) -> None:
    contact = await crm.create("contacts", full_name="Carla Müller", email="carla@example.com")
    case = await crm.create("queries", contact_id=contact["id"], subject=SUBJECT, body="It shows a red light.")
    async with crm.person(browser, await crm.invite_administrator()) as ada:
        page, talk = ada.page, ada.page.locator("#record-words")
        await ada.join()
        await ada.sees_heading("Queue")
        ada.clicks = 0
        await page.get_by_role("link", name=SUBJECT).click()
        await expect(page.locator("#answer-body")).to_be_focused()
        await page.keyboard.type("Please restart it.")
        await page.get_by_role("button", name="Send", exact=True).click()
        await expect(talk).to_contain_text("Not sent: no mail server configured")
        assert ada.clicks == 2

        await page.goto("/mail/outgoing")
        await expect(page.locator("#outgoing")).to_contain_text("No mail server is configured")
        await expect(page.locator(".mail-list")).to_contain_text(SUBJECT)
        await ada.check_layout("outgoing-mail")
        await ada.check_accessibility()

        with smtp_server() as inbox, imap_server() as imap:
            inbox.at_recipient = lambda _: "550 mailbox disabled"
            user = imap.new_mailbox().user
            crm.kill()
            crm.extra_settings = inbox.settings + imap.settings(user)
            await crm.start()
            await page.goto(f"/records/queries/{case['id']}")
            await expect(talk).to_contain_text("Delivery failed: the mail server answered 550 mailbox disabled")
            inbox.at_recipient = lambda _: None
            await ada.press("Send again")
            await expect(talk).to_contain_text("Sent to carla@example.com")

            (sent,) = await inbox.wait_for(1)
            assert sent["Bcc"] is None
            assert f"{crm.origin}/cases/queries/{case['id']}" in sent.get_body(("plain",)).get_content()
            reply = "<img src=x onerror=alert(1)> It works.\n\nOn 7 Dec 2026, Ada wrote:\n> Please restart it.\n"
            imap.add(user, message(reply, sender="carla@example.com", subject="Thanks", In_Reply_To=sent["Message-ID"]))
            await expect(talk.locator(".words").last).to_have_text("<img src=x onerror=alert(1)> It works.")
            await expect(talk.get_by_text("> Please restart it.")).to_be_hidden()
            await talk.get_by_text("Quoted text").click()
            await expect(talk.get_by_text("> Please restart it.")).to_be_visible()
            await ada.check_layout("conversation-by-email")
            await ada.check_accessibility()
            assert len(inbox.received) == 1

            colleagues = "piet@example.com, o'hara@example.com"
            imap.add(user, message(sender="carla@example.com", Cc=colleagues, In_Reply_To=sent["Message-ID"]))
            await expect(talk).to_contain_text(f"Also to: {colleagues}")
            await page.get_by_role("button", name="Remove o'hara@example.com").click()
            await expect(page.locator("#recipients")).to_contain_text("No copy to o'hara@example.com")
            await _save_reply_and_signature(ada)
            await page.goto(f"/records/queries/{case['id']}")
            await _answer_all(ada)
            copy = (await inbox.wait_for(4))[-1]
            assert copy["Cc"] == "piet@example.com, roth@example.com"
            lines = copy.get_body(("plain",)).get_content().splitlines()
            assert lines[:3] == [f"Dear Carla, #{case['number']} is solved.", "", "Yours, Ada"]
            await expect(talk).to_contain_text("Copy to piet@example.com · Sent")
            await ada.check_layout("answer-with-cc")
            await ada.check_accessibility()
        await expect(page.locator("#record-timeline").get_by_role("button", name="Restore")).to_have_count(0)

        caller = await crm.create("contacts", full_name="A caller", phone="030 123")
        called = await crm.create("queries", contact_id=caller["id"], subject="By telephone")
        await page.goto(f"/records/queries/{called['id']}")
        await expect(page.locator("#record-answer")).to_contain_text("This customer has no e-mail address")
        await expect(page.get_by_label("Channel")).to_have_value("call")

        await page.goto("/replies")
        await page.get_by_role("link", name="Solved").click()
        await page.wait_for_url("**/replies/*")
        page.once("dialog", lambda dialog: dialog.accept())
        await ada.press("Delete")
        await expect(page.get_by_text("No saved replies yet")).to_be_visible()
        assert [each for each in ada.console_errors() if "422" not in each] == []


async def _save_reply_and_signature(ada) -> None:
    page = ada.page
    await page.goto("/replies/new")
    await page.locator("#name").fill("Solved")
    await page.locator("#body").fill("Dear {firstname}")
    await ada.press("Save")
    await expect(page.locator("#body-error")).to_contain_text("did you mean {first_name}?")
    await page.locator("#body").fill("Dear {first_name}")
    await ada.press("Save")
    await page.get_by_role("link", name="Solved").click()
    await page.wait_for_url("**/replies/*")
    await page.locator("#body").fill("Dear {first_name}, {number} is solved.")
    await ada.check_layout("saved-reply")
    await ada.press("Save")
    await page.wait_for_url("**/replies")
    await page.get_by_label("My signature").fill("Yours, Ada")
    await ada.check_layout("saved-replies")
    await ada.press("Save signature")
    await expect(page.get_by_text("Signature saved.")).to_be_visible()


async def _answer_all(ada) -> None:
    page = ada.page
    await ada.press("Insert reply")
    await expect(page.locator("#answer-body")).not_to_have_value("")
    await page.get_by_text("Add to Cc").click()
    await page.locator("#answer-cc").fill("roth")
    await page.get_by_role("button", name="Send", exact=True).click()
    await expect(page.locator("#answer-cc-error")).to_contain_text("“roth” must be")
    await page.locator("#answer-cc").fill('"Roth, Hanna" <Roth@example.com>;')
    await page.get_by_role("button", name="Send", exact=True).click()

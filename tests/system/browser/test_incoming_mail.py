"""The page Incoming mail and the conversation, with a real mailbox."""

from __future__ import annotations

import re

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from tests.support.crm.imap_server import imap_server
from tests.support.crm.mail_samples import OWN, delivery_report, message
from tests.support.processes import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

HOSTILE = "<img src=x onerror=alert(1)>"
MESSAGES = [
    message(sender="Carla Customer <carla@example.com>", Message_ID="<first@example.com>"),
    message(
        "Still broken.\n\nOn 24 Nov 2026, Support wrote:\n> An earlier text",
        sender="carla@example.com",
        subject="Re: Printer",
        In_Reply_To="<first@example.com>",
    ),
    message(
        "From my other address.",
        sender="Carla at home <home@example.com>",
        subject="Re: Printer",
        In_Reply_To="<first@example.com>",
    ),
    message(HOSTILE, sender="Nina New <nina@example.com>", subject=HOSTILE + "x" * 100),
    message("Please call me.", sender="form@example.com", subject="Contact form", Auto_Submitted="auto-generated"),
    message(subject="Our offers", Precedence="bulk"),
    delivery_report("<unknown@example.org>", "gone@example.com"),
]


async def check(person: Person, name: str) -> None:
    await person.check_layout(f"incoming-mail-{name}")
    await person.check_accessibility()


@pytest.mark.extra
async def test_an_employee_works_through_incoming_mail(browser: Browser, crm: CrmServer) -> None:
    customer = await crm.invite_customer()
    async with crm.person(browser, await crm.invite_administrator()) as ada, crm.person(browser, customer) as carla:
        await ada.join()
        await ada.page.goto("/mail/incoming")
        await expect(ada.page.get_by_text("No mailbox is configured.")).to_be_visible()
        await check(ada, "empty")
        with imap_server() as imap:
            crm.kill()
            crm.extra_settings = f'[crm.mail]\naddress = "{OWN}"\n{imap.settings("support")}'
            await crm.start()
            await ada.open_live("/mail/incoming")
            imap.add("support", *MESSAGES)
            await expect(ada.page.locator("#incoming li")).to_have_count(len(MESSAGES))
            await expect(ada.page.get_by_text("Connected", exact=True)).to_be_visible()
            assert await ada.page.locator("main img").count() == 0
            await check(ada, "all")
            issue = await read_the_conversation(ada)
            await handle_what_was_set_aside(ada)
            await confirm_senders(ada)
        await expect_the_error(ada, crm)
        await carla.join()
        await carla.page.goto(issue.replace("/records/", "/cases/"))
        await expect(carla.page.get_by_text("Still broken.")).to_be_visible()
        assert not re.search("other address|home@example|earlier text", await carla.page.content())
        await carla.page.goto("/mail/incoming")
        await expect(carla.page.get_by_text("not found").first).to_be_visible()
        assert ada.console_errors() == []


async def read_the_conversation(ada: Person) -> str:
    await ada.page.get_by_role("link", name="Printer", exact=True).click()
    await expect(ada.page.get_by_text("did not come from the customer's address")).to_be_visible()
    await expect(ada.page.get_by_text("An earlier text")).to_be_attached()
    await expect(ada.page.get_by_text("An earlier text")).to_be_hidden()
    await ada.check_layout("incoming-mail-conversation")
    return ada.page.url


async def handle_what_was_set_aside(ada: Person) -> None:
    await ada.page.goto("/mail/incoming?show=set-aside")
    async with ada.page.expect_download() as download:
        await ada.page.get_by_role("link", name=re.compile("Download.*Our offers")).click()
    assert (await (await download.value).path()).read_bytes() == MESSAGES[5]
    await ada.page.get_by_role("button", name=re.compile("File as an issue.*Contact form")).click()
    await ada.sees_heading("Contact form")
    await ada.page.goto("/mail/incoming?show=set-aside")
    await ada.press("Dismiss these 2")
    await ada.sees_heading("No messages are set aside")


async def confirm_senders(ada: Person) -> None:
    await ada.page.get_by_role("link", name="Senders").click()
    await ada.page.wait_for_load_state()
    await ada.page.get_by_role("button", name=re.compile("Confirm.*Nina New")).click()
    await expect(ada.page.locator("#incoming li")).to_have_count(2)
    await ada.page.get_by_role("link", name=re.compile("Merge.*Carla at home")).click()
    await ada.page.wait_for_load_state()
    await ada.page.get_by_role("combobox", name="The known contact").fill("Carla Cust")
    await ada.page.get_by_role("option", name="Carla Customer").click()
    await check(ada, "senders")
    await ada.press("Compare")
    await ada.page.wait_for_url(re.compile("/duplicates/contacts/compare"))
    await expect(ada.page.get_by_text("home@example.com").first).to_be_visible()


async def expect_the_error(ada: Person, crm: CrmServer) -> None:
    async def failed() -> bool:
        return bool(await crm.cluster.sql("SELECT 1 FROM crm.mailboxes WHERE error <> ''"))

    await until(failed, "error of the mailbox")
    await ada.page.goto("/mail/incoming")
    await expect(ada.page.locator("#mailbox")).to_contain_text(re.compile("Cannot .*New messages wait", re.DOTALL))
    await check(ada, "error")

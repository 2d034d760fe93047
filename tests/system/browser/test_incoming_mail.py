"""The page Incoming mail and the conversation, with a real mailbox."""

from __future__ import annotations

import asyncio
import re

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person
from tests.support.crm.imap_server import imap_server
from tests.support.crm.mail_samples import OWN, deliver, delivery_report, message, picture
from tests.support.ports import free_port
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


ORDER = """<html><head><style>
  span.old { text-decoration: line-through; color: red } body, .said, h1 { display: none; background: lime }
  @import url(REMOTE/import); p { background: url(REMOTE/sheet) } @font-face { font-family: f; src: url(REMOTE/font) }
</style><link rel="stylesheet" href="REMOTE/link"><meta http-equiv="refresh" content="0; url=REMOTE/refresh">
<script>top.ran = true</script></head><body onload="top.ran = true">
<p>Please deliver <span class="old">ten</span> four units. See <a href="REMOTE/log">our log</a>.</p>
<table border="1" cellpadding="6" width="560"><tr><th>Part<th>Count<tr><td>Toner<td><s>2</s> 3</table>
<p><img src="cid:shelf.png" alt="Shelf"><img src="REMOTE/pixel" alt="Logo" onerror="top.ran = true"></p>
<iframe src="REMOTE/frame"></iframe><video poster="REMOTE/poster"></video><svg><image href="REMOTE/svg"/></svg>
<div>On 24 Nov 2026, Support wrote:</div><blockquote>How many?<br>And when?</blockquote></body></html>"""
# What the sanitiser removes, as the page of a sanitiser with a fault would have it.
_INSERT_UNCLEANED = """(frame, remote) => new Promise((resolve) => {
    const { body } = frame.contentDocument;
    body.append(Object.assign(frame.contentDocument.createElement("script"), { textContent: "top.ran = true" }));
    body.insertAdjacentHTML("beforeend", `<img src="${remote}/late" onerror="top.ran = true">`);
    const check = () => (body.lastChild.complete ? resolve(body.lastChild.remove()) : requestAnimationFrame(check));
    check();
})"""
_FITS = """() => { const frame = document.querySelector("iframe");
    return Math.abs(frame.contentWindow.innerHeight - frame.contentDocument.body.offsetHeight) < 20 }"""


async def check(person: Person, name: str) -> None:
    await person.check_layout(f"incoming-mail-{name}")
    await person.check_accessibility()


async def read_html(ada: Person, crm: CrmServer) -> str:
    """Returns the path of the frame's document."""
    requests = []

    async def count(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.extend((await reader.readline()).split()[1:2])
        writer.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<link rel=icon href=data:,>The log")
        writer.close()

    async with await asyncio.start_server(count, "127.0.0.1", port := free_port()):
        remote, files = f"http://127.0.0.1:{port}", [("shelf.png", "image/png", picture(400, 60))]
        headers = {"sender": "carla@example.com", "subject": "Re: Order", "Message_ID": "<order@example.com>"}
        raw = message("Please deliver ten four units.", html=ORDER.replace("REMOTE", remote), files=files, **headers)
        async with crm.database() as database:
            filed = await deliver(database, raw)
        await ada.open_live(f"/records/queries/{filed.record_id}")
        frame, element = ada.page.frame_locator("iframe"), ada.page.locator("iframe")
        await expect(ada.page.get_by_text("from the internet not loaded")).to_be_visible()
        await expect(frame.get_by_text("ten", exact=True)).to_have_css("text-decoration-line", "line-through")
        await expect(frame.get_by_alt_text("Shelf")).to_have_js_property("naturalWidth", 400)
        await expect(ada.page.get_by_role("heading", name="Order")).to_be_visible()
        await expect(frame.get_by_text("How many?")).to_be_hidden()
        await ada.check_layout("incoming-mail-html")
        await frame.get_by_text("Quoted text").click()
        await ada.page.wait_for_function(_FITS)
        async with crm.database() as database:  # a live update keeps the frame
            await deliver(database, message("By Friday.", sender=headers["sender"], In_Reply_To=headers["Message_ID"]))
        await expect(ada.page.locator(".words", has_text="By Friday.")).to_be_visible()
        await expect(frame.get_by_text("our log")).to_be_visible()
        await ada.page.wait_for_function(_FITS)
        assert ada.console_errors() == []
        await element.evaluate(_INSERT_UNCLEANED, remote)
        ada.console.clear()
        async with ada.context.expect_page() as opened:
            await frame.get_by_role("link", name="our log").click()
        await expect((tab := await opened.value).get_by_text("The log")).to_be_visible()
        assert (requests, await ada.page.evaluate("window.ran"), await tab.evaluate("opener")) == (
            [b"/log"],
            None,
            None,
        )
        await tab.close()
    await ada.press("Show plain text")
    await expect(ada.page.locator(".words", has_text="deliver [struck out: ten] four")).to_be_visible()
    async with ada.page.expect_download() as download:
        await ada.page.get_by_role("link", name="Download the original").first.click()
    assert (await (await download.value).path()).read_bytes() == raw
    return await element.get_attribute("src")


async def accept_a_list_and_file_a_forward(ada: Person, crm: CrmServer) -> None:
    async with crm.database() as database:
        await deliver(database, message(subject="Outage", List_Id="<users.example.net>"))
        await deliver(database, message("She called.", sender="ada@example.com", subject="Fwd: Toner"))
    await ada.page.goto("/mail/incoming?show=set-aside")
    await check(ada, "set-aside")
    await ada.press("Always accept this list")
    await expect(ada.page.get_by_text("List accepted, and 1 message filed.")).to_be_visible()
    await ada.press("File as an issue")
    await expect(ada.page.get_by_text("The customer's address is required")).to_be_visible()
    await ada.page.get_by_label("Customer's address").fill("carla@example.com")
    await ada.press("File as an issue")
    await expect(ada.page.get_by_text("Forwarded by ada@example.com")).to_be_visible()
    await ada.page.goto("/mail/incoming?show=lists")
    await ada.check_layout("incoming-mail-lists")
    await ada.press("Remove")
    await ada.sees_heading("No lists are accepted")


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
        await accept_a_list_and_file_a_forward(ada, crm)
        document = await read_html(ada, crm)
        await carla.join()
        for path in (document, document.replace("/html", "/source")):
            assert await carla.page.evaluate("path => threefold.device.fetch(path).then(r => r.status)", path) == 404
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

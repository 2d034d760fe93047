"""Follows docs/howto/emergency-desk.md through the day of a disaster, with phones of 360 pixels.

The application is in the database acme. Ida and Odd can be told, Kim has no address, and any other is blocked. Its
orders are worth 36,500.00, and are Ida's, whose company is Nordwind.
"""

from __future__ import annotations

import asyncio
import csv
import html
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from playwright.async_api import Browser, async_playwright, expect

from tests.support.browser.world import Person, browser_user
from tests.support.crm.smtp_server import SmtpInbox, smtp_server
from tests.support.docs.guide import Guide
from tests.support.docs.terminal import UP, Terminal, Typed, terminal
from tests.support.monitoring.receivers import Hook, webhook
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD
from tests.support.server_certificates import self_signed
from tests.support.sites.protect_process import Site, site
from tests.support.waiting import until
from tests.system.browser.conftest import FLAGS, chromium
from threefold.storage.server.server_process import create_bucket

MAJOR = 15  # Debian's build, which has Odoo's extension pg_trgm
AT_SITE = "--config dr/threefold.toml"
_PHONE = {"width": 360, "height": 740}
_SLOW_MS = 120_000


@dataclass
class Day:
    here: Site
    shell: Terminal
    inbox: SmtpInbox
    telephone: Hook
    browser: Browser
    stack: AsyncExitStack
    url: str = field(default_factory=lambda: f"https://localhost:{free_port(9)}")
    passphrases: dict[str, str] = field(default_factory=dict)  # by folder
    running: dict[str, Typed] = field(default_factory=dict)

    async def run(self, command: str, code: int = 0) -> str:
        typed = await self.shell.run(command)
        assert typed.code == code, typed.output
        return typed.output

    def _stores(self, place: str) -> list[str]:
        return [f"'s3://{place}?endpoint=http://127.0.0.1:{each.port}'" for each in self.here.stores.values()]

    def _note_passphrase(self, folder: str, output: str) -> None:
        (self.passphrases[folder],) = re.findall(r"Recovery passphrase: +(\S+)", output)

    async def protect_site(self, options: str = "", queries: str = "") -> None:
        database = f"postgresql://odoo@127.0.0.1:{self.here.primary.server.port}/acme"
        stores = " --store ".join(self._stores("crm-dr/site"))
        self._note_passphrase(
            "dr", await self.run(f"threefold init dr --database {database} --store {stores} {options}")
        )
        self.running["dr"] = await self.shell.start("threefold up dr --admin postgres", UP)
        with (self.shell.home / "dr/threefold.toml").open("a") as settings:
            settings.write(f'\n[desk]\nca_file = "../srv/tls/fullchain.pem"\n{queries}')

    async def set_up_desk(self, page: str) -> Guide:
        home, now = self.shell.home, datetime.now(UTC)
        (home / "srv/tls").mkdir()
        pair = self_signed(now - timedelta(days=1), now + timedelta(days=90))
        for name, content in zip(("fullchain", "privkey"), pair, strict=True):
            (home / f"srv/tls/{name}.pem").write_bytes(content)
        words = {"https://desk.example.com:8443": self.url, "mail.example.net:587": f"127.0.0.1:{self.inbox.port}"}
        written = [
            *(f"sftp://desk@{host}.example.com/home/desk/desk" for host in ("one", "two")),
            "s3://acme-desk/desk",
        ]
        words |= dict(zip(written, self._stores("acme-desk/desk"), strict=True))
        guide = Guide(page, self.shell, words | {" --service": ""})
        await guide.to("sudo python3 threefold-sftp")
        guide.skip("sudo python3 threefold-sftp")  # it creates a user of this machine
        made = await guide.run()
        assert "another system" not in made
        self._note_passphrase("desk", made)
        config = home / "desk/threefold.toml"
        calls = f'\n[calls]\nwebhook = "{self.telephone.url}"\nsecret = "env:CALLS_SECRET"\n'
        config.write_text(config.read_text().replace("[desk]", '[desk]\nsilence = "10s"') + calls)
        self.running["desk"] = await guide.start(UP)
        self.shell.variable("DESK_KEY", (home / "desk/secrets/desk.key").read_text())
        await guide.to("threefold drill")
        await self.run("unset DESK_KEY")
        return guide

    async def phone(self, text_with_link: str = "") -> Person:
        token = "".join(re.findall(r"/join#(\S+)", text_with_link))
        person = await self.stack.enter_async_context(browser_user(self.browser, self.url, token, viewport=_PHONE))
        person.context.set_default_timeout(_SLOW_MS)
        if token:
            await person.join()
        return person

    async def write_plan_and_invite(self) -> Person:
        ada = await self.phone(self.running["desk"].output)
        await expect(ada.page.get_by_text("A notice would reach 2 of")).to_be_visible()
        await ada.page.get_by_role("link", name="writes the plan").click()
        await ada.press("Add starting steps and scripts")
        await ada.page.get_by_role("link", name="Read the steps").wait_for()
        await ada.page.goto("/help")
        await ada.sees_heading("We know of no disruption")
        await ada.page.goto("/admin/people")
        await ada.press("Invite an employee")
        dialog = ada.page.get_by_role("dialog", name="Invite an employee")
        await dialog.get_by_label("Name").fill("Emil Employee")
        await dialog.get_by_label("Email").fill("emil@example.com")
        await ada.press("Create link")
        await dialog.get_by_text("is invited").wait_for()
        emil = await self.phone(await dialog.get_by_label("Invitation link").input_value())
        await emil.context.clear_cookies()
        return emil

    async def lose(self, folder: str) -> str:
        """Ends and deletes the folder of the site or of the desk, and returns its sheet."""
        sheet = (self.shell.home / folder / "recovery-sheet.html").read_text()
        await self.running[folder].interrupt()
        await self.shell.run(f"threefold down {folder}")
        shutil.rmtree(self.shell.home / folder)
        return sheet

    def mail_to(self, address: str) -> list[str]:
        messages = (each.message for each in self.inbox.received if address in each.recipients)
        return [each.get_body(("plain",)).get_content() for each in messages]

    async def open_incident(self, emil: Person) -> str:
        await until(lambda: "silent since" in " ".join(self.mail_to("ada@example.com")), "the alert", 120)
        page = emil.page
        await page.goto("/")
        await emil.press("Sign in with a passkey")
        await expect(page.get_by_text("Your server does not answer.")).to_be_in_viewport()
        await expect(page.get_by_role("link", name="Open an incident")).to_be_in_viewport()
        await emil.check_layout("desk")
        await emil.check_accessibility()
        await page.get_by_role("link", name="Open an incident").click()
        await page.get_by_label("Scenario").select_option("site-lost")
        await page.get_by_label("Title").fill("Fire")
        await emil.press("Open the incident")
        await expect(page.locator("#incident-timeline")).to_contain_text("The outage counts from then")
        await emil.check_layout("desk-incident")
        return page.url

    async def move_calls_and_tell(self, emil: Person, incident: str) -> None:
        page = emil.page
        page.on("dialog", lambda dialog: dialog.accept())
        await emil.press("Move to the second centre")
        await page.get_by_text("Calls go to the second centre").first.wait_for()
        assert [each["to"] for each in self.telephone.accepted] == ["second"]
        await page.goto(f"{incident}/outreach")
        await page.get_by_label("Text", exact=True).select_option("")
        await page.get_by_label("Subject").fill("Our service is interrupted")
        await page.get_by_label("Message", exact=True).fill("Dear {name},\n\nour answers take longer today.")
        await emil.press("Preview")
        await emil.press("Start sending to 2")
        await until(lambda: self.mail_to("ida@example.com") and self.mail_to("odd@example.com"), "the notices", 120)

    async def take_issues(self, emil: Person) -> None:
        ida = await self.phone()
        await ida.page.goto(re.findall(r"\S+/help", self.mail_to("ida@example.com")[0])[0])
        await ida.page.get_by_text("our answers take longer today.").wait_for()
        typed = {"Your name": "Ida", "Your e-mail": "ida@example.com", "Subject": " ", "What has": "No <b>parcel"}
        for label, text in typed.items():
            await ida.page.get_by_label(label).fill(text)
        await ida.press("Send")
        await expect(ida.page.get_by_text("Your report is not sent yet.")).to_be_in_viewport()
        await ida.check_layout("desk-report")
        await ida.check_accessibility()
        await ida.page.get_by_label("Subject").fill("Delivery")
        await ida.press("Send")
        await ida.sees_heading("We have your report")
        await ida.page.reload()

        await emil.page.goto("/call")
        await emil.page.get_by_label("Who is calling?").press_sequentially("030/123")
        await emil.page.get_by_text("Kim Berg").click()
        await emil.page.get_by_label("Subject").fill("Invoice")
        await emil.press("Save call")
        await emil.page.wait_for_url(re.compile("/records/queries/"))

    async def recover_by(self, sheet: str, folder: str) -> None:
        assert self.url in sheet
        self.shell.variable("THREEFOLD_PASSPHRASE", self.passphrases[folder])
        sheet = re.sub(r"(init|up) dr\b", rf"\1 {folder}", sheet)
        *commands, up = map(html.unescape, re.findall(r'<pre class="command">(.*?)</pre>', sheet, re.DOTALL))
        for command in commands:
            trust = " --trust-settings" if folder == "desk" else ""  # a terminal asks about its certificate and mail
            await self.run(command.replace("/var/lib/postgresql", f"{self.shell.home}/srv") + trust)
        self.running[folder] = await self.shell.start(up.replace(" --service", ""), UP)

    async def check_results(self, emil: Person, incident: str) -> None:
        page = emil.page
        await page.goto(incident)
        recovered = re.compile("The database was recovered.*This ends the outage")
        await expect(page.locator("#incident-timeline")).to_contain_text(recovered, timeout=_SLOW_MS)
        await page.goto(f"{incident}/damage")
        await expect(page.locator("main")).to_contain_text(re.compile(r"36,500.*Nordwind", re.DOTALL))
        await page.goto(f"{incident}/damage/assumptions")
        await page.get_by_label("Days of sales history").fill("1000")
        await page.get_by_label("Days of sales history").press("Enter")
        await page.get_by_text("only the orders of 730 days").wait_for()
        await page.goto("/desk")
        async with page.expect_download() as download:
            await page.get_by_role("link", name="Export the issues since").click()
        with Path(await (await download.value).path()).open(encoding="utf-8-sig") as file:
            rows = [(row["name"], row["subject"], row["customer_id"].isdecimal()) for row in csv.DictReader(file)]
        assert rows == [("Ida Lind", "Delivery", True), ("Kim Berg", "Invoice", True)]
        recipients = [address for each in self.inbox.received for address in each.recipients]
        customers = [each for each in recipients if each not in {"ada@example.com", "emil@example.com"}]
        assert sorted(customers) == ["ida@example.com", "odd@example.com"]
        assert emil.console_errors() == []

    async def live_through(self, emil: Person) -> str:
        """Loses the site and a store, serves the customers, and only then recovers. Returns the incident's URL."""
        self.here.destroy_primary()
        self.here.stores["S2"].kill()
        sheet = await self.lose("dr")
        for lost in ("etc", "opt", "var"):
            shutil.rmtree(self.shell.home / lost, ignore_errors=True)
        incident = await self.open_incident(emil)
        await self.move_calls_and_tell(emil, incident)
        await self.take_issues(emil)
        await self.recover_by(sheet, "dr")
        await self.check_results(emil, incident)
        return incident


@asynccontextmanager
async def day() -> AsyncIterator[Day]:
    """An unprotected PostgreSQL with the role odoo, three stores, a mail server and a telephone system."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        here = await enter(site(MAJOR, settings={"fsync": "on", "max_connections": "60"}))
        inbox, telephone = stack.enter_context(smtp_server()), stack.enter_context(webhook())
        shell = await enter(terminal(**here.secrets, PGPASSWORD=PASSWORD, CALLS_SECRET="signs the switch of calls"))
        for store in here.stores.values():
            store.kill()
            await asyncio.to_thread(create_bucket, store.data, "acme-desk")
            store.start()
            await store.ready()
        server = here.primary.server
        await server.stop()
        del server.settings["synchronous_standby_names"]
        await server.start()
        await here.primary.sql(f"CREATE ROLE postgres LOGIN SUPERUSER PASSWORD '{PASSWORD}'")
        await here.primary.sql(f"CREATE ROLE odoo LOGIN CREATEDB PASSWORD '{PASSWORD}'")
        playwright = await enter(async_playwright())
        flags = [*FLAGS, "--ignore-certificate-errors"]  # the desk's is self-signed
        browser = await playwright.chromium.launch(executable_path=chromium(), args=flags)
        yield Day(here, shell, inbox, telephone, browser, stack)

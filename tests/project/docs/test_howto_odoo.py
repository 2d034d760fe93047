"""docs/howto/odoo.md protects a real Odoo, and its recovery sheet brings every database back with its attachments."""

from __future__ import annotations

import hashlib
import html
import os
import re
import shutil
from dataclasses import dataclass, field

import pytest
from playwright.async_api import Browser, async_playwright

from tests.support.applications.odoo import LOGIN, SLOW_S, Odoo
from tests.support.docs.guide import Guide
from tests.support.docs.pages import commands
from tests.support.docs.terminal import TIMEOUT_S, UP, Terminal, Typed, terminal
from tests.support.postgres.cluster import PASSWORD, binaries
from tests.support.sites.protect_process import Site, site
from tests.system.browser.conftest import FLAGS, chromium

PAGE = "docs/howto/odoo.md"
MAJOR = 15  # Debian's build, which has Odoo's extension pg_trgm
ONLY_THIS_MACHINE = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
ATTACHMENTS = "SELECT id, checksum FROM ir_attachment WHERE store_fname IS NOT NULL"


@pytest.mark.slow
async def test_odoo_comes_back_with_every_attachment_of_every_database() -> None:
    async with (
        site(MAJOR, settings={"fsync": "on", "max_connections": "60"}) as here,
        terminal(**here.secrets, PGPASSWORD=PASSWORD) as shell,
    ):
        company = Company(here, shell, Odoo(shell.home))
        guide = await company.set_up()
        async with company.odoo.running():
            await company.add_lead("acme", "Before the protection")
            (passphrase,) = re.findall(r"Recovery passphrase: +(\S+)", await guide.run())
            up = await guide.start(UP)
            sheet = (shell.home / "dr/recovery-sheet.html").read_text()
            await company.use_the_manager(guide)
            await company.undo_a_deleted_lead(guide)
            await company.add_lead("branch", "Just before the disaster")
            here.destroy_primary()
        await company.lose_the_site(up)

        company.odoo.install()
        await guide.rest()
        shell.variable("THREEFOLD_PASSPHRASE", passphrase)
        await company.recover_by(sheet)
        async with company.odoo.running(), async_playwright() as playwright:
            browser = await playwright.chromium.launch(executable_path=chromium(), args=[*FLAGS, ONLY_THIS_MACHINE])
            await company.add_lead("acme", "After the recovery")
            for database in company.leads:
                await company.open_everything(browser, database)


@dataclass
class Company:
    """The steps of the test. ``leads`` has, for each database, the content of each lead's attachment."""

    here: Site
    shell: Terminal
    odoo: Odoo
    leads: dict[str, dict[str, bytes]] = field(default_factory=dict)

    async def set_up(self) -> Guide:
        server = self.here.primary.server
        await server.stop()
        del server.settings["synchronous_standby_names"]
        await server.start()
        await self.here.primary.sql(f"CREATE ROLE postgres LOGIN SUPERUSER PASSWORD '{PASSWORD}'")
        await self.here.primary.sql(f"CREATE ROLE odoo LOGIN CREATEDB PASSWORD '{PASSWORD}'")
        self.odoo.install()
        await self.odoo.set_up("acme", server.port, binaries(MAJOR).bin_dir)
        # tests/system/containers/test_unattended.py runs --service with systemd.
        words = {"localhost": f"127.0.0.1:{server.port}", "/etc/": f"{self.shell.home}/etc/", " --service": ""}
        on_page = re.findall(r"--store (\S+)", commands(PAGE)[0].text)
        for address, store in zip(on_page, self.here.stores.values(), strict=True):
            words[address] = f"'s3://crm-dr/odoo?endpoint=http://127.0.0.1:{store.port}'"
        return Guide(PAGE, self.shell, words)

    async def add_lead(self, database: str, name: str) -> int:
        content = self.leads.setdefault(database, {})[name] = os.urandom(200_000)
        async with self.odoo.session(database) as session:
            return await session.add_lead(name, content)

    async def use_the_manager(self, guide: Guide) -> None:
        await self.add_lead("acme", "In every database")
        await self.odoo.manage("duplicate", name="acme", new_name="trial")
        await self.odoo.rename("trial", "branch")
        backup = await self.odoo.manage("backup", name="acme", backup_format="zip")
        await self.odoo.manage("restore", backup, name="restored", copy="true")
        for database in ("branch", "restored"):
            self.leads[database] = dict(self.leads["acme"])
            await self.add_lead(database, f"Only in {database}")
        await guide.to("threefold drill")
        await guide.run(within=SLOW_S)
        (report,) = self.shell.home.glob("dr/**/report.json")
        assert "in acme, branch, restored, rows refer to" in report.read_text()
        await guide.to("threefold records")

    async def undo_a_deleted_lead(self, guide: Guide) -> None:
        name = "Deleted by mistake"
        lead = await self.add_lead("acme", name)
        (file,) = self.odoo.data.glob(f"filestore/acme/??/{hashlib.sha1(self.leads['acme'][name]).hexdigest()}")
        async with self.odoo.session("acme") as session:
            await session.call("crm.lead", "unlink", [lead])
            await session.call("crm.lead", "clean_filestore")
            assert not file.exists()
            guide.words["7421"] = re.findall(r"records undo (\d+)", await guide.run())[0]
            await guide.run()
            (found,) = await session.call("crm.lead", "read", [lead], ["name", "message_ids"])
        assert found["name"] == name
        assert found["message_ids"]
        assert file.read_bytes() == self.leads["acme"][name]

    async def lose_the_site(self, up: Typed) -> None:
        self.here.stores["S2"].kill()
        await up.interrupt()
        await self.shell.run("cd .. && threefold down dr")
        for lost in ("dr", "etc", "opt", "var"):
            shutil.rmtree(self.shell.home / lost)

    async def recover_by(self, sheet: str) -> None:
        *steps, protect = map(html.unescape, re.findall(r'<pre class="command">(.*?)</pre>', sheet, re.DOTALL))
        for command in steps:
            typed = await self.shell.run(command.replace("/var/lib/postgresql", f"{self.shell.home}/srv"))
            assert typed.code == 0, typed.output
        await self.shell.start(protect.replace(" --service", ""), UP)

    async def open_everything(self, browser: Browser, database: str) -> None:
        """Logs in, sees the leads in the pipeline, and downloads each attachment, Odoo's own ones too."""
        page = await browser.new_page(base_url=self.odoo.url, service_workers="block")
        page.set_default_timeout(1000 * TIMEOUT_S)
        errors: list[str] = []
        page.on("pageerror", lambda error: errors.append(error.message))
        await page.goto(f"/web/login?db={database}&redirect=/odoo/crm")
        for name, value in LOGIN.items():
            await page.fill(f"input[name={name}]", value)
        await page.press("input[name=password]", "Enter")
        for name in self.leads[database]:
            await page.locator(".o_kanban_record", has_text=name).wait_for()
        assert not errors

        opened = set()
        for number, checksum in await self.here.primary.sql(ATTACHMENTS, dbname=database):
            content = await (await page.request.get(f"/web/content/{number}")).body()
            assert hashlib.sha1(content).hexdigest() == checksum, f"attachment {number} of {database}"
            opened.add(content)
        assert [name for name, content in self.leads[database].items() if content not in opened] == []
        await page.close()
        async with self.odoo.session(database) as session:  # only the custom add-on has this field
            assert await session.call("crm.lead", "search_count", [["region", "=", "north"]]) == len(
                self.leads[database]
            )

"""The CRM's pages that take back a change, in a folder of `threefold init` that `threefold up` runs."""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass

import psutil
import psycopg
import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import CrmServer, Person, browser_user
from tests.support.ports import free_port
from tests.support.postgres.cluster import folder
from tests.support.processes import Process
from tests.support.undo.server import commit, result_of
from tests.support.waiting import HANG_S, until
from threefold.host.init.create import create_home, ports_with
from threefold.host.up.supervised_child import accepts_connections
from threefold.settings.home import Home
from threefold_crm.pages.admin import take_back

pytestmark = pytest.mark.asyncio(loop_scope="module")
BASE = "/admin/take-back"


@dataclass
class RunningHome:
    home: Home
    ada: Person

    def sql(self, query: str) -> list[tuple[object, ...]]:
        with psycopg.connect(self.home.crm_conninfo()) as connection:
            return connection.execute(query).fetchall()

    async def wait_for_records(self) -> None:
        await until(accepts_connections(self.home.settings.records_listen), "the records service")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def running(browser: Browser) -> AsyncIterator[RunningHome]:
    place = folder("tf-take-back-")
    await asyncio.to_thread(create_home, place / "crm", ports=ports_with(free_port(10)))
    home = Home.at(place / "crm")
    up = Process(["-m", "threefold", "up", home.folder, "--json"], place / "up.log", {})
    try:
        crm = (await result_of(up))["crm"]
        async with browser_user(browser, crm["url"], crm["links"]["administrator"].partition("#")[2]) as ada:
            await ada.join()
            started = RunningHome(home, ada)
            await started.wait_for_records()
            yield started
            assert ada.console_errors() == []
        assert home.secret("records.token") not in up.output
        assert "alerts (process" not in up.output  # `up` reports each exit in this form
    finally:
        up.signal(signal.SIGINT)
        await up.ended()
        shutil.rmtree(place, ignore_errors=True)


async def test_an_administrator_undoes_a_mass_update_which_is_audited(running: RunningHome) -> None:
    ada, page = running.ada, running.ada.page
    phones = "SELECT id, phone FROM crm.contacts ORDER BY id"
    before = running.sql(phones)
    transaction = await commit(running.home.crm_conninfo(), "UPDATE crm.contacts SET phone = '<b>0</b>'")
    as_ada = "SELECT set_config('crm.user', id::text, true) FROM crm.users WHERE role = 'administrator'"
    by_ada = await commit(running.home.crm_conninfo(), f"{as_ada}; UPDATE crm.accounts SET city = 'Bath'")
    await page.locator("#side").get_by_text("More").click()
    await page.get_by_role("link", name="Take back", exact=True).click()
    await ada.sees_heading("the newest first")
    await ada.check_layout("take-back-changes")
    listed = page.get_by_role("listitem")
    await expect(listed.filter(has_text=f"Transaction {transaction} ")).to_contain_text("Direct database change")
    await expect(listed.filter(has_text=f"Transaction {by_ada} ")).to_contain_text("Ada Okafor")
    await page.get_by_role("listitem").filter(has_text=f"Transaction {transaction} ").get_by_role("button").click()
    await ada.sees_heading(f"{len(before)} rows will change")
    await expect(page.get_by_role("cell", name="<b>0</b>").first).to_be_visible()
    await ada.check_layout("take-back-preview")
    await ada.check_accessibility()
    await ada.press("Apply")
    await ada.sees_heading(f"{len(before)} rows changed")
    assert running.sql(phones) == before

    authors = "SELECT DISTINCT user_id, device_id FROM edge.audit WHERE what = '{}'"
    await until(lambda: bool(running.sql(authors.format("records.view"))), "the audit of the preview")
    for action in ("records.apply", "records.view"):
        assert running.sql(authors.format(action)) == running.sql("SELECT user_id, id FROM edge.devices")
    await page.goto("/admin/audit?what=records.apply")
    await expect(page.locator("[data-entries] tr")).to_contain_text([f"Undo of transaction {transaction}"])
    await page.get_by_label("Action").select_option("")
    await expect(page.locator("tr", has_text="Viewed past data").first).to_contain_text("Contact")
    await ada.check_layout("take-back-audit")


async def test_an_overwritten_contact_is_found_and_restored(running: RunningHome) -> None:
    ada, page = running.ada, running.ada.page
    ((contact, name, email, now),) = running.sql("SELECT id, full_name, email, now() FROM crm.contacts LIMIT 1")
    await commit(running.home.crm_conninfo(), f"UPDATE crm.contacts SET email = 'x@y' WHERE id = '{contact}'")
    await page.goto(f"{BASE}/find")
    await page.get_by_label("Name or text").fill(email)
    await page.get_by_label("Time").fill(str(now))
    await ada.press("Search")
    found = page.get_by_role("listitem").filter(has_text=f"crm.contacts {contact}")
    await found.get_by_role("button").click(timeout=HANG_S * 1000)  # the search may have to recover the first past copy
    await ada.sees_heading(name)
    await ada.press("Apply")
    await ada.sees_heading("changed")
    assert running.sql(f"SELECT id FROM crm.contacts WHERE email = '{email}'") == [(contact,)]


async def test_a_stopped_service_is_explained_and_restarted(running: RunningHome) -> None:
    page = running.ada.page
    records = psutil.Process(int(running.home.pid_file("console").read_text()))
    up = records.parent()
    up.suspend()  # delays the restart
    try:
        records.terminate()
        await until(lambda: records.status() == psutil.STATUS_ZOMBIE, "the end of the records service")
        await page.goto(BASE)
        await expect(page.get_by_role("alert")).to_contain_text("Cannot connect to the records service")
        await running.ada.check_layout("take-back-stopped")
    finally:
        up.resume()
    await running.wait_for_records()
    await page.get_by_role("link", name="Start again").click()
    await running.ada.sees_heading("the newest first")


async def test_only_administrators_have_access_and_see_how_to_set_it_up(crm: CrmServer, browser: Browser) -> None:
    async with crm.person(browser, await crm.invite_administrator()) as ada:
        await ada.join()
        await ada.page.goto(BASE)
        await ada.sees_heading("The records service is not set up")
        await ada.check_layout("take-back-setup")
    requests = [(route.path.format(job="1"), method) for route in take_back.router.routes for method in route.methods]
    statuses = "all => Promise.all(all.map(async ([path, method]) => (await fetch(path, {method})).status))"
    for invitation, status in ((await crm.invite_employee(), 403), (await crm.invite_customer(), 404)):
        async with crm.person(browser, invitation) as other:
            await other.join()
            await expect(other.page.get_by_role("link", name="Take back", include_hidden=True)).to_have_count(0)
            assert set(await other.page.evaluate(statuses, requests)) == {status}

"""The CRM's open pages show the measured protection, and say why commits wait."""

from __future__ import annotations

import re
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.internals import expect_no_internals
from tests.support.browser.world import CrmServer, Person
from tests.support.ports import free_port
from tests.support.sites.protect_process import Process, Site, site
from tests.support.waiting import HANG_S

pytestmark = pytest.mark.asyncio(loop_scope="module")
_HANG_MS = HANG_S * 1000
# With the form's, they use all connections that a customer may have for writes.
_TWO_WRITES = "for (const n of [1, 2]) threefold.device.post('/api/v1/queries', {subject: `More ${n}`}).catch(() => {})"
_FAIL_ONE_RELOAD = """() => {
  const region = document.getElementById("record-work");
  region.dataset.old = "";
  region.addEventListener("htmx:beforeSend", ({detail: {xhr}}) => (xhr.send = xhr.onerror), {once: true});
  htmx.trigger(region, "live");
}"""


@dataclass
class World:
    here: Site
    leader: Process
    server: Process
    crm: CrmServer
    ada: Person  # an administrator
    carla: Person  # a customer

    async def shows(self, protection: str, tone: str) -> None:
        chip = self.ada.page.locator(f'.site-chip[data-protection="{protection}"][data-tone="{tone}"]')
        await expect(chip).to_be_visible(timeout=_HANG_MS)

    async def count(self, table: str, condition: str) -> int:
        return int((await self.here.primary.sql(f"SELECT count(*) FROM crm.{table} WHERE {condition}"))[0][0])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def world(browser: Browser) -> AsyncIterator[World]:
    async with site() as here:
        crm = CrmServer(here.primary, free_port())
        here.configure(
            more=f'[crm]\nlisten = "127.0.0.1:{crm.port}"\npublic_url = "{crm.origin}"\ndsn = "{here.login()}"\n'
            'password = "env:PRIMARY_PASSWORD"\n[alerts]\ninterval = "1s"\n[plan]\nlisten = "127.0.0.1:8095"\n'
        )
        leader = await here.protect()
        server = here.run("crm", "serve", log="crm")
        await here.done("snapshot")
        await server.wait_for_output("the CRM is at")
        async with (
            crm.person(browser, await crm.invite_administrator()) as ada,
            crm.person(browser, await crm.invite_customer()) as carla,
        ):
            await ada.join()
            await carla.join()
            yield World(here, leader, server, crm, ada, carla)
            assert ada.console_errors() == carla.console_errors() == []


async def _report(person: Person, subject: str) -> None:
    await person.open_live("/report")
    await person.page.get_by_label("Subject").fill(subject)
    await person.page.get_by_label("Description").fill("It drips on the desk.")
    await person.page.get_by_role("button", name="Send", exact=True).click()


async def test_two_stores_stop_and_return(world: World) -> None:
    ada, carla, stores = world.ada.page, world.carla.page, world.here.stores
    await _report(world.carla, "The window is open")
    await world.carla.sees_heading("The window is open")
    ((case,),) = await world.here.primary.sql("SELECT id FROM crm.queries")
    await world.ada.open_live(f"/records/queries/{case}")
    await world.shows("protected", "green")
    await expect(ada.locator(".site-chip")).to_have_text("Protected")

    stores["S1"].kill()
    await world.shows("degraded", "amber")
    await expect(ada.locator("[data-waiting]")).to_be_hidden()
    stores["S2"].kill()
    await ada.locator("#answer-body").fill("We will close it.")
    await ada.locator("#answer-body").press("Control+Enter")
    cause = "Changes cannot be saved at the moment: too few of the backup stores answer."
    await expect(ada.locator("form [data-waiting-note]")).to_contain_text(f"{cause} This is not saved yet.")
    await expect(ada.locator("#answer-body")).to_have_value("We will close it.")
    await expect(ada.locator("[data-waiting]")).to_contain_text(cause)

    # A customer sends a form, and again after a reload. The pages still open.
    await _report(world.carla, "The roof leaks")
    await expect(carla.locator("[data-waiting-note]")).to_contain_text("a technical problem on our side")
    await expect(carla.get_by_label("Subject")).to_have_value("The roof leaks")
    await expect_no_internals(world.carla)
    await world.carla.check_accessibility()
    await world.carla.check_layout("customer-commits-wait")
    await carla.reload()
    await expect(carla.get_by_label("Subject")).to_have_value("The roof leaks")
    await carla.get_by_role("button", name="Send", exact=True).click()
    await expect(carla.locator("[data-form-note]")).to_contain_text("will be sent automatically")
    await expect_no_internals(world.carla)
    await carla.evaluate(f"() => {{ {_TWO_WRITES} }}")
    await world.here.primary.until_waiting("SyncRep", 4)
    await world.carla.open_live("/")
    await expect(carla.get_by_role("link", name="The window is open")).to_be_visible()

    await world.shows("unprotected", "red")
    await expect(ada.locator("[data-bell-count]")).to_be_visible()
    await world.ada.check_layout("employee-commits-wait")
    await ada.locator("#bell").click()
    await expect(ada.locator("#bell-panel")).to_contain_text("S2 does not answer")
    await expect(ada.get_by_role("link", name="Open the console")).to_have_attribute("href", "http://127.0.0.1:8085")
    await world.ada.check_accessibility()
    await world.ada.check_layout("bell-faults")
    await ada.keyboard.press("Escape")

    # A reload that fails is repeated, without a message. The message of a refused change loses its reason later.
    await ada.evaluate(_FAIL_ONE_RELOAD)
    await expect(ada.locator("#record-work:not([data-old])")).to_be_attached(timeout=_HANG_MS)
    await expect(ada.locator(".toast.bad")).to_have_count(0)
    await ada.evaluate("threefold.toast(threefold.problemText({status: 503}), {bad: true})")
    await expect(ada.locator(".toast.bad")).to_contain_text(cause)

    for name in ("S1", "S2"):
        stores[name].start()
    await expect(ada.locator(".toast.bad > span")).to_have_text("The change is not confirmed yet.", timeout=_HANG_MS)
    await ada.locator(".toast.bad button").dispatch_event("click")  # a pointer would keep the other message open
    await world.shows("protected", "green")
    await expect(ada.locator("[data-waiting]")).to_be_hidden()
    await expect(ada.locator("[data-waiting-note]")).to_have_count(0)
    await expect(ada.locator("[data-alert]")).to_have_count(0)
    await expect(ada.locator("#answer-body")).to_have_value("")
    await expect(carla.get_by_role("link", name="The roof leaks")).to_be_visible(timeout=_HANG_MS)
    for page in (ada, carla):
        await expect(page.locator("#outbox-badge")).to_be_hidden(timeout=_HANG_MS)
    assert await world.count("queries", "subject = 'The roof leaks'") == 1
    assert await world.count("interactions", "body = 'We will close it.'") == 1


async def test_an_open_page_turns_grey_while_the_crm_is_silent(world: World) -> None:
    await world.ada.open_live("/plan")
    await world.shows("protected", "green")
    all_clear = world.ada.page.get_by_text("the data is protected")
    without_findings = '<section id="findings"><p class="all-clear">the data is protected</p></section>'
    await world.ada.page.locator("main").evaluate("(main, html) => { main.innerHTML = html }", without_findings)
    await expect(all_clear).to_be_visible()
    world.server.signal(signal.SIGSTOP)
    try:
        await world.shows("unknown", "grey")
        await expect(all_clear).to_be_hidden()
        await expect(world.ada.page.locator(".site-chip")).to_have_text("Protection unknown")
    finally:
        world.server.signal(signal.SIGCONT)
    await world.shows("protected", "green")


async def test_commits_that_do_not_wait_for_the_stores_are_not_protected(world: World) -> None:
    await world.ada.open_live("/queue")
    await world.here.primary.sql("ALTER DATABASE postgres SET synchronous_commit = local")
    try:
        await world.shows("unprotected", "red")
        await expect(world.ada.page.locator("[data-waiting]")).to_be_hidden()
    finally:
        await world.here.primary.sql("ALTER DATABASE postgres RESET synchronous_commit")
    await world.shows("protected", "green")


async def test_a_form_of_htmx_waits_for_a_suspended_draas_server(world: World) -> None:
    page = world.ada.page
    await world.ada.open_live("/admin/settings")
    world.leader.signal(signal.SIGSTOP)
    try:
        await world.shows("unprotected", "red")
        await page.locator("#settings-form [type=submit]").click()
        await expect(page.locator("#settings-form [data-waiting-note]")).to_contain_text("the server that writes")
    finally:
        world.leader.signal(signal.SIGCONT)
    await expect(page.locator("[data-waiting-note]")).to_have_count(0, timeout=_HANG_MS)
    await world.shows("protected", "green")


async def test_a_sign_in_and_a_new_incident_lead_to_the_plan_while_commits_wait(world: World) -> None:
    ada, carla = world.ada.page, world.carla.page
    await world.ada.open_live("/incidents/new")
    await ada.get_by_label("Scenario").select_option(index=1)
    await ada.get_by_label("Title").fill("Two stores are silent")
    await world.carla.context.clear_cookies()
    async with carla.expect_response("**/connect/availability"):
        await carla.goto("/signin")
    await expect(carla.locator("[data-outage]")).to_be_hidden()
    world.leader.signal(signal.SIGSTOP)
    try:
        async with carla.expect_response("**/connect/signin/options") as refused:
            await world.carla.press("Sign in with a passkey")
        assert (await (await refused.value).json())["detail"].startswith("cannot sign in: ")
        await expect(carla.locator("#signin-error")).to_contain_text("You are not signed in")
        await expect(carla.locator("[data-outage]")).to_contain_text("backup does not confirm changes")
        await expect(carla.locator("[data-outage] a")).to_have_attribute("href", "http://127.0.0.1:8095/open")
        await expect_no_internals(world.carla)
        await world.carla.check_layout("sign-in-commits-wait")
        link = ada.get_by_role("link", name="Open the incident on the plan")
        await expect(link).to_be_visible(timeout=_HANG_MS)  # the page checks again when the leader counts as silent
        await expect(link).to_have_attribute("href", "http://127.0.0.1:8095/open?to=incidents")
        await world.ada.press("Open the incident")
        await expect(ada.get_by_label("What you entered")).to_have_value(re.compile("^Two stores are silent"))
        await world.ada.check_layout("new-incident-commits-wait")
    finally:
        world.leader.signal(signal.SIGCONT)
    await expect(carla.locator("[data-outage-over]")).to_be_visible(timeout=_HANG_MS)
    await world.carla.press("Sign in with a passkey")
    await carla.wait_for_selector(".frame")
    await world.ada.sees_heading("Two stores are silent")


async def test_a_mass_change_reaches_the_bell_of_administrators_only(world: World, browser: Browser) -> None:
    page = world.ada.page
    await world.here.primary.sql('CREATE TABLE "<b>many" AS SELECT generate_series(1, 2000) AS id')
    await world.here.run("records", "watch").wait_for_output("watching for mass changes")
    await world.ada.open_live("/queue")
    await world.here.primary.sql('DELETE FROM "<b>many"')
    async with world.crm.person(browser, await world.crm.invite_employee()) as emil:
        await emil.join()
        await expect(page.locator("[data-alert]", has_text="Mass change")).to_contain_text("<b>many", timeout=_HANG_MS)
        await emil.page.goto("/notifications")
        await expect(emil.page.get_by_text("No notifications yet").first).to_be_attached()
        await expect(emil.page.locator("[data-alert]")).to_have_count(0)
    unread = await page.locator("[data-bell-count]").inner_text()
    await page.locator("#bell").click()
    await expect(page.locator("[data-bell-count]:not([hidden])", has_text=unread)).to_have_count(0)
    await world.ada.check_layout("bell-mass-change")
    await page.goto("/notifications")
    await expect(page.locator("#notification-rows [data-alert]")).to_contain_text("Mass change")
    await world.ada.check_accessibility()


async def test_a_crm_without_the_stores_is_grey_and_sees_that_commits_wait(crm: CrmServer, browser: Browser) -> None:
    token = await crm.invite_employee("Emma Employee", "emma@example.com")
    async with crm.person(browser, await crm.invite_employee()) as emil, crm.person(browser, token) as emma:
        await emil.join()
        await expect(emil.page.locator('.site-chip[data-tone="grey"]')).to_have_text("Protection unknown · north")
        await emma.page.goto(f"/join#{token}")
        await expect(emma.page.locator("#join")).to_be_visible()
        await crm.cluster.set(synchronous_standby_names="absent")
        await emma.press("Continue with a passkey")
        await expect(emma.page.locator("#join-error")).to_contain_text("The registration did not finish")
        await expect(emma.page.locator("[data-outage]")).to_contain_text("use the printed disaster plan")
        await emma.check_accessibility()
        await emma.check_layout("join-commits-wait")
        await expect(emil.page.locator("[data-waiting]")).to_contain_text("the backup does not confirm them")
        await crm.cluster.set(synchronous_standby_names="")
        await expect(emil.page.locator("[data-waiting]")).to_be_hidden()
        await emma.press("Continue with a passkey")  # the invitation was not spent
        await emma.page.wait_for_selector(".frame")

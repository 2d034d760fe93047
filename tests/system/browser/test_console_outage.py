"""The console during an outage: the stores fail, a person lets work go on, and then the site is lost."""

from __future__ import annotations

import asyncio

import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import Person, browser_user
from tests.support.console import console, request
from tests.support.sites.guarded import declared, guarded
from tests.support.sites.protect_process import HANG_S, until
from tests.support.sites.two_sites import AWAY, HOME, two_sites

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def _sees(person: Person, text: str, where: str = "main") -> None:
    await expect(person.page.locator(where).first).to_contain_text(text, timeout=HANG_S * 1000)


async def _check(person: Person, name: str) -> None:
    await person.check_layout(f"console-{name}")
    await person.check_accessibility()


async def _leads_with(person: Person, state: str, action: str, name: str) -> None:
    await _sees(person, state, ".verdict h2")
    await _sees(person, action, ".overview-actions .primary")
    await expect(person.page.get_by_role("link", name="Fail over")).to_have_count(0)
    await _check(person, f"overview-{name}")


async def test_the_button_ends_the_wait_while_the_stores_do_not_answer(browser: Browser) -> None:
    async with (
        guarded(max_wait="forever", files=False) as system,
        console(here := system.here) as running,
        browser_user(browser, running.link) as person,
    ):
        page = person.page
        await page.goto(running.url())
        await _leads_with(person, "Protected", "Run a drill", "protected")
        await _sees(person, "Before you leave it alone", ".setup")
        await page.get_by_text("Words on this page").click()
        await _sees(person, "copies each change to the stores", ".words")
        await expect(page.locator(".words")).not_to_contain_text("Epoch")

        for name in ("S2", "S3"):
            here.stores[name].stop()
        save = asyncio.create_task(here.primary.sql("INSERT INTO uploads VALUES ('waited')"))
        await _leads_with(person, "Nobody can save", "Let work go on unprotected", "nobody-saves")
        await _sees(person, "threefold guard --now", ".way-out")
        await page.locator(".overview-actions .primary").click()
        await _sees(person, "everything that was saved in the meantime is lost")
        await _check(person, "go-on-preview")
        assert not save.done()
        await page.get_by_label("type the system").fill("crm")
        await person.press("Let work go on unprotected")
        await _sees(person, "Users can save again, and work goes on unprotected")
        await asyncio.wait_for(save, HANG_S)
        await page.get_by_role("link", name="Back").click()
        await _sees(person, "Work goes on unprotected", ".verdict")
        await _leads_with(person, "Unprotected", "See the stores", "going-on")
        for name in ("S2", "S3"):
            here.stores[name].resume()
        assert person.console_errors() == []


async def test_the_recovery_of_a_lost_site_leads_and_says_what_may_be_missing(browser: Browser) -> None:
    async with guarded(files=False) as system, console(here := system.here) as running:

        async def is_limited() -> bool:
            return (await declared(here)).limited

        await until(is_limited, "the limit in the stores")
        for process in (system.guard, system.protect):
            process.kill()
        here.destroy_primary()
        async with browser_user(browser, running.link) as person:
            await person.page.goto(running.url())
            await _leads_with(person, "Un", "Recover the application", "site-lost")

            async def is_offered() -> bool:
                return "job" in (await running.get("/actions/recover-application")).hidden_fields

            await until(is_offered, "the end of the leader's reports")
            await person.page.locator(".overview-actions .primary").click()
            await _sees(person, "may be missing: [system] max_wait")
            await _sees(person, "Any work that was saved while the stores were not reached")
            await _check(person, "recover-application-doubt")
            for into, shown in ((here.home / "data", "own folder"), (f"{here.home}-new", f"into {here.home}-new.")):
                await person.page.get_by_label("Folder for the production database").fill(str(into))
                await person.press("Use this folder")
                await _sees(person, shown)
                await _check(person, f"recover-application-{'refused' if shown == 'own folder' else 'folder'}")
            await person.page.wait_for_load_state()  # the page's script copies the field
            await person.page.get_by_label("Folder for the production database").fill(f"{here.home}-newer")
            await expect(person.page.locator(".confirm [name=into]")).to_have_value(f"{here.home}-newer")
        for path in ("/points/axis", "/actions/recover"):
            assert "may be missing: [system] max_wait" in (await running.get(path)).text


async def test_a_failover_that_may_lose_saved_work_needs_consent(browser: Browser) -> None:
    async with two_sites(protected=False, more='process_gone = "1s"') as sites:
        here = sites.here
        here.config.write_text(here.config.read_text().replace("[system]\n", '[system]\nmax_wait = "5s"\n'))
        await here.protect()
        await here.done("snapshot")
        guard = here.run("guard", log="guard")
        await sites.agent()

        async def is_limited() -> bool:
            return (await declared(here)).limited

        await until(is_limited, "the limit in the stores")
        guard.kill()
        here.primary.server.kill()
        async with console(here) as running, browser_user(browser, running.link) as person:
            await person.page.goto(running.url())
            await _sees(person, "asks for a decision")
            await _sees(person, "Fail over", ".overview-actions .primary")
            await _check(person, "overview-standby")
            form = (await running.get("/actions/failover")).hidden_fields | {"name": "crm"}
            refused = await request(running.url("/actions/failover"), form)
            assert (refused.status, await sites.switches()) == (422, ())
            assert "the possible loss is not accepted" in refused.text

            await person.page.locator(".overview-actions .primary").click()
            await _sees(person, "--accept-loss")
            await _check(person, "failover-consent")
            await person.page.get_by_label(f"I accept that work which was saved only at {HOME}").check()
            await person.page.get_by_label("type the system").fill("crm")
            await person.press("Fail over")
            await _sees(person, f"The active site is {AWAY}")
        assert (await sites.switches())[0].order.facts["accepted_loss"]

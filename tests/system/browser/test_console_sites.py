"""The console's pages Sites and Drills in a browser, with two real sites."""

from __future__ import annotations

import asyncio
import re
import shutil
import zipfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import psutil
import pytest
from playwright.async_api import Browser, expect

from tests.support.browser.world import Person, browser_user
from tests.support.console import RunningConsole, console
from tests.support.processes import Process
from tests.support.service.command import threefold, write_secret
from tests.support.sites import drill_site
from tests.support.sites.protect_process import HANG_S, MASTER, PASSPHRASE, commit_clients, site, until
from tests.support.sites.two_sites import AWAY, DIES, HOME, TwoSites, steps_of, two_sites
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap

pytestmark = pytest.mark.asyncio(loop_scope="module")


@asynccontextmanager
async def _sites_and_console(browser: Browser) -> AsyncIterator[tuple[TwoSites, RunningConsole, Person]]:
    """The console has the passphrase, and no key file."""
    async with two_sites(protected=False, more='process_gone = "1s"') as sites:
        here = sites.here
        (here.home / "wrapped.key").touch(mode=0o600)
        (here.home / "wrapped.key").write_bytes(wrap(Keyring(MASTER), Passphrase(PASSPHRASE), salt=bytes(16)))
        sites.more += f'\n[drill]\nwork_dir = "{here.home / "work"}"'
        sites.configure()
        await here.protect()
        await here.done("snapshot")
        keyless, passphrase = here.home / "keyless.toml", here.home / "passphrase"
        keyless.write_text(re.sub(r"file:(master|wrapped)", "file:lost", here.config.read_text()))
        write_secret(passphrase, PASSPHRASE)
        async with (
            console(here, "--passphrase-file", str(passphrase), config=keyless) as running,
            browser_user(browser, running.link) as person,
        ):
            person.context.set_default_timeout(HANG_S * 1000)
            yield sites, running, person
            assert person.console_errors() == []


async def _sees(person: Person, text: str) -> None:
    await expect(person.page.locator("main")).to_contain_text(text, timeout=HANG_S * 1000)


async def _check(person: Person, name: str) -> None:
    await person.check_layout(f"console-{name}")
    await person.check_accessibility()


async def _follow(person: Person, link: str) -> None:
    await person.page.get_by_role("link", name=link).first.click()


async def _confirm(person: Person, button: str) -> None:
    await person.page.get_by_label("type the system").fill("crm")
    await person.press(button)


async def _download(person: Person, link: str, to: Path) -> Path:
    async with person.page.expect_download() as download:
        await _follow(person, link)
    await (await download.value).save_as(to)
    return to


async def test_a_drill_and_a_failover_from_the_passphrase(browser: Browser, tmp_path: Path) -> None:
    async with _sites_and_console(browser) as (sites, running, person):
        page = person.page
        await sites.agent()
        await page.goto(running.url())
        await _follow(person, "Run a drill")
        await _sees(person, "of disk")
        await _check(person, "drill-preview")
        await person.press("Run the drill")
        await _sees(person, "The drill passed")
        assert person.clicks == 2
        await _check(person, "drill-result")
        with zipfile.ZipFile(await _download(person, "ZIP", tmp_path / "report.zip")) as packed:
            packed.extractall(tmp_path / "reports")
        key = await _download(person, "public key", tmp_path / "drills.pem")
        audit = await asyncio.to_thread(threefold, "drill", "verify", tmp_path / "reports", "--public-key", key)
        assert "Verified: 1 report" in audit.stdout

        await page.goto(running.url("/sites"))
        await _sees(person, "follows the database")
        await _sees(person, "healthy")
        await _check(person, "sites")
        await _follow(person, f"Fail over to {AWAY}")
        await _sees(person, f"planned, because {HOME} works")
        async with commit_clients(sites.here) as clients:
            await clients.progress(10)
            sites.here.primary.server.kill()

            async def asks() -> bool:
                return "asks for a decision" in (await running.get("/sites")).text

            await until(asks, "the agent's request")
            await _confirm(person, "Fail over")
            await _sees(person, "the situation has changed")
            assert await sites.switches() == ()

            await page.goto(running.url("/sites"))
            await _sees(person, f"Evidence at {AWAY}")
            await _check(person, "sites-lost")
            await page.goto(running.url())
            person.clicks = 0
            await page.locator(".overview-actions .primary", has_text="Fail over").click()
            await _sees(person, "unplanned: ")
            await _sees(person, "Nothing that was confirmed")
            await _check(person, "failover-preview")
            await _confirm(person, "Fail over")
            await _sees(person, f"The active site is {AWAY}")
            assert person.clicks <= 3
            await _sees(person, "Complete")
            await _check(person, "failover-result")
            sites.move_to(AWAY)
            await clients.progress(10)
            await clients.stop()
            await clients.check_commits()

        await page.goto(running.url("/sites"))
        await _sees(person, f"threefold standby --site {HOME} --rebuild")
        await page.get_by_text(f"From {HOME} to {AWAY}").click()
        await _check(person, "sites-switched")
        await _follow(person, f"Fail back to {HOME}")
        await _sees(person, "What is needed first")
        await expect(page.get_by_role("button")).to_have_count(0)


async def test_a_failback_after_a_switch_that_was_ordered_elsewhere(browser: Browser) -> None:
    async with _sites_and_console(browser) as (sites, running, person):
        await sites.agent()
        await person.page.goto(running.url("/sites"))
        async with commit_clients(sites.here) as clients:
            await clients.progress(10)
            sites.here.primary.server.kill()
            await sites.here.done("failover", "--yes")
            await _sees(person, "Before a fail-back")
            sites.move_to(AWAY)
            await clients.progress(10)
            await sites.agent(HOME, "--rebuild")
            await _follow(person, f"Fail back to {HOME}")
            await _sees(person, f"PostgreSQL at {AWAY} is shut down cleanly")
            await _sees(person, "Switch 1 of ")
            await _check(person, "failback-preview")
            await _confirm(person, "Fail back")
            await _sees(person, f"The active site is {HOME}")
            sites.move_to(HOME)
            await clients.progress(10)
            await clients.stop()
            await clients.check_commits()
        assert "stopped" in steps_of((await sites.switches())[1])


async def _interrupted_switch(sites: TwoSites, at: str) -> None:
    arguments = ["-c", DIES, "failover", "--yes", "--here", "--config", sites.here.config]
    dying = Process(arguments, sites.here.home / "dying.log", {**sites.here.environment(), "DIE_AT": at})
    sites.here.processes.append(dying)
    assert await dying.ended() == -9


async def test_an_interrupted_switch_is_abandoned_or_continued(browser: Browser) -> None:
    async with _sites_and_console(browser) as (sites, running, person):
        await person.page.goto(running.url("/sites"))
        await _interrupted_switch(sites, "after:ordered")
        await _sees(person, f"the agent at {AWAY} is silent")
        await _check(person, "sites-under-way")
        assert "has not ended yet" in (await running.get("/actions/failover")).text
        await _follow(person, "Abandon the switch")
        await sites.here.done("failover", "--abandon")
        await _interrupted_switch(sites, "after:ordered")
        await _confirm(person, "Abandon the switch")
        await _sees(person, "the situation has changed")
        await _confirm(person, "Abandon the switch")
        await _sees(person, "A person abandoned it")
        await sites.writes(HOME)

        sites.here.primary.server.kill()
        await _interrupted_switch(sites, "after:promoting")
        await person.page.goto(running.url("/sites"))
        await expect(person.page.get_by_role("link", name="Abandon")).to_have_count(0)
        await _follow(person, "Continue the switch")
        await _check(person, "continue-preview")
        await _confirm(person, "Continue the switch")
        await _sees(person, f"The active site is {AWAY}")
        await sites.writes(AWAY)


async def test_a_further_switch_follows_one_whose_target_died_during_its_promotion() -> None:
    async with two_sites(more='process_gone = "1s"') as sites:
        arguments = ["-c", DIES, "standby", "--site", AWAY, "--config", sites.here.config]
        environment = {**sites.here.environment(), "DIE_AT": "before:serving"}
        dying = Process(arguments, sites.here.home / "dying.log", environment)
        sites.here.processes.append(dying)
        await sites.ready(process=dying)
        await sites.writes(HOME)
        async with console(sites.here) as running:
            first = await running.start("failover", force="1")
            assert await dying.ended() == -9
            for name in (HOME, AWAY):
                sites.cluster(name).server.kill()
                shutil.rmtree(sites.folders[name])

            async def is_offered() -> bool:
                page = await running.get("/actions/failover")
                assert "Another job is running" not in page.text
                return "job" in page.hidden_fields and "unplanned: " in page.text

            await until(is_offered, "a further switch")
            assert f"restore and switch to {HOME}" in (await running.get("/sites")).text
            assert "job" in (await running.get("/actions/recover-application")).hidden_fields
            await running.ended(await running.start("failover"))
            await sites.writes(HOME)
            assert await sites.cluster(HOME).sql("SELECT count(*) FROM commits") == [(2,)]
            assert "superseded by switch 2" in (await running.ended(first, "failed")).text


async def test_the_application_is_not_recovered_during_a_switch() -> None:
    async with two_sites() as sites, console(sites.here) as running:
        sites.here.primary.server.kill()
        await _interrupted_switch(sites, "after:ordered")
        into = sites.places / "recovered"
        error = await sites.here.refused("recover", "--into", into, "--production", "--only-if-lost")
        assert error["error"] == f"a switch to {AWAY} is under way"
        assert not into.exists()

        async def is_refused() -> bool:
            return f"A switch to {AWAY} is under way" in (await running.get("/actions/recover-application")).text

        await until(is_refused, "the preview's refusal")


async def test_a_switch_without_an_agent_outlives_the_console() -> None:
    async with two_sites() as sites:
        sites.here.primary.server.kill()
        async with console(sites.here) as running:

            async def unplanned() -> bool:
                return "unplanned: " in (await running.get("/actions/failover")).text

            await until(unplanned, "the loss of the primary")
            assert "the database will run on this machine" in (await running.get("/actions/failover")).text
            job = await running.start("failover")
            running.process.kill()
        await sites.step("protected")
        await sites.writes(AWAY)
        async with console(sites.here) as running:
            assert "--here" in (await running.ended(job)).text
            assert "No agent maintains a standby at karachi" in (await running.get("/actions/failover")).text


async def test_a_failed_drill_has_a_report_and_a_killed_one_leaves_no_copy(browser: Browser) -> None:
    async with site() as here:
        waiting = drill_site.command("touch waiting; sleep 600")
        drill_site.configure(here, f'{drill_site.command("false")}[[drill.plan]]\nname = "slow"\n{waiting}')
        await here.protect()
        await here.done("snapshot")
        async with console(here) as running, browser_user(browser, running.link) as person:
            assert "No second site" in (await running.get("/sites")).text
            assert "No drill has run yet" in (await running.get("/drills/list")).text
            await running.ended(await running.start("drill"), "failed")
            await person.page.goto(running.url("/drills"))
            await _sees(person, "Drill 1 failed at application")
            await _check(person, "drills")
            await _follow(person, "Drill 1")
            await _sees(person, "Signature verified")
            await _check(person, "drill-failed")

            await person.page.goto(running.url("/drills/verify"))
            await _sees(person, "Verified: 1 report")
            (report,) = (here.home / "drills/crm").glob("*/report.pdf")
            intact = report.read_bytes()
            report.write_bytes(b"changed")
            await person.page.reload()
            await _sees(person, "report.pdf was changed")
            await _check(person, "drills-verify")
            assert (await running.get(f"/drills/{report.parent.name}/report.pdf", viewer=True)).body == intact

            job = await running.start("drill", plan="slow")
            await until(lambda: _has_begun(here.home), "the application's check")
            (command,) = (each for each in psutil.Process(running.process.pid).children(True) if _is_drill(each))
            command.kill()
            assert "No copy is left" in (await running.ended(job, "interrupted")).text
            assert not drill_site.processes(here)
            assert [each.name for each in (here.home / "work").glob("*/*")] == ["drill.json"]


async def _has_begun(home: Path) -> bool:
    return (home / "waiting").exists()


def _is_drill(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.cmdline()[1:4] == ["-m", "threefold", "drill"]
    return False

"""The console's page of the stores, a scrub of a damaged object, and a repair."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import NamedTuple

import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import Person, browser_user
from tests.support.console import RunningConsole, console
from tests.support.sites.protect_process import HANG_S, Process, Site, site
from tests.support.storage.stored_data import flip_bit

pytestmark = pytest.mark.asyncio(loop_scope="module")


class World(NamedTuple):
    here: Site
    leader: Process
    running: RunningConsole
    person: Person


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def world(browser: Browser) -> AsyncIterator[World]:
    """S2 has no locks, because a locked copy cannot be replaced."""
    async with site() as here:
        unlocked = f'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{here.ports["S2"]}"\nlock = false'
        here.configure(stores={"S2": unlocked}, more='[locks]\nperiod = "2d"\n')
        leader = await here.protect()
        await here.done("snapshot")
        await here.whole()
        async with console(here) as running, browser_user(browser, running.link) as person:
            yield World(here, leader, running, person)


async def _check(person: Person, name: str) -> None:
    await expect(person.page.locator("main .spinner")).to_have_count(0, timeout=HANG_S * 1000)
    await person.check_layout(f"console-{name}")
    await person.check_accessibility()
    assert person.console_errors() == []


async def _packs(here: Site, store: str) -> dict[str, object]:
    keys = [key for key in await here.objects("S1") if key.startswith("packs/")]
    async with here.parts() as parts:
        return {key: await parts.stores[store].read(key) for key in keys}


async def test_a_scrub_repairs_a_damaged_object(world: World) -> None:
    here, page = world.here, world.person.page
    whole = await _packs(here, "S1")
    for path in (here.stores["S2"].data / "objects").glob("??/*"):
        with suppress(FileNotFoundError):  # a trimmed entry
            if (body := path.read_bytes()) == whole[min(whole)]:
                path.write_bytes(flip_bit(body, 1000))
    assert await _packs(here, "S2") != whole
    await page.goto(world.running.url("/stores"))
    await expect(page.locator("[data-store=S2]")).to_contain_text("Takes writes")
    await expect(page.locator("main")).to_contain_text("No scrub yet")
    locks = page.get_by_role("table", name="Locks by store").locator("tbody tr")
    await expect(locks).to_contain_text(["Locked until", "Off", "Locked until"])

    await page.get_by_role("link", name="Scrub the stores").click()
    await page.get_by_role("link", name="No limit").click()
    await expect(page.locator("main")).to_contain_text("without a rate limit")
    await expect(page.locator("main")).to_contain_text("What it costs")
    await _check(world.person, "scrub-preview")
    await page.get_by_role("button", name="Start the scrub").click()
    await expect(page.locator("main")).to_contain_text("All objects are intact", timeout=HANG_S * 1000)
    await expect(page.get_by_role("list", name="Findings")).to_contain_text("was damaged on S2")
    await _check(world.person, "scrub-result")
    assert await _packs(here, "S2") == whole

    await page.get_by_role("link", name="Back").click()
    await expect(page.locator("tr", has_text="S2").locator("[data-label=Damaged]")).to_have_text("1")
    await _check(world.person, "stores")


async def test_a_silent_store_is_unknown_and_cannot_be_repaired(world: World) -> None:
    running, page = world.running, world.person.page
    world.here.stores["S3"].stop()
    try:
        await page.goto(running.url("/stores", viewer=True))
        await expect(page.locator("[data-store=S3]")).to_contain_text("No answer")
        space = page.get_by_role("table", name="Space by store").locator("tbody tr")
        await expect(space).to_contain_text(["MB", "MB", "Unknown"])
        await expect(page.get_by_role("table", name="Locks by store").locator("tr").last).to_contain_text("Unknown")
        await expect(page.locator("main a.button")).to_have_text(["Download the recovery sheet"])
        await _check(world.person, "stores-silent")
        assert "S3 does not answer, so the scrub will be incomplete" in (await running.get("/actions/scrub")).text
        refused = await running.get("/actions/repair?store=S3")
        assert "Cannot read S3" in refused.text
        assert not refused.hidden_fields
    finally:
        world.here.stores["S3"].resume()


async def test_a_repair_copies_a_missing_object(world: World) -> None:
    here, running = world.here, world.running
    world.leader.kill()  # it would copy the object too
    whole = await _packs(here, "S1")
    async with here.parts() as parts:
        assert await parts.stores["S2"].delete([min(whole)]) is None
    result = await running.ended(await running.start("repair", store="S2"))
    assert "S2 has everything that the other stores have" in result.text
    assert f"Repaired {min(whole)} was missing on S2" in result.text
    assert await _packs(here, "S2") == whole
    assert (await running.get("/actions/repair?store=--help")).status == 404
    assert "Invalid rate" in (await running.get("/actions/scrub?rate=1")).text

"""The console's page of the recovery points in a browser, and the life of a copy."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import psutil
import psycopg
import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import Person, browser_user
from tests.support.console import console, request
from tests.support.postgres.cluster import PASSWORD, SUPERUSER
from tests.support.sites import attachments
from tests.support.sites.protect_process import HANG_S, Site, site
from tests.support.waiting import until
from threefold.features.console.recovered_copies import RecoveredCopy
from threefold.features.undo.watcher_beacon import Alert, WatchState, write_state
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.stores.store import list_keys

pytestmark = pytest.mark.asyncio(loop_scope="module")
ZONE = "Asia/Kolkata"
MARKUP = "<img src=x>"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here() -> AsyncIterator[Site]:
    async with site(settings=attachments.WAITS) as running:
        running.configure(more=attachments.SETTINGS)
        await running.protect()
        await attachments.protect_files(running)
        await running.done("snapshot")
        try:
            yield running
        finally:
            for copy in _copies(running):
                copy.remove()


def _copies(here: Site) -> list[RecoveredCopy]:
    return [RecoveredCopy(each) for each in here.home.glob("console/copies/crm/*")]


def _paths_in(copy: RecoveredCopy) -> list[str]:
    with psycopg.connect(host="127.0.0.1", port=copy.port, user=SUPERUSER, password=PASSWORD, dbname="postgres") as db:
        assert db.execute("SHOW listen_addresses").fetchone() == ("127.0.0.1",)
        return [path for (path,) in db.execute("SELECT path FROM shop.attachments")]


async def _sees(person: Person, text: str) -> None:
    await expect(person.page.locator("main")).to_contain_text(text, timeout=HANG_S * 1000)


async def _check(person: Person, name: str) -> None:
    await person.check_layout(f"console-{name}")
    await person.check_accessibility()


async def _next_second() -> datetime:
    at = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
    await until(lambda: datetime.now(UTC) > at, "the next second")
    return at


async def test_a_copy_of_a_typed_moment_takes_four_clicks_and_outlives_the_console(
    browser: Browser, here: Site
) -> None:
    await attachments.attach(here, 1, "offer.pdf", b"before")
    wanted = (await _next_second()).astimezone(ZoneInfo(ZONE))
    await attachments.attach(here, 1, "later.pdf", b"after")
    async with console(here) as running, browser_user(browser, running.link, timezone_id=ZONE) as person:
        page = person.page
        await page.goto(running.url())
        await page.get_by_role("link", name="Recover a copy").click()
        await page.get_by_label("Moment", exact=True).click()
        day = "today" if wanted.date() == datetime.now(wanted.tzinfo).date() else "yesterday"
        await page.keyboard.type(f"{day} at {wanted:%H:%M:%S}")
        await person.press("Preview the copy")
        await _sees(person, "are free")
        await _check(person, "recover-preview")
        await person.press("Recover the copy")
        await _sees(person, "psql --host=127.0.0.1")
        assert person.clicks == 4
        await _check(person, "recover-result")
        assert person.console_errors() == []
        await page.goto(running.url("/points"))
        await page.get_by_label("Moment", exact=True).fill("10/01/2026 00:29")
        await person.press("Preview the copy")
        await _sees(person, "2026-01-10T00:29:00")  # the hint repeats the time, although the zone is not UTC
        await _check(person, "ambiguous-moment")
    (copy,) = _copies(here)
    assert _paths_in(copy) == ["offer.pdf"]
    assert (copy.files / "attachments/offer.pdf").read_bytes() == b"before"

    async with console(here) as running, browser_user(browser, running.link) as person:
        assert (await request(running.url(f"/points/copies/{copy.id}/remove", viewer=True), {})).status == 403
        assert "the recovery of" in (await running.get("/actions/recover")).text  # the basis of the estimate
        await person.page.goto(running.url("/points"))
        await person.page.get_by_role("link", name="Copy of").click()
        await person.press("Stop the copy")
        await _sees(person, "Stopped")
        assert not copy.runs
        await person.press("Start the copy")
        await _sees(person, "Running")
        assert _paths_in(copy) == ["offer.pdf"]
        await _check(person, "copy")
        port = copy.port
        await person.press("Remove the copy")
        await _sees(person, "There are no copies")
        assert f"Remove the copy {copy.id}" in (await running.get("/jobs")).text
    assert _copies(here) == []
    with pytest.raises(psycopg.OperationalError, match="refused"):
        psycopg.connect(host="127.0.0.1", port=port)


async def test_the_axis_shows_the_events_and_chooses_a_moment(browser: Browser, here: Site) -> None:
    await here.primary.sql("SELECT pg_create_restore_point(%s)", (MARKUP,))
    await here.primary.sql("INSERT INTO customers SELECT generate_series(100, 20000)")
    async with here.parts() as parts:
        now = datetime.now(UTC).isoformat()
        alert = Alert("1", 7, now, "postgres", 900, [], "", f"900 rows of {MARKUP} deleted", "")
        assert await write_state(parts.stores, WatchState(now, alerts=[alert]), parts.keyring, parts.clock)
    async with console(here) as running, browser_user(browser, running.link, timezone_id=ZONE) as person:
        page = person.page
        assert "Sent" in (await running.ended(await running.start("snapshot"))).text
        await page.goto(running.url("/points"))
        await _sees(person, "Rate of change: up to")
        await _sees(person, f"Restore point {MARKUP}")
        assert await page.locator("main img").count() == 0
        undo = page.get_by_role("link", name=f"Mass change: 900 rows of {MARKUP} deleted: Undo")
        assert "/records?since=" in await undo.get_attribute("href")
        await _check(person, "points")

        slider, field = page.get_by_role("slider"), page.get_by_label("Moment", exact=True)
        box = await page.locator(".period-recoverable").first.bounding_box()
        await page.mouse.click(box["x"] + box["width"] / 2, box["y"] + 5)
        assert (await field.input_value()).endswith("+05:30")
        assert (await slider.get_attribute("aria-valuetext")).endswith("Recoverable.")
        await page.keyboard.press("Home")
        assert "Not recoverable: it is before the oldest snapshot" in await slider.get_attribute("aria-valuetext")
        await page.keyboard.press("Enter")
        await _sees(person, "cannot be recovered: it is before the oldest snapshot")
        await _check(person, "recover-refused")
        await page.get_by_role("link", name="Use the nearest moment").click()
        await expect(page.get_by_role("button", name="Recover the copy")).to_be_visible()
        assert person.console_errors() == []


@pytest.mark.parametrize("state", ["cancelled", "interrupted"])
async def test_a_stopped_recovery_leaves_no_server_and_no_folder(here: Site, state: str) -> None:
    """The command is held when its server runs."""
    async with console(here) as running:
        job = await running.start("recover")
        copy = RecoveredCopy(here.home / "console/copies/crm" / Path(job).name)
        await until(lambda: copy.runs, "the copy's server", every=0.005)  # the command ends soon afterwards
        command = psutil.Process(int((here.home / "console/jobs/crm" / copy.id / "pid").read_text()))
        command.send_signal(signal.SIGSTOP)
        if state == "cancelled":
            await request(running.url(f"{job}/cancel"), {})
            await running.ended(job, state)
        else:
            running.process.signal(signal.SIGKILL)
            command.kill()
    async with console(here) as running:
        assert "No server and no folder" in (await running.ended(job, state)).text
    assert _copies(here) == []
    assert not [each for each in psutil.process_iter(["cwd"]) if (each.info["cwd"] or "").startswith(str(copy.folder))]


async def test_a_lost_segment_is_not_shown_as_recoverable(here: Site) -> None:
    """It is the last test, because it damages the log."""
    before = await _next_second()
    await here.primary.sql("SELECT pg_switch_wal()")
    await here.primary.sql("INSERT INTO customers VALUES (-1)")
    start = Lsn.parse((await here.done("snapshot"))["start"])
    await here.primary.sql("INSERT INTO customers VALUES (-2)")
    await here.whole()
    lost, newest = (object_keys.segment_key(1, start // object_keys.SEGMENT_BYTES - back) for back in (1, 0))
    async with here.parts() as parts:

        async def is_everywhere() -> bool:
            return all([{lost, newest} <= await list_keys(store, object_keys.WAL) for store in parts.stores.values()])

        await until(is_everywhere, "the segments on all stores")
        here.processes[0].kill()
        leader = await here.protect("--take-over")  # the extent shows only a gap in the newest epoch
        await here.primary.sql("INSERT INTO customers VALUES (-3)")
        leader.kill()  # it would repair the gap
        for store in parts.stores.values():
            await store.delete([lost])
    async with console(here) as running:
        assert "which no answering store has" in (await running.get("/points/axis")).text
        preview = await running.get(f"/actions/recover?to={before:%Y-%m-%dT%H:%M:%SZ}")
        assert "cannot be recovered: the snapshot before it is not usable" in preview.text
        assert "job" not in preview.hidden_fields
    usable = [not each["unusable"] for each in (await here.done("list"))["snapshots"]]
    assert usable == [False] * (len(usable) - 1) + [True]

"""The console's pages Records and Files, for an application with attachments."""

from __future__ import annotations

import asyncio
import html
import os
import re
import shutil
import signal
from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from urllib.parse import parse_qsl, urlencode, urljoin

import psutil
import psycopg
import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from tests.support.browser.world import Person, browser_user
from tests.support.console import Answer, RunningConsole, console, request
from tests.support.ports import free_port
from tests.support.processes import has_ended
from tests.support.sites.attachments import SETTINGS, WAITS, protect_files
from tests.support.sites.protect_process import Site, site
from tests.support.undo.server import ADA, TOKEN, commit, finished, past_copies
from tests.support.waiting import until
from threefold.features.console.jobs.job_record import load_job
from threefold.features.console.restored_files import remove_expired
from threefold_crm.pages.admin.take_back import RecordsClient

pytestmark = pytest.mark.asyncio(loop_scope="module")
ODD_NAMES = [b"<b>x<b> & \"y\" 'z'.html", b"two\r\nlines", b"--into=x", b"...", b"\xff\xfe", "زبیدہ %41.pdf".encode()]
_ROWS = "CREATE TABLE people (id int PRIMARY KEY, city text); INSERT INTO people SELECT generate_series(1, 1200), 'Ulm'"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shop(browser: Browser) -> AsyncIterator[Site]:
    async with site(settings=WAITS) as here:
        here.secrets["RECORDS_TOKEN"] = TOKEN
        records = '[records]\ntoken = "env:RECORDS_TOKEN"\nwork_dir = "past"\nlock_timeout = "2m"\n'
        here.configure(more=records + SETTINGS)
        await here.protect()
        await protect_files(here)
        await here.primary.sql(_ROWS)
        await here.done("snapshot")
        yield here


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def api_port() -> int:
    return free_port()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def running(shop: Site, api_port: int) -> AsyncIterator[RunningConsole]:
    environment = {"THREEFOLD_RECORDS__LISTEN": f"127.0.0.1:{api_port}"}
    async with console(shop, "--with-records-api=postgres", env=environment) as started:
        yield started
    assert past_copies(shop) == []


@pytest_asyncio.fixture(loop_scope="module")
async def user(running: RunningConsole, browser: Browser) -> AsyncIterator[Person]:
    async with browser_user(browser, running.link) as person:
        yield person
        assert person.console_errors() == []


async def _check(user: Person, name: str) -> None:
    await expect(user.page.locator("main b")).to_have_count(0)
    await user.check_layout(f"console-{name}")
    await user.check_accessibility()


async def _save(shop: Site, files: dict[bytes, bytes]) -> None:
    """The commit waits until the stores have every change of the folder."""
    for path, content in files.items():
        file = shop.home / "uploads" / os.fsdecode(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    await shop.primary.sql("UPDATE customers SET id = id")


async def _followed(url: str, form: dict[str, str] | None = None) -> tuple[str, Answer]:
    """Follows redirects, and waits for the end of a search or a preview."""
    answer = await request(url, form)
    while answer.status == 303:
        answer = await request(url := urljoin(url, answer.headers["location"]))

    async def has_ended() -> bool:
        return "data-progress" not in (await request(url)).html

    await until(has_ended, "the end of the job")
    return url, await request(url)


async def _in_ulm(shop: Site) -> int:
    return (await shop.primary.sql("SELECT count(*) FROM people WHERE city = 'Ulm'"))[0][0]


async def test_a_mass_change_is_taken_back_from_the_overview(shop: Site, running: RunningConsole, user: Person) -> None:
    page, watcher = user.page, shop.run("records", "watch", log="watch", env={"THREEFOLD_ALERTS__INTERVAL": "500ms"})
    await watcher.wait_for_output("watching for mass changes")
    transaction = await commit(shop.primary.dsn(), "UPDATE people SET city = '<b>Bonn</b>'")
    await watcher.wait_for_output(f"undo {transaction}")
    watcher.signal(signal.SIGTERM)
    await watcher.ended()
    await page.goto(running.url())
    await user.press("Preview the undo")
    await user.sees_heading("1,200 rows will change")
    await expect(page.get_by_label("Summary")).to_contain_text(
        re.compile(rf"records undo {transaction} --at \S+ --database=postgres --apply")
    )
    await expect(page.get_by_label("Summary")).to_contain_text("About as long as the preview")
    await _check(user, "records-preview")
    await page.get_by_label("type the system").fill("other")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("alert")).to_contain_text("the name does not match")
    assert await _in_ulm(shop) == 0
    await page.get_by_label("type the system").click()
    await page.keyboard.type("crm")
    await user.press("Apply to 1,200 rows")
    await user.sees_heading("1,200 rows changed")
    assert (await _in_ulm(shop), user.clicks) == (1200, 3)

    await page.get_by_role("link", name="Jobs").click()
    await page.get_by_role("link", name=f"Undo of transaction {transaction}").click()
    await expect(page.locator("main")).to_contain_text("1,200 rows changed")
    await page.get_by_role("link", name="Records").click()
    await user.sees_heading("the newest first")
    await _check(user, "records-changes")


async def test_the_crm_shares_the_past_copy_and_a_viewer_gets_only_the_changes(
    shop: Site, running: RunningConsole, api_port: int
) -> None:
    mistake = {"transaction": await commit(shop.primary.dsn(), "UPDATE people SET city = 'Kiel' WHERE id = 1")}
    api = RecordsClient(f"http://127.0.0.1:{api_port}", lambda: TOKEN)
    await finished(api, await api.start("undo", mistake, ADA))
    preview, page = await _followed(running.url("/records/undo"), mistake)
    assert "Kiel" in page.text
    assert len(past_copies(shop)) == 1
    assert (await request(running.url().replace(running.link.split("/")[2], f"127.0.0.1:{api_port}"))).status == 403

    _, changes = await _followed(running.url("/records", viewer=True))
    assert f"Transaction {mistake['transaction']}" in changes.text
    assert 'method="post"' not in changes.html
    for path in ("find?text=Kiel&at=now", "history?table=people&key=1", "applied"):
        assert (await running.get(f"/records/{path}", viewer=True)).status == 403
    as_viewer = preview.replace(running.link, running.viewer_link)
    assert (await request(as_viewer)).status == 404
    assert (await request(f"{as_viewer}/apply", {"name": "crm"})).status == 403
    await request(f"{preview}/apply", {})
    assert "Apply to 1 row" in (await request(preview)).text


async def test_a_killed_apply_is_interrupted_and_its_past_copy_is_removed(shop: Site) -> None:
    mistake = {"transaction": await commit(shop.primary.dsn(), "UPDATE people SET city = 'Hof' WHERE id = 2")}
    own = {"THREEFOLD_CONSOLE__FOLDER": "second", "THREEFOLD_RECORDS__WORK_DIR": "past2"}
    async with console(shop, env=own) as first, await psycopg.AsyncConnection.connect(shop.primary.dsn()) as blocker:
        preview, _ = await _followed(first.url("/records/undo"), mistake)
        await blocker.execute("SELECT FROM people FOR UPDATE")
        await request(f"{preview}/apply", {"name": "crm"})
        (pid_file,) = (shop.home / "past2").rglob("postmaster.pid")
        server = psutil.Process(int(pid_file.read_text().split()[0]))
        first.process.signal(signal.SIGKILL)
        await first.process.ended()
    await shop.primary.sql("CREATE ROLE weak LOGIN REPLICATION PASSWORD 'weak'; GRANT USAGE ON SCHEMA shop TO weak")
    weak = {
        "THREEFOLD_RECORDS__DSN": re.sub(r"user=\S+", "user=weak", shop.login()),
        "THREEFOLD_RECORDS__PASSWORD": "env:WEAK",
        "WEAK": "weak",
    }
    async with console(shop, env=own | weak) as second:
        page = await second.ended(f"/jobs/{preview.rpartition('/')[2][:12]}", "interrupted")
        assert "The write may have committed" in page.text
        await until(lambda: not list((shop.home / "past2").iterdir()), "the removal of the past copy")
        assert has_ended(server)
        _, refused = await _followed(second.url("/records/undo"), mistake)
        assert "Role weak lacks privileges" in refused.text
        assert "GRANT" not in refused.text  # a replication role gets no more rights


async def test_a_deleted_file_is_downloaded_and_put_back(shop: Site, running: RunningConsole, user: Person) -> None:
    page, path = user.page, "2026/<b>offer.pdf"
    await _save(shop, {path.encode(): b"first", b"2026/other": b"o", b"logo.png": b"logo"})
    await asyncio.to_thread(shutil.rmtree, shop.home / "uploads/2026")
    await _save(shop, {})
    await page.goto(running.url("/files"))
    await expect(page.get_by_text("1 file, 4 B")).to_be_visible()
    await _check(user, "files-sets")
    await page.get_by_role("link", name="attachments").click()
    await expect(page.get_by_role("row", name="2026/")).to_contain_text("Deleted")
    await _check(user, "files-folder")
    await page.get_by_role("link", name="Deleted, at any depth").click()
    await page.get_by_role("link", name=path).click()
    await user.sees_heading("Versions")
    await _check(user, "files-versions")
    versions = page.url
    await page.get_by_role("link", name="Restore for a download").first.click()
    await user.press("Restore")
    async with page.expect_download(timeout=60_000) as download:
        await page.get_by_role("link", name="Download").click(timeout=60_000)
    assert (await (await download.value).path()).read_bytes() == b"first"
    await _check(user, "files-download")
    await user.press("Remove now")
    await user.sees_heading("Files")
    assert not list((shop.home / "console").rglob("*offer.pdf"))

    await page.goto(versions)
    await page.get_by_role("link", name="Restore to its place").first.click()
    preview = page.url
    await page.get_by_label("type the system").fill("crm")
    await _check(user, "files-in-place")
    await user.press("Restore")
    await expect(page.get_by_text("1 file is back")).to_be_visible(timeout=60_000)
    assert [each.read_bytes() for each in (shop.home / "uploads/2026").iterdir()] == [b"first"]
    await page.goto(preview)
    await expect(page.get_by_role("alert")).to_contain_text("The original place is not empty")


async def _listed(running: RunningConsole, query: str) -> Answer:
    return await request(running.url(f"/files?{query}", viewer=True), **{"X-Part": "1"})


async def test_odd_names_stay_text_and_only_stored_entries_are_restored(shop: Site, running: RunningConsole) -> None:
    await _save(shop, {b"odd/" + name: name for name in ODD_NAMES} | {b"many/%03d" % n: b"" for n in range(150)})
    listing = await _listed(running, f"set=attachments&path={b'odd'.hex()}")
    assert "<b>" not in listing.html
    assert all(name in listing.text for name in ("<b>x<b> & \"y\" 'z'.html", r"two\r\nlines", r"\xff\xfe"))
    first = await _listed(running, f"set=attachments&path={b'many'.hex()}")
    second = await _listed(running, html.unescape(re.findall(r'\?([^"]*)">Next page', first.html)[0]))
    typed = await _listed(running, f"set=attachments&path={b'many'.hex()}&from=14")
    assert [each.html.count("main-cell") for each in (first, second, typed)] == [100, 50, 10]

    joined = b"odd/" + b" ".join(ODD_NAMES)
    for content in (b"old", b"new"):
        await _save(shop, {joined: content})
    versions = await request(running.url(f"/files?set=attachments&path={joined.hex()}"), **{"X-Part": "1"})
    oldest = re.findall(r'restore-file\?([^"]*)"', versions.html)[-1]
    job = await running.start("restore-file", **dict(parse_qsl(html.unescape(oldest))))
    await running.ended(job)
    download = job.replace("/jobs/", "/files/restored/")
    file = await running.get(download)
    assert (file.body, file.headers["content-type"]) == (b"old", "application/octet-stream")
    assert re.fullmatch(r"attachment; filename\*=utf-8''[\w%.~-]+", file.headers["content-disposition"])
    assert (await running.get(download, viewer=True)).status == 409
    for name, path in (("attachments", b"../master.key"), ("attachments", b"/etc"), ("attachments", b"x"), ("..", b"")):
        for action in ("restore-file", "restore-in-place"):
            assert (
                await running.get(f"/actions/{action}?{urlencode({'set': name, 'path': path.hex()})}")
            ).status == 404

    kept = load_job(shop.home / "console/jobs/crm" / job.rpartition("/")[2])
    for minutes, status in ((59, 200), (60, 404)):
        remove_expired(shop.home / "console", datetime.fromisoformat(kept.end().at) + timedelta(minutes=minutes))
        assert (await running.get(download)).status == status

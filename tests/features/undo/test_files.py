"""An undo or a restore says which files of the returning rows are gone, and restores them on request."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import asynccontextmanager
from dataclasses import replace
from urllib.request import urlopen

import pytest
import pytest_asyncio

from tests.support.sites.attachments import SETTINGS, WAITS, attach, protect_files
from tests.support.undo.server import ADA, TOKEN, finished, records_server
from tests.support.undo.site import AUTHOR, SILENT, RecordsSite, records_site
from threefold.features.undo.records_results import RestoreRequest
from threefold.features.undo.undo_wiring import open_records
from threefold.features.undo.write import gone_files
from threefold.kernel.errors import ThreefoldError

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shop():
    async with records_site(more=SETTINGS, prepare=protect_files, settings=WAITS) as running:
        yield running


def states(report) -> dict[str, str]:
    return {row.path: row.state for files in report.files for row in files.examples}


async def deleted(shop, customer: int) -> int:
    """Deletes a customer with its attachments, and then their folder."""
    transaction = await shop.commit(f"DELETE FROM customers WHERE id = {customer}")
    shutil.rmtree(shop.site.home / f"uploads/{customer}")
    return transaction


@asynccontextmanager
async def with_set(shop, standby_dir=None, **changes):
    async with shop.site.parts() as parts:
        files = (parts.settings.files[0].model_copy(update=changes),)
        recovery = parts.settings.recovery.model_copy(update={"data_dir": standby_dir})
        settings = parts.settings.model_copy(update={"files": files, "recovery": recovery})
        async with open_records(replace(parts, settings=settings)) as records:
            yield RecordsSite(shop.site, records)


async def test_gone_files_are_named_and_return_before_their_rows_without_overwriting(shop, monkeypatch):
    folder = shop.site.home / "uploads/1"
    for name in ("gone/offer", "taken", "present"):
        await attach(shop.site, 1, f"1/{name}", name.encode())
    (folder / "gone").chmod(0o710)
    await shop.sql("INSERT INTO attachments VALUES ('1/never stored', 1), ('../outside', 1), ('of another', 0)")
    transaction = await deleted(shop, 1)
    folder.mkdir()
    (folder / "taken").write_bytes(b"newer")
    (folder / "present").write_bytes(b"present")
    others = {"1/taken": "different", "1/never stored": "lost", "../outside": "unknown"}

    preview = await shop.undo(transaction, apply=False, restore_files=True)
    assert states(preview) == {"1/gone/offer": "restorable", **others}
    assert not (folder / "gone").exists()

    async def restore_files(*arguments, **options):
        assert not await shop.sql("SELECT FROM attachments WHERE customer = 1")
        return await original(*arguments, **options)

    original = gone_files.restore_files
    monkeypatch.setattr(gone_files, "restore_files", restore_files)
    assert states(await shop.undo(transaction, restore_files=True)) == {"1/gone/offer": "restored", **others}
    assert [(folder / name).read_bytes() for name in ("gone/offer", "taken")] == [b"gone/offer", b"newer"]
    assert (folder / "gone").stat().st_mode & 0o777 == 0o710
    assert len(await shop.sql("SELECT FROM attachments WHERE customer = 1")) == 5


async def test_a_restore_gets_the_content_that_its_row_describes(shop):
    folder = shop.site.home / "uploads/2"
    await attach(shop.site, 2, "2/by checksum", b"first")
    await attach(shop.site, 2, "2/by size", b"first", checksum=False)
    (folder / "by checksum").write_bytes(b"later")
    (folder / "by size").write_bytes(b"a later one")
    await shop.sql("INSERT INTO customers VALUES (20)")
    moment = await shop.now()
    await deleted(shop, 2)
    request = RestoreRequest("customers", ("2",), moment, apply=True, restore_files=True)
    assert set(states(await shop.records.restore(SILENT, request, AUTHOR)).values()) == {"restored"}
    assert [path.read_bytes() for path in folder.iterdir()] == [b"first"] * 2


async def test_a_gone_link_returns_with_its_gone_target(shop):
    folder = shop.site.home / "uploads/6"
    folder.mkdir()
    (folder / "target").write_bytes(b"offer")
    (folder / "link").symlink_to("target")
    (folder / "dangling").symlink_to("never stored")
    await attach(shop.site, 6, "6/other", b"other")
    await shop.sql("INSERT INTO attachments VALUES ('6/link', 6), ('6/dangling', 6)")
    done = await shop.undo(await deleted(shop, 6), restore_files=True)
    assert states(done) == {"6/other": "restored", "6/link": "restored", "6/dangling": "lost"}
    assert (folder / "link").read_bytes() == b"offer"


async def test_what_cannot_be_checked_is_reported_and_stops_a_requested_restore(shop):
    await attach(shop.site, 3, "3/offer", b"offer")
    transaction = await deleted(shop, 3)
    for changes, problem in (({"path": "elsewhere"}, "no folder"), ({"references": "SELECT 1"}, "no column `path`")):
        async with with_set(shop, **changes) as other:
            assert problem in (await other.undo(transaction, apply=False)).files[0].problem
            with pytest.raises(ThreefoldError, match=f"cannot restore the files of attachments: .*{problem}"):
                await other.undo(transaction, restore_files=True)
    assert not await shop.sql("SELECT FROM customers WHERE id = 3")
    async with with_set(shop, name="never-stored") as other:
        assert states(await other.undo(transaction, apply=False)) == {"3/offer": "lost"}

    assert states(await shop.undo(transaction)) == {"3/offer": "restorable"}
    assert not (shop.site.home / "uploads/3").exists()


async def test_a_standbys_copy_at_the_same_path_is_not_taken_for_the_applications_folder(shop, tmp_path):
    await attach(shop.site, 5, "5/offer", b"offer")
    transaction = await deleted(shop, 5)
    (tmp_path / "standby.files").mkdir()
    (tmp_path / "standby.files/attachments.copy").touch()
    async with with_set(shop, tmp_path / "standby", recovery_path=shop.site.home / "uploads") as other:
        with pytest.raises(ThreefoldError, match="is the standby's copy"):
            await other.undo(transaction, restore_files=True)
    async with with_set(shop, tmp_path / "standby") as other:  # its copy has another path
        assert states(await other.undo(transaction, restore_files=True)) == {"5/offer": "restored"}


async def test_the_command_line_and_the_pages_offer_the_restore(shop):
    await attach(shop.site, 4, "4/[b]<i>\x1b", b"offer")
    transaction = await deleted(shop, 4)
    preview = shop.start("undo", transaction)
    assert await preview.ended() == 0, preview.output
    assert "1 file gone, but in the stores:\n    4/[b]<i>\\x1b\n" in preview.output
    assert f"undo {transaction} --restore-files --apply" in preview.output

    shop.site.secrets |= {"RECORDS_TOKEN": TOKEN, "THREEFOLD_RECORDS__TOKEN": "env:RECORDS_TOKEN"}
    async with records_server(shop.site, "--database", "postgres", "--listen", "127.0.0.1:0") as server:
        client, fields = server.client(), {"transaction": str(transaction), "restore_files": "true"}
        job = await finished(client, await client.start("undo", fields, ADA))
        page = await asyncio.to_thread(lambda: urlopen(f"{server.link.rstrip('/')}/jobs/{job['id']}").read().decode())
        assert "1 file will be restored before the rows" in page
        assert "4/[b]&lt;i&gt;" in page
        applied = await finished(client, await client.apply(job["id"], ADA))
    assert applied["result"]["files"][0]["restored"] == 1
    assert (shop.site.home / "uploads/4/[b]<i>\x1b").read_bytes() == b"offer"

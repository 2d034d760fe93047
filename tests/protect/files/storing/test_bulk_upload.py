"""Time limits the wait for files, and not their size or number. An open file counts with what it has."""

import asyncio
import os
from dataclasses import replace

import pytest

from tests.protect.files.storing.test_keeper import GatedStore, hold, release, stored_bytes
from tests.support.storage.files import (
    Keeping,
    contents,
    keeping,
    memory_set,
    store_folder,
    stored_contents,
    write_files,
)
from tests.support.storage.narrow_line import NarrowLine
from tests.support.waiting import delay
from threefold.protect.files.reporting import set_observations
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing import bulk_upload, change_intake, keeper
from threefold.protect.files.watching import observer
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.storage.files import set_keys
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.file_version import decode, encode
from threefold.storage.files.set_objects import JournalEntry

VIDEO = os.urandom(5_000_000)


@pytest.fixture
def stores():
    return memory_set(store=GatedStore)


@pytest.fixture
def root(tmp_path):
    write_files(tmp_path, {"first": b"1"})
    return tmp_path


@pytest.fixture
def small_entries(monkeypatch):
    monkeypatch.setattr(change_intake, "ENTRY_FILES", 5)
    monkeypatch.setattr(bulk_upload, "ENTRY_FILES", 5)
    monkeypatch.setattr(change_intake, "_NEWEST", (2, 1000))


class WithoutBacklog(keeper.Keeper):
    async def _work_off_backlog(self, *_):
        """Stores nothing, like a slow line."""


def without_backlog(stores, root, position=1000, **options):
    protected = ProtectedSet(stores.another(), FolderSource(root), str(root), **options)
    return Keeping(protected, ObservedPrimary(stores.clock, 0, 1, (), position), WithoutBacklog)


async def unstored(stores):
    async with open_catalogue(stores.another()) as catalogue:
        return {each.path: each.pending for each in catalogue.unstored(catalogue.moment_at(None))}


@pytest.mark.parametrize("how", ["written", "moved in", "while the agent was down"])
async def test_a_commit_waits_for_large_and_many_files(stores, root, tmp_path_factory, small_entries, how):
    files = {f"new/{n}": b"%d" % n for n in range(23)} | {"new/video": VIDEO}
    await store_folder(stores, root)
    if how == "while the agent was down":
        write_files(root, files)
    running = without_backlog(stores, root, 2000)
    await running.commit()
    if how == "written":
        write_files(root, files)
    elif how == "moved in":
        write_files(outside := tmp_path_factory.mktemp("outside"), files)
        (outside / "new").rename(root / "new")
    moment = await running.commit()
    assert not running.keeper.status().pending_files
    await running.stop()
    assert await stored_contents(stores, moment) == {"first": b"1", **files}


async def test_the_first_copy_is_exempt_also_after_a_restart_but_no_new_file(stores, root, small_entries):
    write_files(root, {f"old/{n}": os.urandom(600) for n in range(20)} | {"old/video": VIDEO})
    for start in (1000, 2000):
        running = without_backlog(stores, root, start)
        await running.commit()
        write_files(root, {f"new-{start}": VIDEO[start:]})
        found = await stored_contents(stores, await running.commit())
        assert running.keeper.status().pending_bytes > len(VIDEO)
        await running.stop()
        assert found[f"new-{start}"] == VIDEO[start:]


async def test_commits_do_not_wait_until_many_files_with_a_new_mode_are_read_again(stores, root, small_entries):
    write_files(root, {f"{n}": os.urandom(600) for n in range(20)})
    await store_folder(stores, root)
    running = without_backlog(stores, root, 2000)
    await running.commit()
    for path in root.iterdir():
        path.chmod(0o600)
    await running.commit()
    assert running.keeper.status().pending_files > 10
    await running.stop()


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("max_wait_s", "waited_s"), [(float("inf"), 40), (60, 40), (30, 3), (5, 3)])
async def test_with_max_wait_a_commit_waits_if_the_line_can_carry_the_file(tmp_path, max_wait_s, waited_s):
    stores = memory_set(store=NarrowLine(250e3).store)
    files = {"video": VIDEO, "small": b"s"}
    async with keeping(stores, tmp_path, max_wait_s=max_wait_s) as running:
        write_files(tmp_path, files)
        position = running.send_wal()
        await delay(waited_s - 1)
        assert running.keeper.confirmed < position
        await delay(3)
        assert running.keeper.confirmed == position
        is_late = waited_s < 40
        assert running.keeper.status().pending_bytes == (len(VIDEO) if is_late else 0)
        assert await stored_contents(stores) == ({"small": b"s"} if is_late else files)
        await delay(200)
        assert not running.keeper.status().pending_files
    assert await stored_contents(stores) == files


@pytest.mark.parametrize("is_closed", [True, False])
async def test_a_file_that_comes_too_late_is_named_and_its_part_is_withheld(stores, root, is_closed):
    async with keeping(stores, root, max_wait_s=0.5) as running:
        hold(stores, "packs")
        with (root / "video").open("wb", buffering=0) as file:
            file.write(VIDEO[:100])
            assert (await stored_contents(stores, await running.commit()))["video"] == VIDEO[:100]
            file.write(VIDEO[100:])
            if is_closed:
                file.close()
            moment = replace(await running.commit(), at=None)
            assert await stored_contents(stores, moment) == {"first": b"1"}
            assert await unstored(stores) == {"video": True}
            release(stores)
            await running.idle()
            assert (await stored_contents(stores, moment))["video"] == VIDEO


async def test_a_commit_that_still_waits_gets_no_part_of_its_file(stores, root):
    async with keeping(stores, root) as running:
        hold(stores, "packs")
        with (root / "first").open("wb", buffering=0) as file:
            file.write(VIDEO[:100])
            other = await running.commit()
            file.write(VIDEO[100:])
        end = running.send_wal()
        await running.until(lambda: running.keeper._condition.partial and running.keeper._recorder.settled, "the mark")
        assert running.keeper.confirmed < end
    assert await stored_contents(stores, replace(other, end=end, committed=end, at=None)) == {"first": b"1"}
    assert await unstored(stores) == {"first": False}


async def test_an_open_file_counts_with_what_it_has(stores, root):
    async with keeping(stores, root) as running:
        with (root / "log").open("wb", buffering=0) as file:
            moments = []
            for part in (b"one", b"two"):
                file.write(part)
                moments.append(await running.commit())
            assert running.send_wal() == running.keeper.confirmed
            assert not running.problems
            assert [(await stored_contents(stores, each))["log"] for each in moments] == [b"one", b"onetwo"]


async def test_a_large_file_is_sent_while_it_is_written_but_no_recovery_gives_that_part(stores, root, monkeypatch):
    monkeypatch.setattr(observer, "OPEN_S", 3600)
    async with keeping(stores, root) as running:
        before = replace(await running.commit(), at=None)
        with (root / "video").open("wb", buffering=0) as file:
            file.write(VIDEO)
            await running.until(lambda: running.keeper.status().bytes > len(VIDEO), "the first part")
            await running.idle()
            assert await stored_contents(stores, before) == {"first": b"1"}
            file.write(b"end")
        assert (await stored_contents(stores, await running.commit()))["video"] == VIDEO + b"end"
    assert stored_bytes(stores) < len(VIDEO) + 2**20 + 50_000


async def test_a_commit_takes_over_the_part_that_is_on_its_way(stores, root):
    async with keeping(stores, root) as running:
        hold(stores, "packs")
        with (root / "video").open("wb", buffering=0) as file:
            file.write(VIDEO)
            await running.until(lambda: any("packs" in key for key in stores.stores["S3"].objects), "the first part")
            file.write(b"end")
        commit = asyncio.create_task(running.commit())
        await running.until(lambda: running.keeper._bulk.changes.files, "the round")
        release(stores)
        assert (await stored_contents(stores, await commit))["video"] == VIDEO + b"end"
    assert stored_bytes(stores) < len(VIDEO) + 2**20 + 50_000


async def test_slow_uploads_among_commits_are_neither_logs_nor_a_mass_change(stores, root, monkeypatch):
    monkeypatch.setattr(set_observations, "_DEFERRED_APPENDS", 2)
    monkeypatch.setattr(set_observations, "_DEFERRED_READ_BYTES", 0)
    async with keeping(stores, root) as running:
        for number in range(22):
            with (root / f"{number}").open("wb", buffering=0) as file:
                for part in (VIDEO[:300_000], b"a", b"b", b"c"):
                    file.write(part)
                    await running.commit()
                assert not running.problems
        assert (await stored_contents(stores, await running.commit()))["21"] == VIDEO[:300_000] + b"abc"


async def test_a_busy_open_file_that_comes_too_late_keeps_its_stored_state(stores, root, monkeypatch):
    monkeypatch.setattr(set_observations, "_NAMED_CHANGES", 2)
    async with keeping(stores, root, max_wait_s=0.5) as running:
        with (root / "first").open("r+b", buffering=0) as file:
            for state in (b"one", b"two", b"three"):
                os.pwrite(file.fileno(), state, 0)
                await running.commit()
            hold(stores, "packs")
            file.write(VIDEO)
            assert await stored_contents(stores, replace(await running.commit(), at=None)) == {"first": b"three"}
            assert await unstored(stores) == {"first": True}


async def test_after_the_hourly_scan_commits_still_wait_for_an_open_file(stores, root):
    running = without_backlog(stores, root, max_wait_s=600)
    await running.idle()
    with (root / "database").open("wb", buffering=0) as file:
        file.write(VIDEO)
        await running.commit()
        watching = running.keeper._observer
        scanned_to = watching._scanned_to
        watching.scan_soon()
        await running.until(lambda: watching._scanned_to != scanned_to, "the scan")
        file.write(b"more")
        found = await stored_contents(stores, await running.commit())
    await running.stop()
    assert found.get("database", b"")[len(VIDEO) :] == b"more"


async def test_a_lost_entry_is_healed_only_when_all_files_are_stored_again(stores, root, small_entries):
    async with keeping(stores, root) as running:
        for number in range(8):
            write_files(root, {f"{number}": b"%d" % number})
            await running.commit()
    lost = set_keys.slot_key(stores.name, 1, 2)
    for store in stores.stores.values():
        store.objects.pop(lost, None)
    running = without_backlog(stores, root, running.primary.position)
    await running.commit()
    await running.stop()
    async with open_catalogue(stores.another()) as catalogue:
        assert catalogue.lost == [lost]
    await store_folder(stores, root, running.primary)
    async with open_catalogue(stores.another()) as catalogue:
        assert not catalogue.lost


async def test_a_single_copy_of_a_later_state_counts_although_it_was_recorded_earlier(stores, root):
    await store_folder(stores, root)
    async with open_catalogue(stores.another()) as catalogue:
        stale = decode(catalogue.table.records(b"first")[-1])
        single = stale._replace(data=b"", size=0, ctime_ns=stale.ctime_ns + 1, before=stale.before - 1)
        catalogue.add_single(JournalEntry(encode(single)))
        assert await contents(catalogue) == {"first": b""}

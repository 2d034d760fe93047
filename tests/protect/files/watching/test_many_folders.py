"""Sets with more folders than the kernel has inotify watches."""

import errno
import os
import select
from contextlib import closing

import pytest
from inotify_simple import INotify

from tests.support.storage.files import doubts, keeping, memory_set, stored_contents, write_files
from tests.support.waiting import until
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.watching import event_watch, observer
from threefold.protect.files.watching import fanotify as marks
from threefold.protect.files.watching.watch_limit import WatchLimit
from threefold.storage.files.catalogue import open_catalogue

FILES = {f"{number}/a/b/file": b"1" for number in range(8)}


@pytest.fixture
def stores():
    return memory_set()


@pytest.fixture
def root(tmp_path):
    write_files(tmp_path / "root", FILES)
    return tmp_path / "root"


@pytest.fixture
def allowed(monkeypatch):
    """The limit on inotify watches, in a list. fanotify is refused."""
    limit, used, add, remove = [16], set(), INotify.add_watch, INotify.rm_watch

    def add_watch(self, path, mask):
        if (found := add(self, path, mask)) not in used and len(used) >= limit[0]:
            remove(self, found)
            raise OSError(errno.ENOSPC, "No space left on device")
        used.add(found)
        return found

    monkeypatch.setattr(INotify, "add_watch", add_watch)
    monkeypatch.setattr(INotify, "rm_watch", lambda self, found: (used.discard(found), remove(self, found)))
    monkeypatch.setattr(marks.FanotifyMarks, "add", lambda *_: False)
    monkeypatch.setattr(event_watch, "watch_limit", lambda: WatchLimit(limit[0]))
    return limit


async def test_a_deep_chain_of_folders_takes_few_calls_for_each(stores, root, monkeypatch):
    depth = 200
    calls = []
    lstat = os.lstat

    def counting(path, **options):
        calls.append(path)
        return lstat(path, **options)

    async with keeping(stores, root) as running:
        write_files(root, {"a/" * depth + "file": b"bottom"})
        monkeypatch.setattr(os, "lstat", counting)
        assert (await stored_contents(stores, await running.commit()))["a/" * depth + "file"] == b"bottom"
    assert len(calls) < 10 * depth


async def test_fanotify_sees_old_new_and_moved_folders(stores, root, tmp_path, fanotify):
    write_files(tmp_path, {"outside/inner/file": b"1"})
    async with keeping(stores, root) as running:
        assert (running.keeper.status().has_fanotify, running.keeper.status().watches) == (True, 1)
        write_files(tmp_path, {"outside/inner/file": b"2"})
        await running.commit()
        (tmp_path / "outside").rename(root / "in")
        (root / "1").rename(root / "moved")
        await running.commit()
        written = dict.fromkeys(("0/a/b/file", "in/inner/file", "moved/a/b/file", "2/a/new/file"), b"3")
        write_files(root, written)
        assert (await stored_contents(stores, await running.commit())).items() >= written.items()


async def test_fanotify_sees_a_disk_that_is_mounted_later(stores, root, mounts, fanotify):
    (root / "disk").mkdir()
    async with keeping(stores, root) as running:
        mounts.new_disk(root / "disk")
        for content in (b"1", b"2"):
            write_files(root, {"disk/a/file": content})
            assert (await stored_contents(stores, await running.commit()))["disk/a/file"] == content


async def test_commits_wait_for_a_short_scan(stores, root, allowed):
    async with keeping(stores, root) as running:
        write_files(root, written := dict.fromkeys(FILES, b"2"))
        assert await stored_contents(stores, await running.commit()) == written
        assert not running.problems
        assert "sysctl -w fs.inotify.max_user_watches=16384" in running.keeper.status().notes[0]


async def test_a_long_scan_is_a_gap_until_the_limit_is_raised(stores, root, allowed, monkeypatch):
    monkeypatch.setattr(event_watch, "_SHORT_SCAN", 2)
    monkeypatch.setattr(observer, "_BLIND_PAUSE", 0)
    async with keeping(stores, root, scan_s=3600) as running:
        assert "too-few-watches" in running.problems
        before = running.send_wal()
        write_files(root, {"7/a/b/file": b"deep", "7/new/folder/file": b"new"})
        found = await stored_contents(stores, moment := await running.commit())
        assert (found["7/a/b/file"], found["7/new/folder/file"]) == (b"1", b"new")
        assert "too few inotify watches" in (await doubts(stores, moment)).notes[0]
        async with open_catalogue(stores.another()) as catalogue:
            assert all(each.up_to < before for each in catalogue.summary.completeness.values())
        allowed[0] = 1000
        running.keeper._observer.scan_soon()
        await running.until(lambda: not running.problems, "the end of the gap")
        await running.idle()
        assert (await stored_contents(stores))["7/a/b/file"] == b"deep"
        write_files(root, written := dict.fromkeys(FILES, os.urandom(4)))
        assert (await stored_contents(stores, await running.commit())).items() >= written.items()


async def test_the_agent_says_that_the_limit_is_near(stores, root, allowed):
    allowed[0] = 30
    async with keeping(stores, root) as running:
        assert "most of the 30 inotify watches" in running.keeper.status().notes[0]


async def test_a_folder_without_a_watch_is_scanned_without_a_commit(stores, root, allowed, monkeypatch):
    monkeypatch.setattr(observer, "_BLIND_S", 0.1)
    async with keeping(stores, root) as running:
        write_files(root, written := dict.fromkeys(FILES, b"after the row"))

        async def is_stored():
            return await stored_contents(stores) == written

        await until(is_stored, "the files in the stores")
        monkeypatch.setattr(observer, "_BLIND_S", 3600)
        await running.commit()
        write_files(root, written := dict.fromkeys(FILES, b"before the stop"))
        await running.keeper.record_stop()
    assert await stored_contents(stores) == written


@pytest.mark.parametrize("name", ["0/linked", "7/linked"])
async def test_commits_wait_for_a_hard_link_without_a_watch(stores, root, tmp_path, allowed, name):
    write_files(root, {name: b"old"})
    os.link(root / name, tmp_path / "outside")
    async with keeping(stores, root) as running:
        (tmp_path / "outside").write_bytes(b"newer")
        assert (await stored_contents(stores, await running.commit()))[name] == b"newer"


async def test_changes_outside_the_set_wake_the_agent_once_between_two_ticks(root, tmp_path, fanotify):
    with closing(watching := event_watch.Watch(folder := FolderSource(root))):
        list(folder.walk(b""))
        write_files(tmp_path, {"outside": b"1"})
        assert not watching.read()
        write_files(root, {"7/a/b/file": b"2"})
        assert not select.select([watching], [], [], 0)[0]
        assert watching.read() == [(b"7/a/b/file", event_watch.Happened.CLOSED)]
        write_files(root, {"7/a/b/file": b"3"})
        assert select.select([watching], [], [], 0)[0]

"""Scans that compare neighbouring files in groups, in the agent and in child processes."""

import os
import sys
from contextlib import closing

import pytest

from tests.support.storage.files import keeping, memory_set, store_folder, stored_contents, write_files
from threefold.protect.files.sources import folder_source as folder_module
from threefold.protect.files.sources import plain_files
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.path_changes import PathChange, Stamp
from threefold.protect.files.sources.plain_files import PlainFiles
from threefold.protect.files.sources.workers import Worker
from threefold.protect.files.storing.change_intake import ChangeBacklog
from threefold.protect.files.storing.stored import StoredFiles
from threefold.storage.files.choice import NO_LIMIT
from threefold.storage.files.file_version import Version, encode, sort_key
from threefold.storage.files.version_table import BlockTable

FILES = {f"{folder}/{number}": b"old" for folder in "abcdefghi" for number in range(9)}


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(plain_files, "_BATCH", 10)
    write_files(tmp_path, FILES)
    return tmp_path


def _one_by_one(folder):
    """The entries of a folder, each read by the general code."""
    paths = [b"", *(bytes(each.relative_to(folder.root)) for each in folder.root.rglob("*"))]
    return [entry for path in sorted(paths, key=sort_key) for entry in folder.walk(path, deep=False)]


def _expanded(scan):
    return [entry for each in scan for entry in (each.entries() if isinstance(each, PlainFiles) else [each])]


@pytest.fixture
def stored(root):
    with closing(BlockTable()) as table:
        table.add(
            b"".join(encode(Version(path, b"", b"", b"", *found)) for path, found in _one_by_one(FolderSource(root)))
        )
        yield StoredFiles(table, None, 1)


@pytest.mark.parametrize("fault", ["none", "killed", "not started"])
def test_a_scan_in_processes_finds_what_the_general_code_finds(root, workers, monkeypatch, fault):
    write_files(root, {"b/4.tmp": b"", "b/4-/in": b"", "b/5\udcff": b""})
    (root / "c/4-link").symlink_to("4")
    (root / "d/hard").hardlink_to(root / "d/1")
    (root / "e/1").chmod(0o6751)
    os.utime(root / "f/1", ns=(0, 10**19))
    os.mkfifo(root / "g/4-pipe")
    if fault == "not started":
        monkeypatch.setattr(sys, "executable", "/bin/false")
    folder, found, watched = FolderSource(root, ["*.tmp"]), [], []
    folder.before_reading = lambda path, *_: watched.append(path)
    for each in folder.scan(b"", in_processes=True):
        found.append(each)
        if fault == "killed" and each[0] == b"c":
            workers[0].kill()
    assert (len(workers), watched, list(folder.left_out)) == (2, [b"d/1", b"d/hard"], [b"g/4-pipe"])
    assert _expanded(found) == _one_by_one(folder)
    assert found[-1].prefix == b"i/"


def test_a_file_that_becomes_a_folder_after_the_listing_is_scanned(root):
    folder = FolderSource(root)
    grouped = folder._grouped

    def replacing(prefix, *more):
        if prefix == b"a/":
            (root / "a/3").unlink()
            (root / "a/4").unlink()
            write_files(root, {"a/4/in": b""})
        return grouped(prefix, *more)

    folder._grouped = replacing
    assert [path for path, _ in folder.walk(b"")] == [path for path, _ in _one_by_one(folder)]


def test_only_the_changed_files_of_a_group_differ(root, stored):
    (root / "a/8").write_bytes(b"longer")
    (root / "b/0").unlink()
    (root / "c/8").unlink()
    (root / "d/5").chmod(0o600)
    write_files(root, {"e/45": b""})
    scan = FolderSource(root).scan(b"")
    found = {path: bool(stat) for path, stat in stored.differences(b"", scan, NO_LIMIT) if b"/" in path}
    assert found == {b"a/8": True, b"b/0": False, b"c/8": False, b"d/5": True, b"e/45": True}


def test_an_unchanged_folder_is_counted_and_compared_without_decoding_its_records(root, stored, monkeypatch):
    monkeypatch.delattr("threefold.storage.files.version_table.marshal")
    assert stored.totals()[:2] == (len(FILES), sum(map(len, FILES.values())))
    assert not list(stored.differences(b"", FolderSource(root).scan(b""), NO_LIMIT))


def test_a_group_with_the_same_status_under_other_paths_differs(root, stored):
    folder, group = FolderSource(root).scan(b"a")
    scan = [folder, group._replace(prefix=b"a/x")]
    assert len(list(stored.differences(b"a", scan, NO_LIMIT))) == 18


def test_a_file_in_doubt_differs_although_its_group_is_unchanged(root, stored):
    doubt_ns = (root / "i/8").stat().st_ctime_ns
    assert b"i/8" in dict(stored.differences(b"", FolderSource(root).scan(b""), doubt_ns))
    assert not dict(stored.differences(b"", FolderSource(root).scan(b""), doubt_ns + 1))


async def test_a_small_scan_and_one_for_which_no_commit_waits_start_no_process(root, workers, monkeypatch):
    await store_folder(memory_set(), root, waits=False)
    monkeypatch.setattr(plain_files, "MIN_FILES", len(FILES) + 1)
    list(FolderSource(root).scan(b"", in_processes=True))
    assert not workers


async def test_a_restart_with_processes_stores_what_changed_before_and_during_its_scan(root, request, monkeypatch):
    monkeypatch.setattr("threefold.protect.files.watching.observer._DOUBT_NS", -1)
    monkeypatch.setattr(folder_module, "_GROUP_FILES", (2, 4))
    await store_folder(stores := memory_set(), root)
    workers, receive = request.getfixturevalue("workers"), Worker.receive
    before, during = {"h/1": b"before"}, {"b/1": b"during"}
    write_files(root, before)

    def changing(self):
        if isinstance(answer := receive(self), list) and (root / "b/1").read_bytes() == b"old":
            write_files(root, during)  # a worker has just read its status
        return answer

    monkeypatch.setattr(Worker, "receive", changing)
    async with keeping(stores, root) as running:
        await running.commit()
        assert (await stored_contents(stores), len(workers)) == (FILES | before | during, 2)


def test_the_backlog_counts_a_path_once_and_keeps_its_first_stamp():
    first, later = Stamp(2, 2), Stamp(1, 1)
    with closing(ChangeBacklog()) as backlog:
        backlog.add(PathChange(b"%d" % (n % 40), first if n < 40 else later, 10) for n in range(130))
        backlog.add([PathChange(b"1", first, -1)])
        assert (backlog.files, backlog.size, backlog.earliest) == (41, 400, first)
        assert [each.stamp for each in backlog.take(100, 1000)] == [first] * 41

"""The keeper on a real folder, with the kernel's events."""

import asyncio
import errno
import os
import shutil
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.storage.files import keeping, memory_set, store_folder, stored_contents, write_files
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import run_ready_tasks
from threefold.kernel.errors import Fenced, ThreefoldError
from threefold.protect.files.sources.file_source import excluding
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.mounts import remote_file_system
from threefold.protect.files.storing import batch, keeper, recorder
from threefold.protect.files.watching.observer import ObservedPrimary
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.file_version import Kind
from threefold.storage.files.journal_writer import fence


class GatedStore(MemoryStore):
    """Counts its requests, and holds back the creation of objects whose key contains ``held``."""

    def __init__(self, name):
        super().__init__(name)
        self.requests, self.held, self.opened = 0, None, asyncio.Event()

    async def create(self, key, body):
        self.requests += 1
        if self.held and self.held in key:
            await self.opened.wait()
        return await super().create(key, body)

    async def read(self, key, **options):
        self.requests += 1
        return await super().read(key, **options)


@pytest.fixture
def stores():
    return memory_set(store=GatedStore)


@pytest.fixture
def root(tmp_path):
    write_files(tmp_path / "root", {"first": b"1"})
    return tmp_path / "root"


def hold(stores, part, names=("S1", "S2")):
    for name in names:
        stores.stores[name].held = part


def release(stores):
    for store in stores.stores.values():
        store.opened.set()


def stored_bytes(stores):
    return sum(map(len, stores.stores["S1"].objects.values()))


async def test_a_commit_waits_until_its_file_is_on_two_stores(stores, root):
    async with keeping(stores, root) as running:
        hold(stores, "journal")
        write_files(root, {"new/folder/file": b"content"})
        end = running.send_wal()
        await running.until(lambda: any(k.endswith("02") for k in stores.stores["S3"].objects), "the first copy")
        await run_ready_tasks()
        assert running.keeper.confirmed < end
        release(stores)
        await running.until(lambda: running.keeper.confirmed == end, "confirmation")
    assert await stored_contents(stores) == {"first": b"1", "new/folder/file": b"content"}


async def test_a_commit_without_a_file_needs_no_request_and_a_small_file_one(stores, root):
    async with keeping(stores, root) as running:
        before = stores.stores["S1"].requests
        assert running.send_wal() == running.keeper.confirmed
        assert stores.stores["S1"].requests == before
        write_files(root, {"small": os.urandom(100_000)})
        await running.commit()
        assert stores.stores["S1"].requests == before + 1


async def test_a_closed_file_is_stored_before_its_commit_arrives(stores, root, monkeypatch):
    monkeypatch.setattr(keeper, "_TICK_S", 3600)
    async with keeping(stores, root) as running:
        write_files(root, {"early": b"2"})
        await running.until(lambda: running.keeper.status().files == 2, "the file")


async def test_an_overwritten_path_has_the_content_of_each_commit(stores, root):
    moments = []
    async with keeping(stores, root) as running:
        for content in (b"a", b"b", b"ab"):
            write_files(root, {"first": content})
            moments.append(await running.commit())
    write_files(root, {"first": b"while the agent was down"})
    last = await store_folder(stores, root, running.primary)
    found = [(await stored_contents(stores, each))["first"] for each in (*moments, last)]
    assert found == [b"a", b"b", b"ab", b"while the agent was down"]


async def test_odd_names_links_and_special_files(stores, root, tmp_path):
    odd = {os.fsdecode(b"\xff\xfe"): b"bytes", "line\nbreak": b"2", "a b/-rf": b"3", "a b.txt": b"4", "x" * 255: b""}
    write_files(tmp_path, {"outside/secret": b"secret", "outside/linked": b"hard"})
    async with keeping(stores, root) as running:
        write_files(root, odd)
        (root / "link").symlink_to(tmp_path / "outside")
        (root / "hard").hardlink_to(tmp_path / "outside/linked")
        (root / "empty").mkdir(mode=0o750)
        os.mkfifo(root / "pipe")
        await running.commit()
    assert await stored_contents(stores) == {"first": b"1", "hard": b"hard", **odd}
    async with open_catalogue(stores) as catalogue:
        assert catalogue.versions(b"link")[0].target == bytes(tmp_path / "outside")
        assert catalogue.versions(b"empty")[0][4:6] == (Kind.FOLDER, 0o750)
        assert not catalogue.versions(b"pipe")
    before = stored_bytes(stores)
    await store_folder(stores, root, running.primary)
    assert stored_bytes(stores) - before < 1000


def test_a_folder_that_has_become_a_link_is_not_followed(root, tmp_path):
    write_files(tmp_path, {"outside/secret": b"secret"})
    (root / "folder").symlink_to(tmp_path / "outside")
    with FolderSource(root).open(b"folder/secret") as opened:
        assert opened is None
    assert not list(FolderSource(root).walk(b"folder/secret"))


async def test_a_moved_folder_is_not_uploaded_again_and_stays_watched(stores, root):
    write_files(root, {"a/b/large": (large := os.urandom(3_000_000))})
    await store_folder(stores, root)
    async with keeping(stores, root) as running:
        before = stored_bytes(stores)
        (root / "a").rename(root / "z")
        await running.commit()
        write_files(root, {"z/b/more": b"more"})
        await running.commit()
    assert await stored_contents(stores) == {"first": b"1", "z/b/large": large, "z/b/more": b"more"}
    assert stored_bytes(stores) - before < 10_000


@pytest.mark.parametrize("how", ["renamed", "link"])
async def test_a_replaced_root_is_noticed_before_the_next_commit(stores, root, tmp_path, how):
    link = tmp_path / "current"
    link.symlink_to(root)
    write_files(root, {"old": b"0"})
    async with keeping(stores, link) as running:
        write_files(tmp_path, {"next/first": b"2"})
        if how == "link":
            link.unlink()
            link.symlink_to(tmp_path / "next")
        else:
            shutil.rmtree(root)
            (tmp_path / "next").rename(root)
        await running.commit()
        write_files(link, {"later": b"3"})
        await running.commit()
    assert await stored_contents(stores) == {"first": b"2", "later": b"3"}


async def test_a_single_file_that_is_rewritten_and_replaced(stores, root):
    async with keeping(stores, root / "first") as running:
        write_files(root, {"first": b"2", "ignored": b""})
        second = await running.commit()
        write_files(root, {"first.new": b"3"})
        (root / "first.new").rename(root / "first")
        third = await running.commit()
    assert [await stored_contents(stores, each) for each in (second, third)] == [{"": b"2"}, {"": b"3"}]


async def test_a_mass_deletion_is_reported_and_the_last_commit_keeps_its_files(stores, root):
    files = {f"many/{n}": b"%d" % n for n in range(30)}
    write_files(root, files)
    async with keeping(stores, root) as running:
        last = replace(await running.commit(), at=None)
        shutil.rmtree(root / "many")
        await running.idle()
        assert running.problems["mass-change"].startswith("30 files were deleted or rewritten")
    assert await stored_contents(stores, last) == {"first": b"1", **files}
    assert await stored_contents(stores) == {"first": b"1"}


async def test_a_mass_rewrite_is_reported_however_long_before_the_scan_it_was(stores, root):
    write_files(root, {f"{n}": b"%d" % n for n in range(30)})
    await store_folder(stores, root)
    write_files(root, {f"{n}": b"encrypted %d" % n for n in range(30)})
    now = stores.clock.now()
    later = SimpleNamespace(now=lambda: now + timedelta(days=2), monotonic=stores.clock.monotonic)
    async with keeping(stores, root, ObservedPrimary(later, 0, 1, (), 2000)) as running:
        assert running.problems["mass-change"].startswith("30 files were deleted or rewritten")


async def test_an_unreadable_path_is_named_keeps_its_versions_and_is_stored_later(stores, root, monkeypatch):
    write_files(root, {"closed/inside": b"kept"})
    await store_folder(stores, root)
    write_files(root, {"private": b"p"})

    def refusing(function):
        def call(path, *more, **options):
            if isinstance(path, bytes) and path.endswith((b"private", b"closed")):
                raise PermissionError(errno.EACCES, "Permission denied")
            return function(path, *more, **options)

        return call

    monkeypatch.setattr(os, "open", refusing(os.open))
    monkeypatch.setattr(os, "scandir", refusing(os.scandir))
    async with keeping(stores, root) as running:
        assert running.problems["unreadable"].endswith("closed (Permission denied), and 1 other path")
        moment = await running.commit()
        write_files(root, {"first": b"later"})
        await running.commit()
        async with open_catalogue(stores) as catalogue:
            assert catalogue.incomplete(moment).startswith("2 changed files")
        monkeypatch.undo()
        (root / "private").chmod(0o644)
        (root / "closed").chmod(0o755)
        await running.commit()
        assert not running.problems
    assert await stored_contents(stores) == {"first": b"later", "closed/inside": b"kept", "private": b"p"}


async def test_an_overflow_of_the_queue_is_followed_by_a_scan(stores, root):
    async with keeping(stores, root) as running:
        write_files(root, {"a": b"", "b": b""})
        for _ in range(int(Path("/proc/sys/fs/inotify/max_queued_events").read_text()) // 2 + 1):
            os.utime(root / "a")
            os.utime(root / "b")
        write_files(root, {"unannounced": b"u"})
        assert (await stored_contents(stores, await running.commit()))["unannounced"] == b"u"


async def test_without_watches_each_commit_waits_for_a_scan(stores, root, monkeypatch):
    def no_space(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("inotify_simple.INotify.add_watch", no_space)
    async with keeping(stores, root) as running:
        write_files(root, {"a/b": b"2"})
        assert (await stored_contents(stores, await running.commit()))["a/b"] == b"2"
        assert not running.problems


async def test_a_file_that_was_read_before_its_first_write_is_complete_at_its_own_commit(stores, root):
    async with keeping(stores, root) as running:
        with (root / "upload").open("wb") as file:
            other_commit = await running.commit()
            file.write(b"content")
        own_commit = await running.commit()
    assert (await stored_contents(stores, other_commit))["upload"] == b""
    assert (await stored_contents(stores, own_commit))["upload"] == b"content"


async def test_a_scanned_set_follows_without_events(stores, root):
    async with keeping(stores, root, waits=False, scan_s=0.01) as running:
        write_files(root, {"second": b"2"})
        await running.until(lambda: running.keeper.status().files == 2, "the scan")
        await running.idle()
        assert running.keeper.status().scan_seconds > 0
    assert await stored_contents(stores) == {"first": b"1", "second": b"2"}


async def test_an_abandoned_history_is_not_mixed_in(stores, root):
    async with keeping(stores, root) as running:
        fork = await running.commit()
        await running.commit()
        write_files(root, {"first": b"abandoned", "only-there": b"x"})
        old_end = await running.commit()
    shutil.rmtree(root)
    write_files(root, {"first": b"1", "new": b"n"})
    last = await store_folder(stores, root, ObservedPrimary(stores.clock, 1, 2, ((1, fork.end),), fork.end + 5000))
    assert await stored_contents(stores, last) == {"first": b"1", "new": b"n"}
    assert await stored_contents(stores, old_end) == {"first": b"abandoned", "only-there": b"x"}


async def test_a_fenced_keeper_confirms_no_further_file(stores, root):
    async with keeping(stores, root) as running:
        await fence(stores.another())
        write_files(root, {"late": b"2"})
        with pytest.raises(Fenced):
            await running.commit()
        assert running.keeper.confirmed < running.primary.position


async def test_a_long_journal_is_replaced_by_a_manifest(stores, root, monkeypatch):
    files = {f"{n}": b"%d" % n for n in range(5)}
    async with keeping(stores, root) as running:
        for name, content in files.items():
            write_files(root, {name: content})
            await running.commit()
        monkeypatch.setattr(recorder, "JOURNAL_ENTRIES", (5, 5))  # only now, so that no entry follows the manifest
        await running.until(lambda: any("manifests" in key for key in stores.stores["S1"].objects), "a manifest")
    async with open_catalogue(stores) as catalogue:
        assert catalogue.entries == 0
        assert all("/packs/" in key for key in catalogue.objects())
    assert await stored_contents(stores) == {"first": b"1", **files}


async def test_after_the_loss_of_an_entry_everything_is_stored_again(stores, root):
    async with keeping(stores, root) as running:
        for name in "ab":
            write_files(root, {name: name.encode()})
            await running.commit()
    for store in stores.stores.values():
        del store.objects["files/journal/attachments/00000001/000000000002"]
    async with open_catalogue(stores) as catalogue:
        assert "the stores have lost" in catalogue.incomplete(catalogue.moment_at(None))
    moment = await store_folder(stores, root, running.primary)
    async with open_catalogue(stores) as catalogue:
        assert not catalogue.incomplete(moment)
    assert await stored_contents(stores) == {"first": b"1", "a": b"a", "b": b"b"}


async def test_a_full_disk_ends_the_keeper_with_a_message_and_confirms_nothing(stores, root):
    async with keeping(stores, root) as running:
        running.keeper._recorder.stored._table.query("PRAGMA max_page_count = 1")
        write_files(root, {f"{n:0200}": b"" for n in range(50)})
        with pytest.raises(ThreefoldError, match="database or disk is full"):
            await running.commit()
        assert running.keeper.confirmed < running.primary.position


MOUNTS = rb"""21 1 8:1 / / rw - ext4 /dev/sda1 rw
22 21 0:40 / /srv/shared\040files rw shared:5 - nfs4 nas:/files rw
23 22 8:2 / /srv/shared\040files/local rw - xfs /dev/sda2 rw
24 21 0:41 / /opt/app/uploads/archive rw - fuse.sshfs nas: rw
"""


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/srv/shared files/a", "nfs4"),
        ("/srv/shared files/local/a", ""),
        ("/srv/shared", ""),
        ("/opt/app", "fuse.sshfs"),
    ],
)
def test_file_systems_that_cannot_be_watched(path, kind):
    assert remote_file_system(Path(path), MOUNTS) == kind


@pytest.mark.parametrize(
    ("pattern", "excluded", "kept"),
    [
        ("*.tmp", ["a.tmp", "d/a.tmp", "x.tmp/inside"], ["a.tmpx", ""]),
        ("*/checklist/*", ["checklist/a", "odoo/checklist/a/b"], ["odoo/checklist", "mychecklist/a"]),
        ("cache/", ["cache", "a/cache/b"], ["cached"]),
        ("/logs", ["logs/a"], ["a/logs"]),
        ("a/b", ["a/b", "a/b/c"], ["x/a/b"]),
    ],
)
def test_patterns(pattern, excluded, kept):
    matches = excluding([pattern, "other*x*y"])
    assert [each for each in (*excluded, *kept) if matches(each.encode())] == excluded


async def test_regular_files_are_prefetched_before_they_are_read(tmp_path, monkeypatch):
    files, advised = {f"{n}": b"%d" % n for n in range(9)}, []
    write_files(tmp_path, files)
    monkeypatch.setattr(batch, "_PREFETCHED", 3)
    monkeypatch.setattr(os, "posix_fadvise", lambda descriptor, *_: advised.append(os.pread(descriptor, 9, 0)))
    await store_folder(stores := memory_set(), tmp_path)
    assert advised[:7] == [b"%d" % n for n in range(2, 9)]  # the first three changes are the root and two files
    assert await stored_contents(stores) == files

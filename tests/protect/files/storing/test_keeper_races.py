"""Changes that happen between two steps of the keeper."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from tests.support.storage.files import Keeping, keeping, memory_set, store_folder, stored_contents, write_files
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing import change_intake
from threefold.protect.files.watching import observer
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.storage.files import compaction
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import Horizon, Moment
from threefold.storage.files.file_version import Version, encode
from threefold.storage.quorum.log_parts import line_of

FILES = {"keep": b"k", **{f"folder/{n}": b"%d" % n for n in range(8)}}


@pytest.fixture
def stores():
    return memory_set()


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(observer, "_DOUBT_NS", -(10**12))  # no file is read again only because it is new
    write_files(tmp_path / "app/root", FILES)
    return tmp_path / "app/root"


def after_next_read(running, action):
    real = running.keeper._read

    async def read(batch, changes):
        del running.keeper._read
        await real(batch, changes)
        await action()

    running.keeper._read = read


async def test_a_parent_of_the_root_is_moved_and_linked(stores, root, tmp_path):
    async with keeping(stores, root) as running:
        root.parent.rename(tmp_path / "moved")
        root.parent.symlink_to(tmp_path / "moved")
        write_files(root, {"new": b"n", "keep": b"changed"})
        await running.commit()
    assert await stored_contents(stores) == {**FILES, "new": b"n", "keep": b"changed"}


async def test_a_folder_comes_back_within_a_round(stores, root, tmp_path):
    async with keeping(stores, root) as running:
        after_next_read(running, lambda: asyncio.to_thread((tmp_path / "away").rename, root / "folder"))
        (root / "folder").rename(tmp_path / "away")
        await running.commit()
        await running.idle()
    assert await stored_contents(stores) == FILES


async def test_a_folder_comes_back_while_the_backlog_has_its_deletion(stores, root, tmp_path, monkeypatch):
    def to_backlog(intake, noticed, _):
        intake.backlog.add(intake.changes(noticed))
        return []

    async def come_back():
        monkeypatch.setattr(change_intake.Intake, "divide", divide)
        (tmp_path / "away").rename(root / "folder")
        await running.commit()

    divide = change_intake.Intake.divide

    async def take():
        del running.keeper._take_backlog
        after_next_read(running, come_back)
        return await running.keeper._take_backlog()

    async with keeping(stores, root) as running:
        monkeypatch.setattr(change_intake.Intake, "divide", to_backlog)
        running.keeper._take_backlog = take
        (root / "folder").rename(tmp_path / "away")
        await running.idle()
    assert await stored_contents(stores) == FILES


async def test_a_file_that_is_deleted_within_its_round_is_stored_and_then_deleted(stores, root):
    async with keeping(stores, root) as running:
        after_next_read(running, lambda: asyncio.to_thread((root / "new/short").unlink))
        write_files(root, {"new/short": b"s"})
        moment = await running.commit()
        await running.idle()
    assert await stored_contents(stores, moment) == {**FILES, "new/short": b"s"}
    assert await stored_contents(stores) == FILES


@pytest.mark.parametrize(("written", "moved", "found"), [("new/file", "new", "final/file"), ("keep", "keep", "final")])
async def test_a_commit_waits_for_a_file_that_moves_before_it_is_read(stores, root, written, moved, found):
    async with keeping(stores, root) as running:
        write_files(root, {written: b"confirmed"})
        sent = running.keeper._recorder.writer.sent
        running.send_wal()
        (root / moved).rename(root / "final")
        await running.idle()
        assert running.keeper._recorder.writer.sent == sent + 1
    assert (await stored_contents(stores))[found] == b"confirmed"


async def test_the_chunks_of_a_file_are_not_reused_after_its_deletion_is_stored(stores, root):
    """Prune deletes them in the end. Here the deletion is stored while a thread compares the same path."""
    async with keeping(stores, root) as running:
        stored = running.keeper._recorder.stored
        version = stored.current(b"keep")

        def current(_):
            del stored.current
            stored.update(encode(Version(b"keep")), version.chunks, ())
            return version

        stored.current = current
        stored.may_have_moved(b"keep")
        assert not stored.is_reusable(version.chunks[0])


async def test_a_watched_folder_can_be_scanned_afterwards(stores, root):
    folder = FolderSource(root)
    for waits in (True, False):
        async with keeping(stores, root, source=folder, waits=waits):
            assert await stored_contents(stores) == FILES


async def test_a_set_whose_first_scan_fails_is_not_complete(stores):
    class Unreachable:
        def walk(self, path, deep=True):
            raise Unavailable("cannot list the bucket")

    running = Keeping(
        ProtectedSet(stores, Unreachable(), "s3://b", waits=False), ObservedPrimary(stores.clock, 0, 1, (), 100)
    )
    await running.until(lambda: running.keeper.status().problems and not running.keeper._round, "the failure")
    assert running.keeper.status().starting
    await running.stop()
    async with open_catalogue(stores) as catalogue:
        assert catalogue.incomplete(catalogue.moment_at(None)) == "the first copy of attachments was not finished"


async def test_a_history_begins_just_before_a_prune_drops_what_it_inherits(stores, root, monkeypatch):
    recovered = ObservedPrimary(stores.clock, 0, 2, ((1, Lsn(1150)),), 1150)
    async with keeping(stores, root) as running:
        await running.commit()
        await running.commit()
        write_files(root, {"keep": b"abandoned"})
        await running.commit()
    write_files(root, {"keep": FILES["keep"]})
    has_new_branch = compaction._has_new_branch

    async def agent_starts_afterwards(catalogue):
        found = await has_new_branch(catalogue)
        with suppress(Unavailable):  # the agent then starts another keeper
            await store_folder(stores, root, recovered)
        await store_folder(stores, root, recovered)
        return found

    monkeypatch.setattr(compaction, "_has_new_branch", agent_starts_afterwards)
    horizon = Horizon(line_of(0, 1), 5000, stores.clock.now() + timedelta(days=1))
    assert (await compaction.compact(stores.another(), horizon)).dropped
    assert await stored_contents(stores, Moment(0, 2, recovered.forks)) == FILES

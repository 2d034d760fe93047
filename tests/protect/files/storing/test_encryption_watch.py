"""The agent tells encrypted files from ordinary work, and calls a move a move."""

import asyncio
import gzip
import os
import shutil
import zlib

import pytest

from tests.support.storage.files import Keeping, keeping, memory_set, store_folder, write_files
from threefold.protect.files.reporting.encryption import EncryptionDetector
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing import change_intake, encryption_watch
from threefold.protect.files.storing.keeper import Keeper
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.storage.files.choice import RecoveryRecord
from threefold.storage.files.compaction import read_notices
from threefold.storage.files.content import content_of
from threefold.storage.files.file_version import Kind, Version
from threefold.storage.files.replacements import MIN_DAMAGED_FILES, RUN_US, FileChange
from threefold.storage.files.set_objects import CHANGES_TO_ACCEPT

FILES = {f"2026/offer-{n}.pdf": b"%PDF-1.7\n" + b"offer %d\n" % n * 300 + os.urandom(3000) for n in range(30)}


@pytest.fixture(autouse=True)
def looks(monkeypatch):
    """Shortens the pauses of the watch, and counts its looks."""
    done, examine = [], encryption_watch.EncryptionWatch._examine

    async def counted(*arguments):
        await examine(*arguments)
        done.append(None)

    monkeypatch.setattr(encryption_watch.EncryptionWatch, "_examine", counted)
    for name in ("_MAX_PAUSE_S", "_FOUND_PAUSE_S"):
        monkeypatch.setattr(encryption_watch, name, 0.02)
    return done


@pytest.fixture
def stores():
    return memory_set()


@pytest.fixture
async def root(tmp_path, stores):
    write_files(tmp_path / "uploads", FILES)
    await store_folder(stores, tmp_path / "uploads")
    return tmp_path / "uploads"


async def examined(running, looks):
    """Returns the problems after the watch has seen all changes so far."""
    await running.commit()
    await running.idle()
    enough = len(looks) + 5
    await running.until(lambda: len(looks) > enough, "looks of the watch")
    running.keeper._progress()
    return running.problems


async def notices(stores):
    return [each for each in await read_notices(stores.another()) if each.kind in CHANGES_TO_ACCEPT]


def in_place(file):
    file.write_bytes(os.urandom(file.stat().st_size))


def at_its_start(file):
    with file.open("r+b") as opened:
        opened.write(os.urandom(1024))


def under_another_name(file):
    file.with_name(f"{file.name}.locked").write_bytes(os.urandom(file.stat().st_size + 256))
    file.unlink()


def and_then_renamed(file):
    in_place(file)
    file.rename(f"{file}.locked")


WAYS = [in_place, at_its_start, under_another_name, and_then_renamed]


@pytest.mark.parametrize("encrypt", WAYS)
async def test_a_few_encrypted_files_are_a_suspected_attack(stores, root, looks, encrypt):
    async with keeping(stores, root) as running:
        for name in list(FILES)[:MIN_DAMAGED_FILES]:
            assert not await examined(running, looks)
            encrypt(root / name)
        problems = await examined(running, looks)
        assert list(problems) == ["encrypted"]
        (found,) = running.keeper.status().problems
        assert "ransomware may have encrypted at least 5 files" in found.cause
        assert "offer" not in found.cause + found.remedy


@pytest.mark.parametrize("encrypt", WAYS)
async def test_a_first_scan_finds_them_before_the_backlog_is_stored(stores, root, monkeypatch, encrypt):
    class WithoutBacklog(Keeper):
        async def _work_off_backlog(self, *_):
            """Stores nothing, like a slow line."""

        async def _store_part(self, *_):
            await asyncio.Event().wait()

    monkeypatch.setattr(change_intake, "ENTRY_FILES", 5)
    monkeypatch.setattr("threefold.protect.files.storing.keeper.ROUND_BYTES", 0)
    for name in FILES:
        encrypt(root / name)
    protected = ProtectedSet(stores.another(), FolderSource(root), str(root), max_wait_s=0.1)
    running = Keeping(protected, ObservedPrimary(stores.clock, 0, 1, (), 2000), WithoutBacklog)
    try:
        await running.until(lambda: "encrypted" in running.problems, "suspected attack")
        assert running.keeper.status().pending_files > 20
    finally:
        await running.stop()


async def test_it_lasts_until_it_is_accepted_and_only_then_covers_the_changes(stores, root, looks):
    async with keeping(stores, root) as running:
        for name in list(FILES)[:6]:
            in_place(root / name)
        await examined(running, looks)
        key = running.key_of("encrypted")
        await running.keeper.record_stop()
    new_part = ObservedPrimary(stores.clock, 1, 1, (), 5000)
    async with keeping(stores, root, new_part, accept=["*"]) as running:
        assert running.key_of("encrypted") == key
        await running.keeper.record_stop()
    (lasting,) = await notices(stores)
    assert not lasting.until_us

    stopped_us = new_part.now_us()
    async with keeping(stores, root, new_part, accept=[key]) as running:
        assert not await examined(running, looks)
    (accepted,) = await notices(stores)
    assert accepted.since_us < accepted.until_us <= stopped_us


@pytest.mark.parametrize("encrypt", [in_place, under_another_name])
async def test_good_versions_from_a_recovery_raise_nothing_and_accept_nothing(stores, root, looks, encrypt):
    async with keeping(stores, root) as running:
        for name in FILES:
            encrypt(root / name)
        assert set(await examined(running, looks)) == {"encrypted", "mass-change"}
        moment = await running.commit()
        await running.keeper.record_stop()
    shutil.rmtree(root)
    write_files(root, FILES)
    recovery = RecoveryRecord("server", 2, stores.clock.now(), moment)
    recovered = ObservedPrimary(stores.clock, 0, 2, ((1, moment.end),), moment.end + 50, 0, (recovery,))
    async with keeping(stores, root, recovered) as running:
        assert not await examined(running, looks)
    assert [0 < each.until_us < each.since_us for each in await notices(stores)] == [True, True]


def recompressed(file):
    file.write_bytes(gzip.compress(file.read_bytes()))


def compressed_under_another_name(file):
    file.with_name(f"{file.name}.z").write_bytes(zlib.compress(file.read_bytes()))
    file.unlink()


def cleaned_up_while_archives_arrive(file):
    file.with_name(f"archive-{file.stem}.gz").write_bytes(gzip.compress(os.urandom(file.stat().st_size)))
    file.unlink()


@pytest.mark.parametrize("change", [recompressed, compressed_under_another_name, cleaned_up_while_archives_arrive])
async def test_ordinary_mass_changes_are_no_attack(stores, root, looks, monkeypatch, change):
    wanted = []
    judge = EncryptionDetector.judge
    monkeypatch.setattr(EncryptionDetector, "judge", lambda *given: (wanted.extend(given[1]), judge(*given)))
    async with keeping(stores, root) as running:
        for name in FILES:
            change(root / name)
        assert list(await examined(running, looks)) == ["mass-change"]
    assert not wanted or change is cleaned_up_while_archives_arrive, "smaller files need no download"


async def test_files_that_were_random_before_are_only_a_mass_change(stores, tmp_path, looks):
    write_files(tmp_path, {name: os.urandom(5000) for name in FILES})
    await store_folder(stores, tmp_path)
    async with keeping(stores, tmp_path) as running:
        for name in FILES:
            in_place(tmp_path / name)
        assert list(await examined(running, looks)) == ["mass-change"]
        assert "can be ransomware" in running.keeper.status().problems[0].remedy


@pytest.mark.parametrize("first", ["neither", "deletion", "creation", "bulk"])
async def test_a_move_is_called_a_move(stores, root, looks, monkeypatch, first):
    async with keeping(stores, root) as running:
        if first == "creation":
            shutil.copytree(root / "2026", root / "sub")
            await running.commit()
            shutil.rmtree(root / "2026")
        elif first == "neither":
            (root / "2026").rename(root / "sub")
        else:
            if first == "bulk":
                monkeypatch.setattr(change_intake, "ENTRY_FILES", 5)
            (root / "2026").rename(root.parent / "outside")
            await running.idle()
            (root.parent / "outside").rename(root / "sub")
        assert not await examined(running, looks)
        assert "30 files were moved" in running.keeper.status().notes
        await running.keeper.record_stop()
    assert all(0 < each.until_us < each.since_us for each in await notices(stores))


@pytest.mark.parametrize(
    ("files", "pause_us", "found_at"), [(100, RUN_US // 5, 5), (100, RUN_US // 3, None), (2, RUN_US // 5, 2)]
)
def test_a_slow_attack_needs_enough_files_within_a_run(files, pause_us, found_at):
    contents = {b"text": content_of(b"text " * 200, 1000), b"random": content_of(os.urandom(1000), 1000)}
    detector = EncryptionDetector()
    for number in range(1, 10):
        before = Version(b"%d" % number, data=b"text", kind=Kind.FILE, size=1000)
        emptied = before._replace(data=b"", size=0, changed_us=number * pause_us)
        for change in (FileChange(before, emptied), FileChange(emptied, emptied._replace(data=b"random", size=1000))):
            detector.add([change])
            detector.sift(detector.sample(), contents)
            detector.judge(detector.wanted(files), contents, files)
        assert (detector.found is not None) == (found_at is not None and number >= found_at)
    assert detector.found is None or detector.found[:2] == (9, pause_us)

"""Restores of files from memory stores."""

from __future__ import annotations

import errno
import os
import pwd
import random
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.postgres.cluster import small_disk
from tests.support.storage.written_versions import FOLDER, MTIME_NS, Content, Link, WrittenSet, found_in
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.progress import NoProgress
from threefold.protect.files.restoring import files_restore as module
from threefold.protect.files.restoring import target_disk as restore_disk
from threefold.protect.files.restoring.files_restore import Existing, Restored, restore_files
from threefold.protect.files.sources import holes
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.compaction import compact
from threefold.storage.vault.chunker import CHUNK_BYTES

LARGE = random.Random(1).randbytes(2 * CHUNK_BYTES + 5)
TREE: dict[bytes, Content] = {
    b"": FOLDER,
    b"a": FOLDER,
    b"a/one": b"1",
    b"a/same": b"1",
    b"a/two": b"22",
    b"empty folder": FOLDER,
    b"empty": b"",
    b"large": LARGE,
    b"link": Link(b"../\xff"),
    b"\xff\n[red]": b"odd",
    b"n" * 255: b"long",
}


async def _stored(entries: dict[bytes, Content] = TREE, **fields: Any) -> WrittenSet:
    written = WrittenSet()
    await written.store(entries, **fields)
    return written


async def _restore(written: WrittenSet, target: Path, **options: Any) -> Restored:
    async with open_catalogue(written.stores) as catalogue:
        chosen = catalogue.select(catalogue.moment_at(None), options.get("under", b""))
        return await restore_files(written.stores, catalogue, chosen, target, NoProgress(), **{"sync": False} | options)


async def test_content_modes_and_times_are_restored_and_a_second_run_fetches_nothing(tmp_path: Path) -> None:
    written, target = await _stored(), tmp_path / "new/docs"
    done = await _restore(written, target)
    assert found_in(target) == TREE
    assert (done.complete, done.files, done.folders, done.links) == (True, 7, 3, 1)
    for path, content in TREE.items():
        status = (target / os.fsdecode(path)).lstat()
        assert status.st_mtime_ns == MTIME_NS, path
        assert isinstance(content, Link) or status.st_mode & 0o7777 == (0o750 if content is FOLDER else 0o640)
    again = await _restore(written, target)
    assert (again.complete, again.fetched, again.unchanged) == (True, 0, 8)


async def test_a_single_file_and_a_part_of_a_set_become_the_target(tmp_path: Path) -> None:
    await _restore(await _stored({b"": b"secret"}), tmp_path / "key")
    await _restore(await _stored(), tmp_path / "part", under=b"a")
    assert (tmp_path / "key").read_bytes() == b"secret"
    assert found_in(tmp_path / "part") == {b"": FOLDER, b"one": b"1", b"same": b"1", b"two": b"22"}


async def test_folders_without_a_version_are_created(tmp_path: Path) -> None:
    await _restore(await _stored({b"a/b/c": b"1", b"a/d": b"2"}), tmp_path / "t")
    assert found_in(tmp_path / "t") == {b"": FOLDER, b"a": FOLDER, b"a/b": FOLDER, b"a/b/c": b"1", b"a/d": b"2"}


async def test_the_name_of_an_owner_counts_before_its_number(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given: set[tuple[int, int]] = set()
    monkeypatch.setattr(os, "fchown", lambda _, uid, gid: given.add((uid, gid)))
    written = await _stored({b"": b"1"}, user=b"root", uid=4242, group=b"no-such-group", gid=4343, mode=0o2755)
    done = await _restore(written, tmp_path / "t")
    assert (given, (tmp_path / "t").stat().st_mode & 0o7777) == ({(0, 4343)}, 0o755)
    assert done.notes()[0] == "this machine has no group no-such-group: the stored numbers are used"


@pytest.mark.parametrize(("has_name", "mode"), [(True, 0o4750), (False, 0o750)])
async def test_a_setuid_bit_needs_only_the_users_name_and_is_never_lost_silently(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_name: bool, mode: int
) -> None:
    user = os.fsencode(pwd.getpwuid(os.geteuid()).pw_name) if has_name else b""
    monkeypatch.setattr(os, "fchown", lambda *_: None)
    done = await _restore(await _stored({b"": b"1"}, user=user, mode=0o4750), tmp_path / "t")
    assert (tmp_path / "t").stat().st_mode & 0o7777 == mode
    assert ["setgid bit of 1 entry was left out" in each for each in done.notes()] == ([] if user else [True])


async def test_without_the_right_to_set_an_owner_there_is_a_note_and_no_set_id_bit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: int) -> None:
        raise PermissionError(errno.EPERM, "not permitted")

    monkeypatch.setattr(os, "fchown", refuse)
    done = await _restore(await _stored({b"": b"1"}, user=b"root", group=b"root", mode=0o6755), tmp_path / "t")
    assert (done.complete, (tmp_path / "t").stat().st_mode & 0o7777) == (True, 0o755)
    assert "the owner, group, mode or time of 1 entry was not restored" in done.notes()[0]


async def test_set_id_bits_that_a_service_may_not_set_are_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def restricted(descriptor: int, mode: int) -> None:
        if mode & 0o6000:
            raise PermissionError(errno.EPERM, "not permitted")
        os.chmod(descriptor, mode)

    monkeypatch.setattr(os, "fchmod", restricted)
    done = await _restore(await _stored({b"": FOLDER}, mode=0o2775), tmp_path / "t")
    assert (done.complete, (tmp_path / "t").stat().st_mode & 0o7777) == (True, 0o775)
    assert done.without_set_id == 1


@pytest.mark.parametrize("existing", Existing)
async def test_nothing_is_written_outside_the_target(tmp_path: Path, existing: Existing) -> None:
    outside, target = tmp_path / "outside", tmp_path / "target"
    outside.mkdir()
    target.mkdir()
    (outside / "kept").write_bytes(b"1")
    (target / "a").symlink_to(outside)
    (target / "empty").symlink_to(outside / "kept")
    (target / "hard").hardlink_to(outside / "kept")
    (target / os.fsdecode(restore_disk.partial_name(b"large"))).hardlink_to(outside / "kept")
    before = (outside / "kept").stat()
    odd = {b"../up": b"x", os.fsencode(outside / "absolute"): b"x", b"out": Link(bytes(outside)), b"out/in": b"x"}
    done = await _restore(await _stored({**TREE, **odd, b"hard": b"1"}), target, existing=existing)
    assert found_in(outside) == {b"": FOLDER, b"kept": b"1"}
    assert set(tmp_path.iterdir()) == {outside, target}
    after = (outside / "kept").stat()
    assert (after.st_mode, after.st_mtime_ns) == (before.st_mode, before.st_mtime_ns)
    assert (b"../up", "its name leads outside the folder") in done.failed.first


async def test_keeping_names_what_differs_and_changes_nothing(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir(mode=0o711)
    (tmp_path / "a/one").write_bytes(b"2")
    (tmp_path / "link").mkdir()
    done = await _restore(await _stored(), tmp_path)
    assert found_in(tmp_path) == TREE | {b"a/one": b"2", b"link": FOLDER}
    assert ([path for path, _ in done.conflicts.first], done.complete) == ([b"a/one", b"link"], False)
    assert (tmp_path / "a").stat().st_mode & 0o777 == 0o711


async def test_resuming_rewrites_a_damaged_file_but_not_one_of_the_application(tmp_path: Path) -> None:
    written = await _stored()
    await _restore(written, tmp_path)
    (tmp_path / "a/one").write_bytes(b"newer")
    (tmp_path / "a/two").write_bytes(b"\0\0")
    os.utime(tmp_path / "a/two", ns=(MTIME_NS, MTIME_NS))
    await _restore(written, tmp_path, existing=Existing.RESUME)
    assert found_in(tmp_path) == TREE | {b"a/one": b"newer"}


async def test_replacing_brings_a_copy_up_to_date(tmp_path: Path) -> None:
    written, one = await _stored(), tmp_path / "one"
    changes: dict[bytes, Content] = {
        **dict.fromkeys((b"a/one", b"a/same", b"a/two")),
        b"a": b"was a folder",
        b"link": FOLDER,
        b"link/in": b"1",
        b"\xff\n[red]": b"new",  # with the same size and mtime
    }
    await _restore(written, one)
    await written.store(changes)
    await _restore(written, one, existing=Existing.REPLACE, trusted_before_ns=0)
    assert found_in(one) == {path: new for path, new in (TREE | changes).items() if new is not None}
    assert one.stat().st_mtime_ns == MTIME_NS


async def test_a_damaged_chunk_fails_only_its_files(tmp_path: Path) -> None:
    written = await _stored()
    await written.damage(b"1")
    await written.damage(LARGE[CHUNK_BYTES:][:CHUNK_BYTES])
    await written.damage(b"22", "S1", "S2")
    done = await _restore(written, tmp_path)
    lost = [b"a/one", b"a/same", b"large"]
    assert [path for path, _ in done.failed.first] == lost
    assert "is damaged on S1, S2, S3" in done.problems()[0]
    assert found_in(tmp_path) == {path: content for path, content in TREE.items() if path not in lost}


@pytest.mark.parametrize("compacted", [False, True])
async def test_content_that_has_moved_is_found_and_lost_content_is_named(tmp_path: Path, compacted: bool) -> None:
    written = await _stored({b"": FOLDER, b"a": b"1"})
    async with open_catalogue(written.stores) as catalogue:
        if compacted:
            await compact(written.stores)
        for store in written.memory.values():
            for key in catalogue.objects():
                del store.objects[key]
        chosen = catalogue.select(catalogue.moment_at(None))
        done = await restore_files(written.stores, catalogue, chosen, tmp_path, NoProgress(), sync=False)
    assert ((tmp_path / "a").exists(), done.failed.count) == (compacted, 0 if compacted else 1)


async def test_a_full_disk_leaves_no_half_file_and_the_next_run_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written, write = await _stored({b"": FOLDER, b"large": LARGE, b"small": b"1"}), holes.write_at

    def until_full(descriptor: int, data: bytes, offset: int) -> None:
        if offset == CHUNK_BYTES:
            raise OSError(errno.ENOSPC, "no space")
        write(descriptor, data, offset)

    with monkeypatch.context() as patch:
        patch.setattr(holes, "write_at", until_full)
        patch.setattr("threefold.protect.files.restoring.work_list._READ_PLAIN_BYTES", 1)
        with pytest.raises(Unavailable, match=f"the disk of {tmp_path} is full"):
            await _restore(written, tmp_path)
    assert found_in(tmp_path) == {b"": FOLDER, b"small": b"1"}
    assert (await _restore(written, tmp_path)).fetched == len(LARGE)
    assert found_in(tmp_path) == {b"": FOLDER, b"large": LARGE, b"small": b"1"}


@pytest.mark.slow
async def test_a_set_with_a_mount_inside_leaves_the_reserve_of_each_disk(tmp_path: Path) -> None:
    files = {b"%d" % number: random.Random(number).randbytes(20_000) for number in range(150)}
    written = await _stored({b"": FOLDER, b"other": FOLDER, b"other/one": b"1", **files})
    with small_disk(2) as disk:
        (inner := disk / "other").mkdir()
        subprocess.run(["/usr/bin/mount", "--bind", tmp_path, inner], check=True)
        done = await _restore(written, disk, all_must_fit=False)
        assert (done.no_room > 0, (tmp_path / "one").read_bytes()) == (True, b"1")
        assert shutil.disk_usage(disk).free > 20_000


async def test_an_interrupted_large_file_is_continued_without_the_data_of_another_version(tmp_path: Path) -> None:
    content = LARGE[:CHUNK_BYTES] + bytes(CHUNK_BYTES + 8192) + b"end"
    (tmp_path / os.fsdecode(restore_disk.partial_name(b"large"))).write_bytes(LARGE)
    done = await _restore(await _stored({b"": FOLDER, b"large": content}), tmp_path)
    assert (found_in(tmp_path), done.fetched) == ({b"": FOLDER, b"large": content}, 8195)


async def test_many_files_take_few_requests_and_one_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written, synced, reads = await _stored({b"%d/%d" % (n % 7, n): b"%d" % n for n in range(900)}), [], []
    read = written.stores.reader.read

    async def counted(key: str, *arguments: Any, **options: Any) -> Any:
        reads.append(key)
        return await read(key, *arguments, **options)

    monkeypatch.setattr(written.stores.reader, "read", counted)
    monkeypatch.setattr(module, "sync_file_system", lambda path: synced.append(len(found_in(path))))
    await _restore(written, tmp_path, sync=True)
    assert (len(reads), synced) == (1, [908])

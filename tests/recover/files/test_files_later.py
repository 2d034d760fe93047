"""The sets that follow the application's start in `recover --files-later`, on memory stores."""

from __future__ import annotations

import errno
import json
import os
import shutil
import stat
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.files import write_files
from tests.support.storage.written_versions import FOLDER, MTIME_NS, Content, Link, WrittenSet, found_in
from threefold.kernel.output.progress import NoProgress
from threefold.protect.files.late_restore import bringing as later_restore
from threefold.protect.files.late_restore import outline as later_outline
from threefold.protect.files.late_restore import placing as later_placing
from threefold.protect.files.late_restore.record import restore_left
from threefold.protect.files.restoring import target_disk as restore_disk
from threefold.protect.reports.files_beacon import RestoreLeft
from threefold.recover.files import set_restore
from threefold.recover.files.files_request import FilesRequest, RecoveredSet, Reuse, only_files_remain
from threefold.recover.files.set_restore import recover_files
from threefold.recover.folder.marker import MARKER
from threefold.recover.plan.targets import Latest
from threefold.storage.files.choice import Moment, moment_json
from threefold.storage.files.compaction import compact
from threefold.storage.files.set_stores import SetStores, stored_sets

FOLDERS: dict[bytes, Content] = {b"": FOLDER, b"empty": FOLDER, b"in": FOLDER}
FILES: dict[bytes, Content] = {b"in/1": b"oldest", b"in/2": b"", b"3": Link(b"in/1"), b"in/4": b"4", b"5": b"newest"}


class Killed(BaseException):
    """Ends a recovery at a chosen step."""


@dataclass
class Recovery:
    """The database is in ``data``. The large set was the folder ``live``, and the small one the file ``key``."""

    home: Path
    docs: WrittenSet

    @property
    def live(self) -> Path:
        return self.home / "live"

    def begin(self) -> None:
        pending = {"target": "latest", "moment": moment_json(Moment(0, 1))}
        marker = {"finished": True, "finished_at": "2200-01-01T00:00:00Z", "files": pending}
        write_files(self.home, {f"data/{MARKER}": json.dumps(marker).encode()})

    async def run(
        self, at_start: Callable[[], object] = lambda: None, *, later: bool = True, **options: Any
    ) -> dict[str, RecoveredSet]:
        async def before_later(_: list[RecoveredSet]) -> None:
            at_start()

        memory, keyring, clock = self.docs.memory, self.docs.stores.keyring, self.docs.stores.clock
        names = await stored_sets(memory)
        paths = {"docs": "live", "key": "key", "inner": "live/in/keys"}
        configured = {name: str(self.home / paths[name]) for name in names}
        request = FilesRequest(
            self.home / "data", **{"production": True, "configured": configured, "command": "again", **options}
        )
        stores = [SetStores(memory, keyring, clock, name) for name in names if later]
        outlines = {each.name: later_outline.outline_of_large_set(each) for each in stores} or None
        sets = await recover_files(
            request, names, stores=memory, keyring=keyring, clock=clock, progress=NoProgress(),
            outlines=outlines, before_later=before_later,
        )  # fmt: skip
        return {each.name: each for each in sets}

    async def killed_after(self, moves: int) -> list[bytes]:
        """Ends directly after a move, before its mark. Returns the names in the order of their moves."""
        names, move = list[bytes](), later_placing._move

        def counted(source: int, staged: bytes, folder: int, name: bytes) -> None:
            move(source, staged, folder, name)
            names.extend([name] * (staged != b"old"))  # not the trial of the file system
            if len(names) == moves:
                raise Killed

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(later_placing, "_move", counted)
            with pytest.raises(Killed):
                await self.run()
        return names


@pytest.fixture
async def recovery(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Recovery:
    monkeypatch.setattr("threefold.protect.files.restoring.files_restore.sync_file_system", lambda _: None)
    monkeypatch.setattr(later_outline, "MAX_SMALL_FILES", 2)
    monkeypatch.setattr(later_restore, "_BATCH_FILES", (2, 2))
    docs = WrittenSet(source=str(tmp_path / "live"))
    await docs.store(FOLDERS)
    for number, (path, content) in enumerate(FILES.items()):
        await docs.store({path: content}, mtime_ns=MTIME_NS + number)
    await WrittenSet(docs.memory, "key", str(tmp_path / "key")).store({b"": b"secret"})
    (made := Recovery(tmp_path, docs)).begin()
    return made


@pytest.mark.parametrize("has_manifest", [False, True])
async def test_the_start_waits_for_small_sets_and_for_no_list_of_a_large_one(
    recovery: Recovery, monkeypatch: pytest.MonkeyPatch, has_manifest: bool
) -> None:
    if has_manifest:
        await compact(recovery.docs.stores)
    events, open_with_single_copies = list[object](), set_restore.open_with_single_copies
    monkeypatch.setattr(
        set_restore,
        "open_with_single_copies",
        lambda stores: events.append(stores.name) or open_with_single_copies(stores),
    )

    def at_start() -> None:
        mode, key = stat.S_IMODE(recovery.live.stat().st_mode), (recovery.home / "key").read_bytes()
        events.append((mode, key, [each.name for each in recovery.live.iterdir()], restore_left(recovery.live)))

    sets = await recovery.run(at_start)
    assert events == ["key", (0o750, b"secret", [".threefold-restore"], RestoreLeft(True, command="again")), "docs"]
    assert found_in(recovery.live) == FOLDERS | FILES
    found = (recovery.live / "in/1").stat()
    assert (stat.S_IMODE(found.st_mode), found.st_mtime_ns) == (0o640, MTIME_NS)
    assert sets["docs"].complete
    assert not only_files_remain(recovery.home / "data", Latest())


async def test_the_newest_files_come_first_and_the_record_says_what_is_left(recovery: Recovery) -> None:
    assert await recovery.killed_after(3) == [b"5", b"4", b"3"]
    assert restore_left(recovery.live) == RestoreLeft(False, 3, len(b"oldest"), "again")


@pytest.mark.parametrize("has_rename", [True, False])
async def test_what_the_application_writes_stays(
    recovery: Recovery, monkeypatch: pytest.MonkeyPatch, has_rename: bool
) -> None:
    if not has_rename:
        monkeypatch.setattr(restore_disk, "_RENAMEAT2", None)
    move = later_placing._move

    def just_too_late(source: int, staged: bytes, folder: int, name: bytes) -> None:
        write_files(recovery.live, {"in/4": b"while it was staged"} if name == b"4" else {})
        move(source, staged, folder, name)

    monkeypatch.setattr(later_placing, "_move", just_too_late)
    docs = (await recovery.run(lambda: write_files(recovery.live, {"5": b"own", "new": b"new"})))["docs"]
    assert found_in(recovery.live) == FOLDERS | FILES | {b"5": b"own", b"new": b"new", b"in/4": b"while it was staged"}
    assert docs.complete
    assert docs.restored is not None
    assert [path for path, _ in docs.restored.conflicts.first] == [b"5", b"in/4"]


@pytest.mark.parametrize("options", [{}, {"later": False, "production": False}])
async def test_a_restored_file_that_is_deleted_or_renamed_does_not_come_back(
    recovery: Recovery, options: dict[str, Any]
) -> None:
    await recovery.killed_after(3)
    (recovery.live / "5").unlink()
    (recovery.live / "3").unlink()  # it has no mark of its move
    (recovery.live / "in/4").rename(recovery.live / "renamed")
    (recovery.live / "empty").rmdir()
    docs = (await recovery.run(**options))["docs"]
    assert docs.complete
    assert docs.notes[-1].endswith("gives it back: 3")
    expected = {b"": FOLDER, b"in": FOLDER, b"in/1": b"oldest", b"in/2": b"", b"renamed": b"4"}
    assert found_in(recovery.live) == expected


async def test_a_folder_that_looked_empty_and_was_removed_gets_its_other_files(recovery: Recovery) -> None:
    await recovery.killed_after(2)
    shutil.rmtree(recovery.live / "in")
    docs = (await recovery.run())["docs"]
    assert found_in(recovery.live / "in") == {b"": FOLDER, b"1": b"oldest", b"2": b""}
    assert stat.S_IMODE((recovery.live / "in").stat().st_mode) == 0o750
    assert "removed or renamed 1 folder" in docs.notes[0]


async def test_the_files_of_a_deleted_staging_folder_are_fetched_again(recovery: Recovery) -> None:
    await recovery.killed_after(1)
    shutil.rmtree(recovery.live / ".threefold-restore-files")
    await recovery.run()
    assert found_in(recovery.live) == FOLDERS | FILES


async def test_a_staged_file_that_another_process_deletes_is_fetched_again(recovery, monkeypatch) -> None:
    move = later_placing._move

    def with_cleanup(source: int, staged: bytes, folder: int, name: bytes) -> None:
        move(source, staged, folder, name)
        for each in recovery.live.glob(".threefold-restore-files/*"):
            each.unlink()

    with monkeypatch.context() as patch:
        patch.setattr(later_placing, "_move", with_cleanup)
        assert "another process has deleted files" in str((await recovery.run())["docs"].error)
    await recovery.run()
    assert found_in(recovery.live) == FOLDERS | FILES


async def test_a_set_is_restored_first_where_a_move_could_replace_a_file(recovery, monkeypatch) -> None:
    def no_links(*_, **__):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(restore_disk, "_RENAMEAT2", None)
    monkeypatch.setattr(os, "link", no_links)
    seen = []
    await recovery.run(lambda: seen.append(found_in(recovery.live)))
    assert seen == [FOLDERS | FILES]


async def test_no_file_goes_through_a_link_of_the_application(recovery: Recovery) -> None:
    (outside := recovery.home / "outside").mkdir()
    docs = (await recovery.run(lambda: (recovery.live / "in").symlink_to(outside)))["docs"]
    assert (docs.written, list(outside.iterdir())) == (False, [])
    assert restore_left(recovery.live) == RestoreLeft(False, 3, 7, "again")
    (recovery.live / "in").unlink()
    await recovery.run()
    assert found_in(recovery.live) == FOLDERS | FILES


async def test_a_damaged_file_is_named_and_stays_awaited(recovery: Recovery) -> None:
    await recovery.docs.damage(b"oldest")
    docs = (await recovery.run())["docs"]
    assert docs.restored is not None
    assert [path for path, _ in docs.restored.failed.first] == [b"in/1"]
    assert restore_left(recovery.live) == RestoreLeft(False, 1, len(b"oldest"), "again")


async def test_the_disk_keeps_room_for_the_application(recovery: Recovery, monkeypatch: pytest.MonkeyPatch) -> None:
    free = iter([2000, 2000, 2000, 105])  # at the start, and before each batch
    monkeypatch.setattr(later_restore, "free_bytes", lambda _: next(free))
    docs = (await recovery.run())["docs"]
    assert docs.restored is not None
    assert (docs.restored.no_room, (recovery.live / "in/1").exists()) == (1, False)


async def test_a_set_inside_is_restored_first_and_only_once(recovery: Recovery) -> None:
    await recovery.docs.store({b"in/keys": FOLDER, b"in/keys/a": b"key"})
    inner = WrittenSet(recovery.docs.memory, "inner", str(recovery.live / "in/keys"))
    await inner.store({b"": FOLDER, b"a": b"key"})
    await recovery.run((recovery.live / "in/keys/a").unlink)
    assert found_in(recovery.live) == FOLDERS | FILES | {b"in/keys": FOLDER}
    assert stat.S_IMODE((recovery.live / "in").stat().st_mode) == 0o750


async def test_a_new_recovery_into_the_folder_waits_for_it_and_ends_the_earlier_restore(recovery: Recovery) -> None:
    await recovery.killed_after(1)
    recovery.begin()
    seen = []
    await recovery.run(lambda: seen.append(found_in(recovery.live)), reuse=Reuse({"docs": [], "key": []}, Path("/no")))
    assert seen == [FOLDERS | FILES]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
async def test_the_command_in_another_users_record_is_not_shown(recovery: Recovery) -> None:
    await recovery.killed_after(1)
    os.chown(recovery.live / ".threefold-restore", 12345, -1)
    assert restore_left(recovery.live) == RestoreLeft(False, 5, 13, "")
    assert "belongs to another user" in str((await recovery.run())["docs"].error)

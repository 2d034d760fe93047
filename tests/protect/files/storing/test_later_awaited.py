"""The agent on a folder that a restore is still filling."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.storage.files import Keeping, keeping, memory_set, store_folder, stored_contents, write_files
from tests.support.storage.written_versions import found_in
from tests.support.waiting import until
from threefold.kernel.output.progress import NoProgress
from threefold.protect.files.late_restore import bringing as later_restore
from threefold.protect.files.late_restore.record import RecordWriter, State, remove_record
from threefold.protect.files.restoring.hold import RestoreHold, check_hold, write_hold
from threefold.protect.files.watching.observer import ObservedPrimary
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import RecoveryRecord
from threefold.storage.files.set_stores import SetStores

FILES = {f"in/{number:02}": b"old %d" % number for number in range(60)}  # the oldest first
PLACED, AWAITED = list(FILES)[50:], list(FILES)[:50]


@asynccontextmanager
async def _half_restored(
    stores: SetStores, root: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Keeping, asyncio.Event, asyncio.Task[object]]]:
    """Yields the successor's agent, the event that lets the restore go on after its first batch, and the restore."""
    write_files(root, FILES)
    for number, name in enumerate(FILES):
        os.utime(root / name, (number, number))
    moment = await store_folder(stores, root)
    recovery = RecoveryRecord("own", 2, stores.clock.now(), moment)
    shutil.rmtree(root)
    root.mkdir()
    go_on, stage = asyncio.Event(), later_restore.restore_files

    async def paused(*arguments, **options):
        if (root / PLACED[-1]).exists():
            await go_on.wait()
        return await stage(*arguments, **options)

    monkeypatch.setattr("threefold.protect.files.restoring.files_restore.sync_file_system", lambda _: None)
    monkeypatch.setattr(later_restore, "restore_files", paused)
    monkeypatch.setattr(later_restore, "_BATCH_FILES", (len(PLACED), 100))
    async with open_catalogue(stores.another()) as catalogue:
        with closing(RecordWriter(root)) as record:
            later_restore.begin(record, State("data", catalogue.summary.run, recovery=recovery.server))
            filling = asyncio.create_task(later_restore.fill(record, catalogue, moment, NoProgress(), owners=None))
            await until(lambda: record.state.files == len(AWAITED), "the first batch")
            async with keeping(
                stores, root, ObservedPrimary(stores.clock, 0, 2, ((1, moment.end),), 5000, 0, (recovery,))
            ) as agent:
                yield agent, go_on, filling
            go_on.set()
            await filling


async def test_only_the_applications_own_changes_are_stored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stores, root = memory_set(), tmp_path / "root"
    async with _half_restored(stores, root, monkeypatch) as (agent, go_on, filling):
        assert (await stored_contents(stores), agent.problems) == (FILES, {})
        assert agent.keeper.status().restore.files == len(AWAITED)
        write_files(root, {"new": b"new", AWAITED[0]: b"soon deleted"})
        await agent.commit()
        for name in (AWAITED[0], PLACED[0]):
            (root / name).unlink()
        before = (root / PLACED[1]).stat()
        (root / PLACED[1]).write_bytes(b"OLD 51")
        os.utime(root / PLACED[1], ns=(before.st_atime_ns, before.st_mtime_ns))
        await agent.commit()
        expected = {name: FILES[name] for name in AWAITED[1:] + PLACED[2:]} | {"new": b"new", PLACED[1]: b"OLD 51"}
        assert await stored_contents(stores) == expected

        go_on.set()
        await filling
        await agent.commit()
        async with open_catalogue(stores.another()) as catalogue:
            assert [len(catalogue.versions(name.encode())) for name in (AWAITED[1], PLACED[2])] == [1, 1]
        remove_record(root)
        assert {path.decode(): data for path, data in found_in(root).items() if isinstance(data, bytes)} == expected
        await agent.until(lambda: agent.keeper.status().restore is None, "the end of the restore")
        await agent.commit()
        assert (await stored_contents(stores), agent.problems) == (expected, {})


async def test_the_files_of_another_recovery_are_not_the_applications(tmp_path, monkeypatch) -> None:
    stores, root = memory_set(), tmp_path / "root"
    async with _half_restored(stores, root, monkeypatch) as (agent, _, _):
        await agent.stop()
        other = replace(agent.primary.recoveries[0], server="other")
        write_files(tmp_path / "other", dict.fromkeys(FILES, b"other"))
        await store_folder(stores, tmp_path / "other", replace(agent.primary, part=1, recoveries=(other,)))
    assert {name: (root / name).read_bytes() for name in FILES} == FILES


def test_the_hold_of_a_set_that_follows_ends_and_only_that_has_a_new_field(tmp_path: Path) -> None:
    file, hold = tmp_path / "hold", RestoreHold("docs", str(tmp_path / "docs"), 1, "data")
    write_hold(file, hold)
    assert "follows" not in file.read_text().replace(str(tmp_path), "")
    write_hold(file, replace(hold, follows=True))
    check_hold(file, tmp_path / "docs", 2)
    assert not file.exists()

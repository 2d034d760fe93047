"""The folders above a set come back with their owners, modes and ACLs."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.attributes import ACCESS, acl
from tests.support.storage.files import keeping, memory_set, store_folder, write_files
from tests.support.storage.written_versions import FOLDER, WrittenSet
from tests.support.waiting import next_poll
from threefold.features.standby.files_copy import FilesCopy
from threefold.features.standby.files_place import CopyPlace
from threefold.kernel.output.progress import NoProgress
from threefold.protect.files.restoring.files_restore import restore_files
from threefold.protect.files.restoring.parents import guessed_parent_notes
from threefold.protect.files.sources.file_source import excluding
from threefold.recover.files.set_restore import LaterSets
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import Moment
from threefold.storage.files.compaction import compact
from threefold.storage.files.set_stores import SetStores

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    root = tmp_path / "home/share/app/uploads"
    write_files(root, {"a": b"1"})
    for folder, owner, mode in ((root.parent, 4001, 0o2770), (root.parents[1], 4002, 0o700)):
        os.chown(folder, owner, owner + 10)
        folder.chmod(mode)
    os.setxattr(root.parents[1], ACCESS, acl(4001, 5))
    return root


def _above(root: Path) -> list[Any]:
    return [
        (
            each.stat().st_uid,
            each.stat().st_gid,
            each.stat().st_mode,
            [os.getxattr(each, x) for x in os.listxattr(each)],
        )
        for each in root.parents[:3]
    ]


async def _restore(stores: SetStores, root: Path) -> None:
    async with open_catalogue(stores.another()) as catalogue:
        chosen = catalogue.select(catalogue.moment_at(None))
        await restore_files(catalogue.stores, catalogue, chosen, root, NoProgress(), sync=False)


async def _restore_from_manifest(stores: SetStores, root: Path) -> None:
    await compact(stores.another())
    await _restore(stores, root)


async def _begin_later(stores: SetStores, root: Path) -> None:
    async with open_catalogue(stores.another()) as catalogue:
        with closing(LaterSets(root.parents[3] / "data", catalogue.moment_at(None), "", "")) as later:
            await later.begin(root, catalogue, None)


async def _copy_on_standby(stores: SetStores, root: Path) -> None:
    async def newest() -> Moment:
        return Moment(0, 1)

    place = CopyPlace(root, root.parents[3] / "own", excluding([]))
    copy = FilesCopy(stores.another(), place, newest, NoProgress(), lambda *_, **__: None)
    await copy.update()
    await copy.close()


@pytest.mark.parametrize("restore", [_restore, _restore_from_manifest, _begin_later, _copy_on_standby])
async def test_missing_parents_come_back_and_existing_ones_stay(root: Path, restore: Any) -> None:
    await store_folder(stores := memory_set(), root)
    root.parents[2].chmod(0o711)
    wanted = _above(root)
    shutil.rmtree(root.parents[1])
    await restore(stores, root)
    assert _above(root) == wanted


async def test_parents_are_found_behind_a_link_of_the_new_machine(root: Path, tmp_path: Path) -> None:
    await store_folder(stores := memory_set(), root)
    wanted = _above(root)
    shutil.rmtree(root.parents[1])
    (tmp_path / "home").symlink_to((tmp_path / "home").rename(tmp_path / "disk"))
    await _restore(stores, root)
    assert _above(root) == wanted


async def test_a_change_of_a_parent_is_recorded_while_the_agent_runs(root: Path) -> None:
    async def stored_owner() -> int:
        async with open_catalogue(stores.another()) as catalogue:
            return catalogue.summary.parents[-1].uid

    async with keeping(stores := memory_set(), root):
        os.chown(root.parent, 4005, -1)
        while await stored_owner() == 4001:
            await next_poll()
    assert await stored_owner() == 4005


@pytest.mark.parametrize("home_owner", [4001, 0])
async def test_without_a_record_parents_get_the_owner_of_the_folder_above(tmp_path: Path, home_owner: int) -> None:
    root, written = tmp_path / "home/share/app/uploads", WrittenSet()
    await written.store({b"": FOLDER}, user=b"", uid=4001, mode=0o700)
    root.parents[2].mkdir()
    os.chown(root.parents[2], home_owner, 4011)
    await _restore(written.stores, root)
    assert _above(root)[:2] == [(home_owner, 4011, 0o40755, [])] * 2
    assert bool(guessed_parent_notes(root)) == (home_owner == 0)

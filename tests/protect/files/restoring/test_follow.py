"""A restore into the application's own folder keeps the links of the setting `follow`, and writes behind them."""

import os

import pytest

from tests.support.storage.files import memory_set, store_folder, write_files
from threefold.features.standby.files_copy import FilesCopy
from threefold.features.standby.files_place import CopyPlace
from threefold.kernel.errors import Refused
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.report import discard_event
from threefold.protect.files.restoring.files_restore import restore_files
from threefold.protect.files.sources.file_source import excluding
from threefold.protect.files.sources.folder_source import FolderSource, followed_folders
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import Moment


@pytest.fixture
async def stores(tmp_path, monkeypatch):
    for module in ("files_restore", "sweep"):
        monkeypatch.setattr(f"threefold.protect.files.restoring.{module}.sync_file_system", lambda _: None)
    write_files(tmp_path, {"root/first": b"1", "disk/12/contract": b"signed"})
    (tmp_path / "root/2026").symlink_to(tmp_path / "disk")
    await store_folder(
        stores := memory_set(), tmp_path / "root", source=FolderSource(tmp_path / "root", follow=["2026"])
    )
    (tmp_path / "disk/12/contract").unlink()
    return stores


async def test_a_missing_file_returns_to_the_target(stores, tmp_path):
    root = tmp_path / "root"
    async with open_catalogue(stores) as catalogue:
        chosen, links = catalogue.select(Moment(0, 1)), followed_folders(root, ["2026", "absent"])
        assert (await restore_files(stores, catalogue, chosen, root, NoProgress(), links=links)).complete
    assert (tmp_path / "disk/12/contract").read_bytes() == b"signed"


async def test_a_former_primary_keeps_its_link_and_sets_aside_what_the_stores_lack(stores, tmp_path):
    write_files(tmp_path, {"disk/unconfirmed": b"u"})
    (copy := _copy(stores, tmp_path, "root")).claim()
    await copy.update()
    await copy.close()
    assert (tmp_path / "root/2026").is_symlink()
    assert [each.name for each in (tmp_path / "disk").rglob("*")] == ["12", "contract"]
    assert [each.read_bytes() for each in (tmp_path / "own").rglob("unconfirmed")] == [b"u"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a link to another user")
@pytest.mark.usefixtures("stores")
def test_a_link_of_another_user_than_its_target_is_not_written_through(tmp_path):
    os.lchown(tmp_path / "root/2026", 1234, 1234)
    assert not followed_folders(tmp_path / "root", ["2026"])
    os.chown(tmp_path / "disk", 1234, 1234)
    assert followed_folders(tmp_path / "root", ["2026"]) == {b"2026"}


async def _newest():
    return Moment(0, 1)


def _copy(stores, tmp_path, name, **place):
    place = CopyPlace(tmp_path / name, tmp_path / "own", excluding([]), follow=["2026"], **place)
    return FilesCopy(stores, place, _newest, NoProgress(), discard_event)


@pytest.mark.parametrize("is_restored", [True, False])
async def test_a_copy_never_writes_through_a_link_to_the_live_files(stores, tmp_path, is_restored):
    """The link was restored before `follow` named it, or the other site on this host has the same target."""
    write_files(tmp_path, {"disk/live": b"new upload"})
    (tmp_path / "copy").mkdir()
    copy = _copy(stores, tmp_path, "copy", neighbour=None if is_restored else tmp_path / "root")
    if is_restored:
        copy.claim()
    (tmp_path / "copy/2026").symlink_to(tmp_path / "disk")
    copy.claim()
    await copy.update()
    await copy.close()
    assert sorted(each.name for each in (tmp_path / "disk").rglob("*")) == ["12", "live"]
    assert (tmp_path / "copy/2026/12/contract").read_bytes() == b"signed"


async def test_a_copy_leaves_a_target_alone_that_the_stores_do_not_have_yet(stores, tmp_path):
    write_files(tmp_path, {"disk/live": b"not stored"})
    await store_folder(without_follow := memory_set(), tmp_path / "root")
    (copy := _copy(without_follow, tmp_path, "root")).claim()
    await copy.update()
    await copy.close()
    assert (tmp_path / "root/2026/live").read_bytes() == b"not stored"


async def test_a_former_primary_waits_for_the_volume_behind_its_link(stores, tmp_path):
    (tmp_path / "disk").rename(tmp_path / "unmounted")
    (copy := _copy(stores, tmp_path, "root")).claim()
    with pytest.raises(Refused, match="leads to no folder"):
        await copy.update()
    (tmp_path / "unmounted").rename(tmp_path / "disk")
    await copy.update()
    await copy.close()
    assert (tmp_path / "disk/12/contract").read_bytes() == b"signed"

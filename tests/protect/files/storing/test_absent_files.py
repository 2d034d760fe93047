"""The files of an absent or replaced volume are not deleted. With real mounts."""

import shutil
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.storage.files import doubts, keeping, memory_set, store_folder, stored_contents, write_files
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing import absent_files
from threefold.protect.files.watching.observer import ObservedPrimary
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.compaction import compact

FILES = {f"2026/{n}": b"%d" % n for n in range(30)}


@pytest.fixture
def stores():
    return memory_set()


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


@pytest.fixture
def volume(tmp_path):
    write_files(tmp_path / "volume", FILES)
    return tmp_path / "volume"


@asynccontextmanager
async def after(change, stores, root, *, is_running):
    """Stores the folder, and makes a change while the agent runs, or while it is down."""
    async with keeping(stores, root) as running:
        if is_running:
            change()
            await running.commit()
            yield running
            return
    change()
    async with keeping(stores, root, running.primary) as running:
        yield running


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("where", ["at the root", "above the root", "in the set"])
async def test_an_unmounted_volume_deletes_nothing_also_after_a_restart(
    stores, root, volume, mounts, where, is_running
):
    top = root / "2026" if where == "above the root" else root
    if where == "in the set":
        write_files(root, {f"local/{n}": b"%d" % n for n in range(99)} | {"2026/.keep": b""})
        mounts.bind(volume / "2026", place := root / "2026")
    else:
        mounts.bind(volume, place := root)
    expected = {str(each.relative_to(top)): each.read_bytes() for each in top.rglob("*") if each.is_file()}

    def unmount():
        mounts.remove(place)
        write_files(root, {"2026/tmp/stray": b"s"})

    async with after(unmount, stores, top, is_running=is_running) as running:
        assert "30 stored files are missing" in running.problems["root-missing"]
        moment = await running.commit()
    await compact(stores.another())
    async with keeping(stores, top, running.primary) as running:
        assert list(running.problems) == ["root-missing"]
    assert (await stored_contents(stores)).items() > expected.items()
    for each in (moment, None):
        assert any("30 stored files are missing" in note for note in (await doubts(stores, each)).notes)


async def test_the_hold_ends_when_the_volume_is_back(stores, root, volume, mounts):
    volume.chmod(0o750)
    mounts.bind(volume, root)
    async with after(lambda: mounts.remove(root), stores, root, is_running=False) as running:
        write_files(root, {"tmp/short-lived": b"t"})
        await running.commit()
        (root / "tmp/short-lived").unlink()
        await running.commit()
        async with open_catalogue(stores.another()) as catalogue:
            assert {each.mode for each in catalogue.versions(b"")} == {0o750}
        mounts.bind(volume, root)
        (root / "2026/0").write_bytes(b"changed")
        await running.commit()
        assert not running.problems
        (root / "2026/1").unlink()
        await running.until(lambda: running.keeper.status().files == 29, "the deletion")
        await running.idle()
    assert await stored_contents(stores) == {"2026/0": b"changed", **dict(list(FILES.items())[2:])}
    assert not (await doubts(stores)).notes


async def test_an_upload_that_the_returned_volume_hides_is_kept_until_it_is_copied(stores, root, volume, mounts):
    mounts.bind(volume, root)
    async with after(lambda: mounts.remove(root), stores, root, is_running=True) as running:
        write_files(root, {"contract": b"signed"})
        await running.commit()
        mounts.bind(volume, root)
        await running.commit()
        assert "1 stored file is missing (contract)" in running.problems["root-missing"]
        assert (await stored_contents(stores))["contract"] == b"signed"
        write_files(root, {"contract": b"signed"})
        await running.until(lambda: not running.problems, "the end of the hold")


async def test_the_administrator_accepts_one_change_of_the_volume(stores, root, volume, mounts):
    mounts.bind(volume, root)
    async with after(lambda: mounts.new_disk(root), stores, root, is_running=True) as running:
        write_files(root, {"new": b"n"})
        accept = [running.key_of("root-missing"), "*"]
    async with keeping(stores, root, running.primary, accept=accept) as running:
        assert not running.problems
        assert await stored_contents(stores) == {"new": b"n"}
        running.primary.ahead_us += 5_000_000
        mounts.new_disk(root)
        await running.commit()
        assert running.key_of("root-missing") not in accept


async def test_a_copy_on_another_volume_needs_no_acceptance_unless_a_file_is_missing(stores, root, volume, mounts):
    mounts.bind(volume, root)

    def migrate():
        mounts.new_disk(root)
        write_files(root, FILES)

    async with after(migrate, stores, root, is_running=False) as running:
        assert not running.problems
    migrate()
    (root / "2026/7").unlink()
    async with keeping(stores, root, running.primary) as running:
        assert "1 stored file is missing (2026/7)" in running.problems["root-missing"]
    assert await stored_contents(stores) == FILES


async def test_after_a_failover_a_few_missing_files_are_deletions(stores, root, volume, mounts):
    write_files(root, FILES)
    end = (await store_folder(stores, root)).end
    (volume / "2026/7").unlink()
    mounts.bind(volume, root)
    async with keeping(stores, root, ObservedPrimary(stores.clock, 0, 2, ((1, end),), end + 50)) as running:
        assert not running.problems
    assert len(await stored_contents(stores)) == 29


@pytest.mark.parametrize("again", [False, True], ids=["removed", "created again"])
async def test_a_removed_root_deletes_nothing(stores, volume, again):
    def remove():
        shutil.rmtree(volume)
        write_files(volume, {"tmp/a": b"a"} if again else {})

    async with after(remove, stores, volume, is_running=False) as running:
        assert "30 stored files" in running.problems["root-missing"]
    assert (await stored_contents(stores)).items() >= FILES.items()


async def test_a_moment_before_the_agent_has_found_the_volume_absent_is_in_doubt(stores, root, volume, mounts):
    mounts.bind(volume, root)
    moment = replace(await store_folder(stores, root), at=stores.clock.now())
    mounts.remove(root)
    await store_folder(stores, root, ObservedPrimary(stores.clock, 0, 1, (), moment.end, ahead_us=5_000_000))
    assert "30 stored files are missing" in (await doubts(stores, moment)).notes[-1]


async def test_the_last_file_of_the_same_folder_can_be_deleted(stores, root):
    write_files(root, {"only": b"1"})
    async with after((root / "only").unlink, stores, root, is_running=False) as running:
        assert not running.problems
    assert await stored_contents(stores) == {}


async def test_without_a_usable_identity_an_empty_folder_deletes_nothing(stores, volume, monkeypatch):
    monkeypatch.setattr(absent_files, "identify", lambda _: "0:1:0")
    async with after(lambda: shutil.rmtree(volume / "2026"), stores, volume, is_running=False) as running:
        assert "root-missing" in running.problems
    assert await stored_contents(stores) == FILES


async def test_an_unmounted_file_is_not_replaced_by_its_empty_mount_point(stores, root, tmp_path, mounts):
    write_files(tmp_path, {"root/key": b"", "on the host": b"secret"})
    mounts.bind(tmp_path / "on the host", root / "key")
    async with after(lambda: mounts.remove(root / "key"), stores, root, is_running=True) as running:
        assert "root-missing" in running.problems
    assert await stored_contents(stores) == {"key": b"secret"}


async def test_a_volume_that_goes_during_a_scan_deletes_nothing(stores, root, volume, mounts, monkeypatch):
    mounts.bind(volume, root)
    await store_folder(stores, root)
    review = absent_files.Absence.review

    def then_unmount(self, walk):
        review(self, walk)
        if mounts.places:
            mounts.remove(root)

    monkeypatch.setattr(absent_files.Absence, "review", then_unmount)
    async with keeping(stores, root, waits=False, scan_s=0.01) as running:
        await running.until(lambda: "root-missing" in running.problems, "the next scan")
    assert await stored_contents(stores) == FILES


async def test_the_absent_target_of_a_followed_link_deletes_nothing(stores, root, volume):
    (root / "disk").symlink_to(volume)
    async with keeping(stores, root, source=FolderSource(root, follow=["disk"])) as running:
        volume.rename(volume.with_name("away"))
        await running.commit()
        assert running.problems["root-missing"].endswith("disk is missing; the stores keep its 30 stored files")
    assert len(await stored_contents(stores)) == 30


async def test_the_warning_about_a_mass_change_lasts_until_it_is_accepted(stores, volume):
    async with after(lambda: shutil.rmtree(volume / "2026"), stores, volume, is_running=True) as running:
        key = running.key_of("mass-change")
    running.primary.ahead_us += 3 * 86_400_000_000
    async with keeping(stores, volume, running.primary) as running:
        assert running.key_of("mass-change") == key
    for accept in ([key], []):
        async with keeping(stores, volume, running.primary, accept=accept) as running:
            assert not running.problems


async def test_a_recovery_names_the_earlier_moment_with_far_more_files(stores, volume):
    write_files(volume, {"kept": b"k"})
    async with keeping(stores, volume) as running:
        (volume / "2026").rename(volume / "moved")
        moved = await running.commit()
        running.primary.ahead_us += 1_000_000
        shutil.rmtree(volume / "moved")
        await running.commit()
        last = await running.commit()
    later = last.at + timedelta(minutes=2)
    found = await doubts(stores, replace(last, at=None, committed_at=later), restored=1)
    assert "30 files were deleted shortly before this moment" in found.notes[0]
    async with open_catalogue(stores) as catalogue:
        earlier = catalogue.moment_at(found.fuller_at)
    assert len(await stored_contents(stores, earlier)) == 31
    assert (await doubts(stores, replace(moved, committed_at=None), restored=31)).fuller_at is None

"""A standby's copy of a set follows the stores, and destroys nothing that only its folder has."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.files import keeping, memory_set, write_files
from tests.support.storage.written_versions import BEGAN, FOLDER, MTIME_NS, Link, WrittenSet, found_in
from tests.support.waiting import until
from threefold.features.standby import files_copy
from threefold.features.standby.files_copy import FilesCopy, FilesCopyState
from threefold.features.standby.files_place import CopyPlace
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.output.progress import NoProgress
from threefold.protect.files.restoring import restore_room
from threefold.protect.files.restoring.files_restore import restore_files
from threefold.protect.files.restoring.writer import TargetWriter
from threefold.protect.files.sources.file_source import excluding
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Moment

FIRST: Any = {b"": FOLDER, b"a": FOLDER, b"a/1": b"one", b"a-\xff": b"odd", b"link": Link(b"a/1")}


class Site:
    def __init__(self, folder: Path) -> None:
        self.written, self.folder, self.root = WrittenSet(), folder, folder / "docs"
        self.moment = Moment(0, 1)
        self.fetched: list[int] = []
        self.copies: list[FilesCopy] = []

    def start(self) -> FilesCopy:
        """The copy as a new agent has it."""

        async def newest() -> Moment:
            return self.moment

        def report(_: str, **facts: Any) -> None:
            self.fetched += [facts["fetched"]] if "fetched" in facts else []

        place = CopyPlace(self.root, self.folder / "own", excluding(["*.cache"]))
        self.copies.append(FilesCopy(self.written.stores, place, newest, NoProgress(), report))
        return self.copies[-1]

    def kept(self) -> dict[bytes, Any]:
        (aside,) = self.folder.glob("own/docs.kept/*")
        return {path: each for path, each in found_in(aside).items() if each is not FOLDER}

    def write(self, path: str, content: bytes) -> None:
        """With the time of the stored versions."""
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_bytes(content)
        os.utime(self.root / path, ns=(MTIME_NS, MTIME_NS))


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    here = Site(tmp_path)
    yield here
    for copy in here.copies:
        await copy.close()


async def test_it_follows_changes_and_fetches_nothing_again_after_a_restart(site: Site) -> None:
    site.written.stores, source = memory_set("docs"), site.folder / "source"
    copy = site.start()
    await copy.update()
    assert (copy.state, copy.fault) == (FilesCopyState.NOT_STORED, None)
    write_files(source, {"a/1": b"one", "b/1": b"old"})
    async with keeping(site.written.stores, source) as agent:
        await copy.update()
        assert found_in(site.root) == found_in(source)
        (source / "b").rename(source / "c")
        write_files(source, {"a/1": b"changed"})
        await agent.commit()
    await copy.update()
    assert found_in(site.root) == found_in(source)
    await site.start().update()
    assert site.fetched == [6, 0]  # by the two comparisons of the whole copy
    assert not copy.facts()["kept"]


async def test_a_file_that_a_power_failure_has_damaged_is_fetched_again(site: Site) -> None:
    await site.written.store(FIRST)
    await site.start().update()
    site.write("a/1", b"\0\0\0")
    await site.start().update()
    assert found_in(site.root) == FIRST


@pytest.mark.parametrize("other_disk", [False, True])
async def test_a_used_folder_needs_permission_and_its_own_files_are_set_aside(
    site: Site, monkeypatch: pytest.MonkeyPatch, other_disk: bool
) -> None:
    await site.written.store({**FIRST, b"deleted": b"stored", b"lost": b"not restored at the other site"})
    await site.written.store({b"lost": None}, watched=False)
    await site.written.store({b"deleted": None})
    own = {"a/1": b"changed here", "new/upload": b"unconfirmed", "link/below": b"in a replaced folder"}
    own["lost"] = b"not restored at the other site"
    for path, content in {**own, "deleted": b"stored", "new/page.cache": b"excluded"}.items():
        site.write(path, content)
    before, copy = found_in(site.root), site.start()
    with pytest.raises(Refused, match="is not a standby's copy"):
        await copy.update()
    assert found_in(site.root) == before

    if other_disk:
        monkeypatch.setattr(os, "rename", _within_one_folder(os.rename))
    copy.claim()
    await copy.update()
    assert found_in(site.root) == {**FIRST, b"new": FOLDER, b"new/page.cache": b"excluded"}
    assert site.kept() == {path.encode(): content for path, content in own.items()}

    await copy.hand_over()
    with pytest.raises(Refused):
        await site.start().update()


async def test_a_failback_does_not_read_the_files_again(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other site's agent has recorded them after they were written here."""
    site.write("old", b"same")
    (site.root / "old").chmod(0o640)
    changed_ns = (site.root / "old").stat().st_ctime_ns
    await site.written.store({b"": FOLDER, b"old": b"same"}, changed_us=changed_ns // 1000 + 1)
    await until(
        lambda: (site.folder / "now").touch() or (site.folder / "now").stat().st_ctime_ns > changed_ns + 1000,
        "a later time",
    )
    monkeypatch.setattr(files_copy, "_CTIME_LAG_NS", 0)
    copy = site.start()
    copy.claim()
    await copy.update()
    monkeypatch.delattr(TargetWriter, "_differing")
    await copy.complete(site.moment)
    assert not copy.problems


def _within_one_folder(rename: Callable[..., None]) -> Callable[..., None]:
    def limited(*paths: Any, **folders: Any) -> None:
        if "dst_dir_fd" not in folders:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        rename(*paths, **folders)

    return limited


async def test_files_of_an_abandoned_history_are_set_aside(site: Site) -> None:
    await site.written.store(FIRST)
    await site.written.store({b"a/1": b"after the fork", b"later": b"too"})
    await site.start().update()
    site.moment = Moment(0, 2, forks=((1, 1),))
    await site.start().update()
    assert found_in(site.root) == FIRST
    assert site.kept() == {b"a/1": b"after the fork", b"later": b"too"}


async def test_completion_repairs_the_copy_ends_with_the_log_and_lists_lost_files(site: Site) -> None:
    await site.written.store(FIRST)
    copy = site.start()
    await copy.update()
    await site.written.store({b"last": b"confirmed", b"lost": b"damaged everywhere"})
    await site.written.store({b"a-\xff": b"beyond the log's end"})
    await site.written.damage(b"damaged everywhere")
    (site.root / "a/1").unlink()
    await copy.complete(Moment(0, 1, end=2, committed=2, committed_at=BEGAN))
    assert found_in(site.root) == {**FIRST, b"last": b"confirmed"}
    assert [each.partition(":")[0] for each in copy.problems] == ["lost"]


async def test_a_change_in_the_stores_destroys_nothing_that_only_the_copy_has(site: Site) -> None:
    site.written.stores, source = memory_set("docs"), site.folder / "source"
    write_files(source, {"gone/1": b"one", "gone/in/2": b"two", "key": b"old", "became-link/3": b"three"})
    own = {"gone/upload": b"at the wrong site", "key": b"written here", "new": b"where a folder comes"}
    copy = site.start()
    async with keeping(site.written.stores, source) as agent:
        await copy.update()
        for path, content in {**own, "gone/page.cache": b"excluded"}.items():
            site.write(path, content)
        shutil.rmtree(source / "gone")
        shutil.rmtree(source / "became-link")
        (source / "became-link").symlink_to("new")
        write_files(source, {"key": b"rotated", "new/3": b"four"})
        await agent.commit()
    await copy.update()
    assert len(site.fetched) == 1  # the copy was not compared as a whole again
    assert found_in(site.root) == {**found_in(source), b"gone": FOLDER, b"gone/page.cache": b"excluded"}
    assert site.kept() == {path.encode(): content for path, content in own.items()}


async def test_completion_does_not_give_up_a_file_while_the_stores_are_away(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def silent(*_: Any, **__: Any) -> Any:
        raise Unavailable("too few stores answer")

    async def outage(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(site.written.stores.reader, "read", silent)
        monkeypatch.setattr(Catalogue, "refresh", silent)
        return await restore_files(*arguments, **options)

    await site.written.store(FIRST)
    monkeypatch.setattr(files_copy, "restore_files", outage)
    with pytest.raises(Unavailable):
        await site.start().complete(site.moment)


@pytest.mark.parametrize(("mode", "warned"), [(0o755, True), (0o750, False)])
async def test_a_copy_that_all_users_can_enter_is_reported(tmp_path: Path, mode: int, warned: bool) -> None:
    written, events = WrittenSet(), []
    await written.store({b"": FOLDER}, mode=0o755)
    tmp_path.chmod(mode)

    async def newest() -> Moment:
        return Moment(0, 1)

    place = CopyPlace(tmp_path / "docs", tmp_path, excluding([]))
    copy = FilesCopy(written.stores, place, newest, NoProgress(), lambda event, **_: events.append(event))
    await copy.update()
    await copy.close()
    assert ("other users may be able to read the copy" in events) == warned


async def test_the_default_folder_of_the_copies_is_private(tmp_path: Path) -> None:
    """A private parent folder may be all that protects the original of a key file."""
    folder = tmp_path / "data.files"
    assert await _copy_into(folder, "keys", os.geteuid(), os.getegid()) == ["files compared"]
    assert folder.stat().st_mode & 0o777 == 0o700


@pytest.mark.skipif(os.geteuid() != 0, reason="only root restores owners")
@pytest.mark.parametrize("owner", [0, 54321])
async def test_root_admits_the_group_of_the_application(tmp_path: Path, owner: int) -> None:
    folder = tmp_path / "data.files"
    for name in ("docs", "keys"):
        assert await _copy_into(folder, name, owner, 54321) == ["files compared"]
    assert "the application may be unable to reach the copy" in await _copy_into(folder, "other", 54322, 54322)
    found = folder.stat()
    assert (found.st_uid, found.st_gid, found.st_mode & 0o777) == (0, 54321, 0o750)


async def _copy_into(folder: Path, name: str, uid: int, gid: int) -> list[str]:
    """Returns the reported events."""
    written, events = WrittenSet(), []
    await written.store({b"": FOLDER}, mode=0o755, uid=uid, gid=gid)

    async def newest() -> Moment:
        return Moment(0, 1)

    place = CopyPlace(folder / name, folder, excluding([]))
    copy = FilesCopy(written.stores, place, newest, NoProgress(), lambda event, **_: events.append(event))
    await copy.update()
    await copy.close()
    return events


async def test_a_full_disk_blocks_a_switch_and_the_files_that_fit_still_follow(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = [50_000]
    for module in (restore_room, files_copy):
        monkeypatch.setattr(module, "free_bytes", lambda _: free[0])
    await site.written.store({b"": FOLDER, b"large": os.urandom(100_000)})
    copy = site.start()
    for step in (copy.update, copy.update, lambda: copy.complete(site.moment)):
        await site.written.store({b"small": (content := os.urandom(5))})
        with pytest.raises(Unavailable, match="is full: it has no room for 1 file"):
            await step()
        assert found_in(site.root) == {b"": FOLDER, b"small": content}
    free[0] = 500_000
    await copy.update()
    assert (copy.fault, copy.problems, (site.root / "large").exists()) == (None, [], True)

"""Writes that reach a file of the set through another name, or through none. A commit waits for each of them."""

import os

import pytest

from tests.support.storage.files import keeping, memory_set, stored_contents, write_files
from threefold.protect.files.storing.stored import StoredFiles
from threefold.protect.files.watching import inotify_watches
from threefold.storage.files.catalogue import open_catalogue


@pytest.fixture
def stores():
    return memory_set()


@pytest.fixture
def root(tmp_path):
    write_files(tmp_path, {"root/a": b"one", "outside/file": b"one"})
    return tmp_path / "root"


@pytest.mark.parametrize("has_watches", [True, False])
@pytest.mark.parametrize("linked", ["before the start", "later"])
async def test_all_names_of_a_changed_hard_link_are_stored(stores, root, monkeypatch, linked, has_watches):
    if not has_watches:
        monkeypatch.setattr(inotify_watches.FileWatches, "add", lambda *_, **__: None)
    (root / "folder").mkdir()
    if linked == "before the start":
        (root / "folder/b").hardlink_to(root / "a")
    async with keeping(stores, root) as running:
        if linked == "later":
            (root / "folder/b").hardlink_to(root / "a")
            await running.commit()
        write_files(root, {"folder/b": b"two"})
        assert await stored_contents(stores, await running.commit()) == {"a": b"two", "folder/b": b"two"}
        write_files(root, {"folder/b": b"three"})
        (root / "folder/b").unlink()
        await running.commit()
    assert await stored_contents(stores) == {"a": b"three"}


async def test_a_further_name_does_not_store_the_others_again(stores, root):
    async with keeping(stores, root) as running:
        for number in range(5):
            (root / f"{number}").hardlink_to(root / "a")
            await running.commit()
    async with open_catalogue(stores) as catalogue:
        assert len(catalogue.versions(b"a")) == 1


async def test_a_further_one_of_many_names_does_not_examine_the_others(stores, root, monkeypatch):
    monkeypatch.setattr(inotify_watches.FileWatches, "add", lambda *_, **__: None)
    for number in range(60):
        (root / f"old{number}").hardlink_to(root / "a")
    searches = []
    with_inode = StoredFiles.with_inode
    monkeypatch.setattr(StoredFiles, "with_inode", lambda *given: searches.append(given) or with_inode(*given))
    async with keeping(stores, root) as running:
        for number in range(5):
            (root / f"new{number}").hardlink_to(root / "a")
            (root / f"old{number}").unlink()
            await running.commit()
        assert len(searches) == 1

        (root / "last").hardlink_to(root / "a")
        (root / "last").write_bytes(b"changed")
        await running.commit()
    assert set((await stored_contents(stores)).values()) == {b"changed"}


@pytest.mark.parametrize("how", ["a hard link", "a mounted file"])
async def test_a_write_through_a_path_outside_the_set(stores, root, tmp_path, mounts, monkeypatch, how):
    monkeypatch.setattr(inotify_watches, "_MAX_RECENT", 0)
    if how == "a hard link":
        (root / "b").hardlink_to(tmp_path / "outside/file")
    else:
        (root / "b").touch()
        mounts.bind(tmp_path / "outside/file", root / "b")
    async with keeping(stores, root) as running:
        for path, content in ((tmp_path / "outside/file", b"two"), (root / "b", b"three")):
            path.write_bytes(content)
            assert (await stored_contents(stores, await running.commit()))["b"] == content


@pytest.mark.parametrize("opened_in", ["root", "outside"])
@pytest.mark.parametrize("name", ["upload", "new/folder/upload"])
async def test_a_write_through_o_tmpfile_after_its_link(stores, root, tmp_path, opened_in, name):
    async with keeping(stores, root) as running:
        with os.fdopen(os.open(tmp_path / opened_in, os.O_TMPFILE | os.O_WRONLY), "wb", buffering=0) as file:
            file.write(b"first half")
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            descriptors = os.open("/proc/self/fd", os.O_DIRECTORY)
            os.link(str(file.fileno()), root / name, src_dir_fd=descriptors)
            os.close(descriptors)
            await running.commit()
            file.write(b", second half")
        assert (await stored_contents(stores, await running.commit()))[name] == b"first half, second half"

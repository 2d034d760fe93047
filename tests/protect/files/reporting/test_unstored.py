"""What the agent does not store, and how a recovery learns the names."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.storage.files import keeping, memory_set, store_folder, stored_contents, write_files
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing import change_intake, keeper
from threefold.protect.files.watching import observer
from threefold.protect.files.wiring.files_secrets import all_excluded, store_keys, withheld
from threefold.settings.sections.store_section import Store
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.compaction import compact
from threefold.storage.files.set_stores import SetStores

KEY = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"


async def _unstored(stores: SetStores) -> dict[str, str]:
    async with open_catalogue(stores.another()) as catalogue:
        return {each.path: each.reason for each in catalogue.unstored(catalogue.moment_at(None))}


async def test_large_special_and_open_files_are_named_until_they_are_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stores = memory_set()
    monkeypatch.setattr(change_intake, "ROUND_BYTES", 10)
    monkeypatch.setattr(keeper, "ROUND_BYTES", 10)
    monkeypatch.setattr(observer, "_NAMED_OPEN_S", 0)
    write_files(tmp_path, {"first": b"1", "log": b""})
    os.mkfifo(tmp_path / "pipe")
    async with keeping(stores, tmp_path, max_wait_s=0.1) as running:
        with (tmp_path / "log").open("ab", buffering=0) as log, monkeypatch.context() as stalled:
            stalled.setattr(keeper.Keeper, "_take_backlog", lambda _: asyncio.to_thread(list))
            stalled.setattr(keeper.Keeper, "_store_part", lambda *_: asyncio.Event().wait())
            log.write(b"line")
            for name in ("video", "video 2"):
                write_files(tmp_path, {name: bytes(100)})
                await running.commit()
            await compact(stores.another())
            named = await _unstored(stores)
            assert list(named) == ["video", "video 2", "log", "pipe"]
            assert ("too slow" in named["video"], "still open" in named["log"]) == (True, True)
        (tmp_path / "pipe").unlink()
        await running.idle()
    assert await _unstored(stores) == {}


def _settings(folder: Path) -> Any:
    store = Store(name="S1", url="s3://dr", access_key_id="env:ID", secret_access_key="file:secrets/S1[1].key")
    return SimpleNamespace(
        folder=folder, store=[store], keys=SimpleNamespace(master="file:keys/master.key"),
        system=SimpleNamespace(name="shop"), path=folder.joinpath, secret=lambda _: KEY,
        secret_bytes=lambda _: KEY.encode(),
    )  # fmt: skip


@pytest.mark.parametrize(
    ("folders", "left_out"),
    [("keys storage run log", ["d[r]"]), ("keys storage log", ["d[r]/secrets/S1[1].key", "d[r]/threefold.env"])],
    ids=["the folder of init", "the application's folder"],
)
async def test_no_key_of_a_store_is_stored(tmp_path: Path, folders: str, left_out: list[str]) -> None:
    stores, settings, files = memory_set(), _settings(tmp_path / "d[r]"), SimpleNamespace(exclude=(), follow=())
    own = {"d[r]/threefold.env": b"ID=1", "d[r]/secrets/other": b"2", "d[r]/storage/a": b"3", "linked.key": b"4"}
    write_files(tmp_path, own | {".env": f"APP=1\nS3={KEY}\n".encode(), "offer": b"5"})
    for name in folders.split():
        (tmp_path / "d[r]" / name).mkdir(exist_ok=True)
    (tmp_path / "d[r]/secrets/S1[1].key").symlink_to(tmp_path / "linked.key")
    secret, exclude = withheld(settings, files, tmp_path), all_excluded(settings, files, tmp_path)
    new_keys = ("S4.secret", ".S4.secret.new", "shop.S12.passphrase")  # of a replacement, which the agent does not know
    write_files(tmp_path, {f"d[r]/secrets/{name}": b"6" for name in new_keys})
    source = FolderSource(tmp_path, exclude, withheld=secret, store_keys=store_keys(settings))
    await store_folder(stores, tmp_path, source=source)
    assert set(await stored_contents(stores)) == {
        "offer",
        *([] if "run" in folders else ["d[r]/storage/a", "d[r]/secrets/other"]),
    }
    named = await _unstored(stores)
    assert named.pop(".env") == "it contains the secret key of store S1"
    assert set(named) == {*left_out, "linked.key"}


def test_secrets_behind_a_followed_link_are_left_out(tmp_path: Path) -> None:
    write_files(tmp_path, {"disk/dr/threefold.env": b"ID=1", "set/offer": b"2"})
    (tmp_path / "set/more").symlink_to(tmp_path / "disk")
    files = SimpleNamespace(exclude=(), follow=("more",))
    assert "more/dr/threefold.env" in withheld(_settings(tmp_path / "disk/dr"), files, tmp_path / "set")


@pytest.mark.parametrize(("url", "found"), [("s3://dr", {KEY.encode(): "S1"}), ("gs://dr", {})])
def test_a_key_in_the_environment_counts_only_for_its_kind_of_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, url: str, found: dict[bytes, str]
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", KEY)
    settings = _settings(tmp_path)
    settings.store = [Store(name="S1", url=url)]
    assert store_keys(settings) == found

"""A file that was deleted shortly before a moment comes back only if a row can need it."""

from __future__ import annotations

import shutil
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from tests.support.storage.files import contents, keeping, memory_set, write_files
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.protect.files.rows.references import ReferencedFolder
from threefold.protect.files.watching.observer import ObservedPrimary
from threefold.recover.files.erased_files import AskRows, leave_out_erased
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import Moment, RecoveryRecord
from threefold.storage.files.set_stores import SetStores

FILES = {"kept": b"0", "ada/passport": b"1", "bob/offer": b"2", "bob/erased": b"3"}


@pytest.fixture
def stores() -> SetStores:
    return memory_set()


@pytest.fixture
def root(tmp_path: Path) -> Path:
    write_files(tmp_path / "root", FILES)
    (tmp_path / "root/current").symlink_to("bob")
    return tmp_path / "root"


def _erase(root: Path) -> None:
    shutil.rmtree(root / "ada")
    shutil.rmtree(root / "bob")


def _rows(*paths: str, are_all: bool = True) -> AskRows:
    async def ask(name: str, folder: ReferencedFolder) -> bool:
        for path in paths:
            folder.resolve(path.encode())
        return are_all

    return ask


async def _given(stores: SetStores, moment: Moment, ask_rows: AskRows | None = None) -> set[str]:
    async with open_catalogue(stores.another()) as catalogue:
        await leave_out_erased(catalogue, moment, "/srv/uploads", ask_rows)
        return {version.path.decode() for version, _ in catalogue.select(moment)} - {"", "kept", "current"}


ALL = {"ada", "ada/passport", "bob", "bob/offer", "bob/erased"}


@pytest.mark.parametrize("commit_follows", [False, True])
async def test_the_rows_decide(stores: SetStores, root: Path, commit_follows: bool) -> None:
    async with keeping(stores, root) as running:
        moment = await running.commit()
        _erase(root)
        await running.idle()
        if commit_follows:
            moment = await running.commit()
    moment = replace(moment, at=None)
    assert await _given(stores, moment, _rows("kept")) == set()
    for spelling in ("bob/offer", "./bob//offer", "/srv/uploads/bob/offer", "current/offer"):
        assert await _given(stores, moment, _rows(spelling)) == {"bob", "bob/offer"}
    assert await _given(stores, moment, _rows("kept", are_all=False)) == ALL


async def test_without_rows_a_minute_of_further_life_decides(stores: SetStores, root: Path) -> None:
    async with keeping(stores, root) as running:
        last_commit = await running.commit()
        end = replace(last_commit, at=None)
        _erase(root)
        await running.idle()
        assert await _given(stores, end) == ALL
        assert await _given(stores, replace(last_commit, at=last_commit.at + timedelta(seconds=50))) == ALL
        assert await _given(stores, replace(last_commit, at=last_commit.at + timedelta(hours=1))) == set()

        running.primary.ahead_us += 61_000_000

        async def stay_deleted() -> bool:
            return not await _given(stores, end)

        await until(stay_deleted, "the agent's entry")
        running.send_wal()  # of commits that the recovery lacks
        await running.keeper.record_stop()
    assert await _given(stores, end) == ALL


async def test_without_rows_a_mass_deletion_comes_back(stores: SetStores, root: Path) -> None:
    write_files(root, {f"ada/{number}": b"%d" % number for number in range(10, 40)})
    async with keeping(stores, root) as running:
        moment = await running.commit()
        _erase(root)
        await running.until(lambda: "mass-change" in running.problems, "the finding")
        await running.keeper.record_stop()
    assert await _given(stores, replace(moment, at=moment.at + timedelta(hours=1))) > ALL


async def test_the_next_agent_does_not_miss_what_was_left_out(stores: SetStores, root: Path, tmp_path: Path) -> None:
    write_files(root, {f"ada/{number}": b"%d" % number for number in range(10, 40)})
    async with keeping(stores, root) as running:
        _erase(root)
        moment = replace(await running.commit(), at=None)
    recovered = shutil.copytree(root, tmp_path / "recovered", symlinks=True)
    clock = SystemClock()
    record = RecoveryRecord("server", 2, clock.now(), moment)
    primary = ObservedPrimary(clock, 0, 2, ((1, moment.end),), moment.end + 100, recoveries=(record,))
    async with keeping(stores, recovered, primary) as running:
        await running.commit()
        await running.keeper.record_stop()
        assert running.problems == {}
    async with open_catalogue(stores.another()) as catalogue:
        assert await contents(catalogue) == {"kept": b"0"}

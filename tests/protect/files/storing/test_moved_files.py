"""Many files that move are no mass change."""

from __future__ import annotations

import os
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from tests.support.storage.files import doubts, keeping, memory_set, store_folder, write_files

FILES = {f"{number}.pdf": os.urandom(100) for number in range(80)}


@pytest.fixture
def stores():
    return memory_set()


def _move(root: Path, names) -> None:
    (root / "2026").mkdir()
    for name in names:
        (root / name).rename(root / "2026" / name)


@pytest.mark.parametrize("content", [b"", b"the same form"])
async def test_equal_files_move_too(stores, tmp_path, content):
    write_files(tmp_path, dict.fromkeys(FILES, content))
    async with keeping(stores, tmp_path) as running:
        _move(tmp_path, FILES)
        await running.idle()
        await running.keeper.record_stop()
        assert running.problems == {}


async def test_a_recovery_offers_no_state_in_which_moved_files_count_twice(stores, tmp_path):
    write_files(tmp_path, FILES)
    await store_folder(stores, tmp_path)
    _move(tmp_path, FILES)
    moment = await store_folder(stores, tmp_path)  # its scan dates the deletions later than the arrivals
    later = replace(moment, committed=moment.end + 1, committed_at=moment.committed_at + timedelta(hours=1))
    assert (await doubts(stores, later, restored=len(FILES))).fuller_at is None

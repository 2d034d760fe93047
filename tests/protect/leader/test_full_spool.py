"""A spool that is full from its beginning, while the stores come back."""

import asyncio
import errno
import os
from types import SimpleNamespace

import pytest

from tests.support.storage.stored_data import KEYRING
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.leader.spool_manager import MAX_FRAME_BYTES, SpoolLocation, SpoolManager


@pytest.mark.parametrize("frames_that_fit", [0, 1])
async def test_the_log_takes_over_from_a_spool_that_could_not_take_the_unsettled_wal(tmp_path, frames_that_fit) -> None:
    wal, events = bytes(2 * MAX_FRAME_BYTES), []
    appender = SimpleNamespace(settled=Lsn(8), received=Lsn(8 + len(wal)), unsettled_wal=lambda: wal)
    place = SpoolLocation(tmp_path / "spool", frames_that_fit * MAX_FRAME_BYTES + 1000)
    manager = SpoolManager(
        place, {}, KEYRING, SystemClock(), lambda event, **_: events.append(event), host="a", switch=0
    )
    manager.adopt(appender, fits=True)
    feeding = asyncio.create_task(manager.feed(SimpleNamespace(appender=appender), lambda: True))
    beginning = asyncio.create_task(manager.begin(7, 1, 1, appender))
    await until(lambda: events, "a full spool")
    appender.settled = appender.received
    if not frames_that_fit:
        assert await manager.keep(b"more WAL") == b"more WAL"
    await beginning
    assert (manager.active, manager.spool, manager.kept, feeding.done()) == (False, None, None, False)
    await cancel_and_wait(feeding)


async def test_commits_wait_and_no_file_is_left_if_the_spool_cannot_be_created(tmp_path, monkeypatch) -> None:
    def full(_descriptor) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    events = []
    appender = SimpleNamespace(settled=Lsn(8), received=Lsn(11), unsettled_wal=lambda: b"WAL")
    place = SpoolLocation(tmp_path / "spool", MAX_FRAME_BYTES)
    manager = SpoolManager(
        place, {}, KEYRING, SystemClock(), lambda event, **_: events.append(event), host="a", switch=0
    )
    monkeypatch.setattr(os, "fsync", full)
    for _ in range(2):
        await manager.begin(7, 1, 1, appender)
    assert (manager.active, manager.kept, list(tmp_path.iterdir())) == (False, None, [])
    assert events == ["the spool takes no more: saves wait"]

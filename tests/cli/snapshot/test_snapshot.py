"""When `threefold snapshot` may report that the log of a snapshot is safe."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import SystemIdentity
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.snapshot import settled as module

NO_KEY: Any = None


@pytest.mark.parametrize(("system", "timeline", "safe"), [(7, 1, True), (8, 1, False), (7, 2, False)])
async def test_only_a_leader_of_the_same_timeline_counts(
    monkeypatch: pytest.MonkeyPatch, system: int, timeline: int, safe: bool
) -> None:
    """The position of a leader on another timeline does not include this PostgreSQL's WAL."""

    async def leader(*_: Any) -> Any:
        return SimpleNamespace(epoch=1, beat=1, settled=Lsn(100), system_identifier=system, timeline=timeline, part=2)

    monkeypatch.setattr(module, "read_leader", leader)
    waiting = module.until_settled({}, NO_KEY, SystemClock(), SystemIdentity(7, 1, Lsn(90)), Lsn(90))
    if safe:
        assert await waiting == 2
    else:
        with pytest.raises(Refused):
            await waiting


async def test_a_new_part_does_not_contain_the_log_of_the_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    before = SimpleNamespace(
        epoch=1,
        beat=1,
        settled=Lsn(100),
        system_identifier=7,
        timeline=1,
        part=0,
        waits_for_line=False,
        is_sparse=False,
    )
    beacons = [before, before, SimpleNamespace(**{**vars(before), "epoch": 2, "part": 1})]

    async def leader(*_: Any) -> Any:
        return beacons.pop(0)

    monkeypatch.setattr(module, "read_leader", leader)
    monkeypatch.setattr(module, "_FIRST_POLL_S", 0.0)
    with pytest.raises(Unavailable, match="new part"):
        await module.until_settled(
            {}, NO_KEY, SystemClock(), SystemIdentity(7, 1, Lsn(90)), Lsn(90), before=cast("LeaderStatus", before)
        )
    assert not beacons  # the beacon from before the base backup was ignored


@pytest.mark.usefixtures("virtual_time")
async def test_an_unreadable_beacon_is_not_a_stopped_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "read_leader", AsyncMock(return_value=None))
    with pytest.raises(Unavailable, match="it is unknown"):
        await module.until_settled({}, NO_KEY, SystemClock(), SystemIdentity(7, 1, Lsn(90)), Lsn(90), before=Mock())

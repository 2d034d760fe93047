"""A recovery to a time that has just passed relies on the leader's beacons only as far as they reach."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from tests.support.failover.samples import leader_status
from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.protect.primary.commit_wait import CommitReport, Effect, commit_finding
from threefold.protect.reports.leader_beacon import PERIOD_S, LeaderStatus, write_leader
from threefold.recover.before.first_questions import protected_server
from threefold.recover.plan.targets import Time
from threefold.recover.point.point_search import PointSearch

pytestmark = pytest.mark.usefixtures("virtual_time")

_DO_NOT_WAIT = CommitReport((commit_finding(Effect.UNCONFIRMED, "commits do not wait for the stores"),))


async def _write(parts: Any, status: LeaderStatus, after_s: float = 0) -> None:
    await parts.clock.sleep(after_s)
    await write_leader(parts.stores, status, parts.keyring, parts.clock)


@pytest.mark.parametrize("lives", [True, False])
@pytest.mark.parametrize("change", [{"durability": "async"}, {"commits": _DO_NOT_WAIT}])
async def test_a_recovery_waits_for_the_beacon_that_covers_its_time_if_commits_do_not_wait(
    change: dict[str, Any], lives: bool
) -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    parts = SimpleNamespace(stores=stores, keyring=Keyring(bytes(32)), clock=SystemClock(), settings=Mock(source=None))
    at = parts.clock.now()
    last = leader_status(at=at.isoformat(), received=Lsn(0x6000), **change)
    following = replace(last, beat=last.beat + 1, at=(at + timedelta(seconds=PERIOD_S)).isoformat())
    await _write(parts, last)
    target = Time(at + timedelta(seconds=1.5))
    finder = PointSearch(SimpleNamespace(clock=parts.clock), {}, NoProgress(), None, target, protected_server(parts))
    report, _ = await asyncio.gather(
        finder._report_for(target.at), _write(parts, following if lives else last, PERIOD_S)
    )
    assert (report.at >= target.at, report.confirms_early, report.confirmed) == (lives, True, last.received)

"""When the leader takes a snapshot for [snapshot] max_replay, over days of virtual time."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from pydantic import ValidationError

from tests.support.statuses import status_of
from tests.support.storage.replay_inputs import MB16
from tests.support.waiting import delay
from threefold.host.serving import extra_snapshots
from threefold.host.serving.extra_snapshots import LogBound
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.recover.estimate.estimate import DEFAULT_RATES, Rate, Rates
from threefold.settings.sections.snapshot_sections import SnapshotSection
from threefold.storage.vault.manifest import Summary

pytestmark = pytest.mark.usefixtures("virtual_time", "rare_polls")
CLOCK = SystemClock()
LEADER = status_of().leader
HOUR, DAY, GB = 3600, 86400, 10**9
LIMIT_S = 300  # 24 GB at the default rate


@pytest.fixture
def rare_polls(monkeypatch):
    monkeypatch.setattr(extra_snapshots, "_MAX_POLL_S", LIMIT_S)  # so that a day has fewer turns of the loop


@dataclass
class World:
    """A primary that writes ``bytes_s`` of log, its leader's feed, and its stores. ``attempts``: their start times."""

    bytes_s: float = 0.0
    written: int = 0
    snapshot_s: float = 60.0
    failure: str = ""
    is_listed: bool = True
    is_leader: bool = True
    other_snapshot_runs: bool = False
    stores_answer: bool = True
    rates: Rates = DEFAULT_RATES
    reads: int = 0
    snapshots: list[Summary] = field(default_factory=list)
    attempts: list[float] = field(default_factory=list)
    events: list[str] = field(default_factory=list)
    began: float = field(default_factory=lambda: CLOCK.monotonic())  # noqa: PLW0108 - virtual time replaces the method

    @property
    def status(self):
        return replace(LEADER, settled=Lsn(self.written + int(self.bytes_s * (CLOCK.monotonic() - self.began))))

    def leads(self, _now):
        return self.is_leader

    async def read(self):
        self.reads += 1
        if not self.stores_answer:
            raise Unavailable("no store answers")
        return self.snapshots, self.rates

    async def is_running(self):
        return self.other_snapshot_runs

    async def take(self):
        self.attempts.append(CLOCK.monotonic() - self.began)
        start, started = self.status.settled, CLOCK.now()
        await delay(self.snapshot_s)
        if self.is_listed and not self.failure:
            self.snapshots.append(
                Summary("", "", 1, 18, MB16, 1, start, self.status.settled, started, CLOCK.now(), 1, 1)
            )
        return self.failure

    def with_snapshot(self):
        self.snapshots.append(Summary("", "", 1, 18, MB16, 1, Lsn(0), Lsn(0), CLOCK.now(), CLOCK.now(), 1, 1))
        return self

    def bound(self, limit_s=LIMIT_S, turn=None):
        return LogBound(limit_s, self, self, turn or asyncio.Lock(), CLOCK, lambda text, **_: self.events.append(text))


async def run_for(seconds: float, *bounds: LogBound) -> None:
    tasks = [asyncio.create_task(each.run()) for each in bounds]
    await delay(seconds)
    assert not any(task.done() for task in tasks)
    await cancel_and_wait(*tasks)


async def test_a_system_with_a_commit_a_minute_reads_the_stores_once():
    world = World(bytes_s=10).with_snapshot()
    await run_for(DAY, world.bound())
    assert (world.reads, world.attempts) == (1, [])


async def test_a_steady_load_gets_a_snapshot_whenever_its_log_reaches_the_limit():
    world = World(bytes_s=1e6).with_snapshot()
    await run_for(DAY, world.bound())
    assert world.attempts == pytest.approx([24_000, 48_000, 72_000], abs=3 * LIMIT_S)
    assert world.reads < 30


async def test_the_rate_of_a_later_drill_applies():
    world = World(bytes_s=1e5).with_snapshot()
    bound = world.bound()
    await run_for(HOUR, bound)
    assert not world.attempts
    world.rates = replace(DEFAULT_RATES, log_bytes=Rate(1.2e6, "2027-01-05"))
    await run_for(HOUR, bound)
    assert len(world.attempts) == 1


@pytest.mark.parametrize("fault", [{}, {"failure": "the disk is full"}, {"is_listed": False}])
async def test_an_endless_import_gets_seven_attempts_a_day(fault):
    world = World(bytes_s=500e6, **fault).with_snapshot()
    await run_for(3 * DAY, world.bound())
    assert len([at for at in world.attempts if at < DAY]) == 11
    assert len([at for at in world.attempts if at >= 2 * DAY]) == 7
    assert world.reads < 3 * 40
    assert ("failure" in fault) == any("failed" in each for each in world.events)


async def test_a_restart_of_the_leader_does_not_end_the_pause():
    world = World(bytes_s=500e6).with_snapshot()
    for _ in range(24):
        await run_for(HOUR, world.bound())
    assert len(world.attempts) <= 11


async def test_frequent_scheduled_snapshots_cause_no_pause():
    world = World(bytes_s=1e4).with_snapshot()
    for _ in range(12):
        await world.take()
        await delay(HOUR)
    world.attempts.clear()
    world.written = 500 * GB
    await run_for(3 * LIMIT_S + 1, world.bound())
    assert len(world.attempts) == 1


async def test_no_snapshot_starts_beyond_the_memory_limit_of_a_container(monkeypatch, tmp_path):
    monkeypatch.setattr(extra_snapshots, "room_in_limits", lambda: 190 * 10**6)
    parts = SimpleNamespace(settings=SimpleNamespace(snapshot=SnapshotSection(max_memory="200MB")))
    reason = await extra_snapshots.SnapshotAccess(parts, ["touch", tmp_path / "started"], AsyncMock()).take()
    assert "it needs 200 MB of memory" in reason
    assert not (tmp_path / "started").exists()


async def test_a_generous_max_memory_prevents_no_snapshot(monkeypatch):
    monkeypatch.setattr(extra_snapshots, "room_in_limits", lambda: 700 * 10**6)
    monkeypatch.setattr(extra_snapshots, "run_at_low_priority", AsyncMock(return_value=""))
    parts = SimpleNamespace(settings=SimpleNamespace(snapshot=SnapshotSection(max_memory="1GB")))
    assert await extra_snapshots.SnapshotAccess(parts, [], AsyncMock()).take() == ""


async def test_slow_snapshots_run_for_a_fifth_of_the_time():
    world = World(bytes_s=100e6, snapshot_s=2 * HOUR).with_snapshot()
    await run_for(DAY, world.bound())
    assert [later - before for before, later in pairwise(world.attempts)] == pytest.approx([10 * HOUR] * 2, abs=LIMIT_S)


async def test_the_log_of_an_import_that_has_ended_gets_one_snapshot():
    world = World(written=500 * GB).with_snapshot()
    await run_for(DAY, world.bound())
    assert len(world.attempts) == 1


async def test_the_segments_of_a_snapshot_itself_cause_no_further_one():
    world = World(written=2 * MB16, rates=replace(DEFAULT_RATES, log_bytes=Rate(1e6))).with_snapshot()
    await run_for(HOUR, world.bound(limit_s=1))
    assert not world.attempts


@pytest.mark.parametrize("state", [{"is_leader": False}, {"other_snapshot_runs": True}, {"stores_answer": False}])
async def test_the_snapshot_waits_for_the_lead_for_another_snapshot_and_for_the_stores(state):
    world = World(written=500 * GB, **state).with_snapshot()
    bound = world.bound()
    await run_for(HOUR, bound)
    assert not world.attempts
    assert world.reads <= 12
    world.is_leader, world.other_snapshot_runs, world.stores_answer = True, False, True
    await run_for(HOUR, bound)
    assert len(world.attempts) == 1


async def test_the_first_snapshot_is_left_to_the_operator():
    world = World(bytes_s=1e6, written=500 * GB)
    await run_for(DAY, world.bound())
    assert not world.attempts


async def test_the_systems_of_a_process_take_turns():
    worlds, turn = [World(written=500 * GB, snapshot_s=600).with_snapshot() for _ in range(2)], asyncio.Lock()
    await run_for(HOUR, *(each.bound(turn=turn) for each in worlds))
    assert abs(worlds[0].attempts[0] - worlds[1].attempts[0]) == pytest.approx(600, abs=1)


async def test_the_setting_is_a_duration_or_off():
    limits = [SnapshotSection(**keys).max_replay_s for keys in ({}, {"max_replay": "90s"}, {"max_replay": "Off"})]
    assert limits == [300, 90, None]
    for invalid in ("0s", "soon", 5, False):
        with pytest.raises(ValidationError, match='"off"'):
            SnapshotSection(max_replay=invalid)

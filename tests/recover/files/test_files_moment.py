"""The moment of the files follows the recovery's target."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from threefold.kernel.lsn import Lsn
from threefold.protect.production.recovery_marks import recoveries_in, recovery_mark
from threefold.recover.files.files_moment import moment_of
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Immediate, Latest, Position, Target, Time
from threefold.recover.wal.stop_point import StopPoint
from threefold.storage.files.choice import Moment, moment_json, parse_moment

STOPPED = datetime(2026, 11, 22, 10, tzinfo=UTC)
COMMIT, LATER = STOPPED + timedelta(minutes=1), STOPPED + timedelta(minutes=2)


def _moment(target: Target, *, timeline: int = 3, commit: datetime | None = COMMIT, point: Any = None) -> Moment:
    snapshot: Any = SimpleNamespace(part=1, stopped=STOPPED)
    extent: Any = SimpleNamespace(history_files={3: b"1\t0/100\tfirst\n2\t0/200\tsecond\n"}, earlier=())
    stop = StopPoint(Lsn(500), timeline, commit, Lsn(400))
    return moment_of(ReplayPlan(snapshot, target, 3, Lsn(0), Lsn(900)), stop, extent, point)


@pytest.mark.parametrize(
    ("target", "point", "at"),
    [
        (Latest(), None, None),
        (Time(LATER), None, LATER),
        (Position(Lsn(500)), None, COMMIT),
        (Position(Lsn(500)), LATER, LATER),
        (Immediate(), None, COMMIT),
    ],
)
def test_each_kind_of_target_has_its_time(target: Target, point: datetime | None, at: datetime | None) -> None:
    moment = _moment(target, point=point)
    assert moment == Moment(1, 3, ((1, 0x100), (2, 0x200)), 500, 400, COMMIT, at)
    assert parse_moment(json.loads(json.dumps(moment_json(moment)))) == moment


def test_a_replay_that_ends_on_an_ancestor_has_only_the_earlier_forks() -> None:
    assert _moment(Time(LATER), timeline=2).forks == ((1, 0x100),)


@pytest.mark.parametrize("commit", [None, STOPPED - timedelta(seconds=1)])
def test_the_snapshot_gives_the_time_without_a_later_commit(commit: datetime | None) -> None:
    assert _moment(Immediate(), commit=commit).at == STOPPED


GIVEN = Moment(1, 1, (), 0x200, 0x100, COMMIT, COMMIT)
HISTORY = f"1\t0/200\tfirst\n{recovery_mark('b', GIVEN, LATER)}\n2\t0/900\tsecond\n".encode()


def test_a_history_file_records_only_a_recovery_that_ended_at_its_moment() -> None:
    assert [(each.timeline, each.moment) for each in recoveries_in(3, HISTORY)] == [(2, GIVEN)]
    assert not recoveries_in(3, HISTORY.replace(b"0/200", b"0/300"))
    assert not recoveries_in(2, HISTORY[:80])


@pytest.mark.parametrize(("seconds", "timeline"), [(-1, 1), (1, 2)])
def test_a_time_before_a_recovered_servers_first_commit_has_that_servers_files(seconds: int, timeline: int) -> None:
    snapshot: Any = SimpleNamespace(part=1, stopped=STOPPED)
    extent: Any = SimpleNamespace(history_files={3: HISTORY}, earlier=())
    plan = ReplayPlan(snapshot, Time(LATER + timedelta(seconds=seconds)), 3, Lsn(0), Lsn(0x1000))
    moment = moment_of(plan, StopPoint(Lsn(0x100), 1, COMMIT, Lsn(0x100), quiet_until=0x300), extent)
    assert (moment.timeline, len(moment.recoveries)) == (timeline, timeline - 1)
    assert parse_moment(json.loads(json.dumps(moment_json(moment)))) == moment

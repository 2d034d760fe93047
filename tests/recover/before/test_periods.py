"""Which periods are recoverable, and the cause of each gap."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from threefold.kernel.lsn import Lsn
from threefold.recover.before.recovery_points import RecoveryPoints, nearest_recoverable, period_at, periods_of
from threefold.recover.plan.log_histories import part_for
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.targets import Time
from threefold.storage.quorum.history import EarlierPart, Span
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.vault.chunk_store import SnapshotCatalogue
from threefold.storage.vault.manifest import Summary

SEGMENT = 2**24


def hour(number: float) -> datetime:
    return datetime(2026, 11, 22, tzinfo=UTC) + timedelta(hours=number)


def snapshot_of(at: int, part: int) -> Summary:
    """Its WAL is in the segment with the number of its hour."""
    start = Lsn(at * SEGMENT + 40)
    return Summary(f"at-{at}", "", 7, 18, SEGMENT, 1, start, Lsn(start + 8), hour(at), hour(at), 0, 0, part=part)


def points_of(part: int, until: float | None, lost: int | None = None, snapshots: tuple | None = None):
    extent = SimpleNamespace(
        part=part,
        earlier=(ENDED,)[:part],
        start=Lsn(0),
        end=Lsn(20 * SEGMENT),
        timeline=1,
        history_files={},
        system_identifier=7,
        format=SimpleNamespace(segment_bytes=SEGMENT),
    )
    catalogue = SnapshotCatalogue(SNAPSHOTS if snapshots is None else snapshots, {}, (), ())
    return RecoveryPoints(extent, catalogue, until and hour(until), lost and Lsn(lost * SEGMENT))


ENDED = EarlierPart((Span(1, 5, line_of(0, 1), Lsn(0), Lsn(20 * SEGMENT)),), 2, hour(6).isoformat(), "slot lost")
SNAPSHOTS = (snapshot_of(1, 0), snapshot_of(3, 0), snapshot_of(8, 1), snapshot_of(10, 1))
TWO_PARTS = periods_of([points_of(0, 5), points_of(1, 12)])


@pytest.mark.parametrize(
    ("at", "reason", "nearest"),
    [
        (0.5, "before the oldest snapshot", 1),
        (1, "", 1),
        (5, "", 5),
        (5.5, "slot lost", 5),
        (7, "slot lost", 8),
        (12, "", 12),
        (13, "the log in the stores ends before it", 12),
    ],
)
def test_a_moment_has_its_cause_and_the_nearest_recoverable_one(at: float, reason: str, nearest: float) -> None:
    period = period_at(TWO_PARTS, hour(at))
    assert period.state == ("gap" if reason else "recoverable")
    assert reason in period.reason
    assert nearest_recoverable(TWO_PARTS, hour(at)) == hour(nearest)


def test_a_recovery_chooses_the_part_of_each_recoverable_period() -> None:
    periods = periods_of([points_of(0, 7), points_of(1, 12)])  # the first part's last commit is after its end
    for at in (hour(quarter / 4) for quarter in range(56)):
        if (period := period_at(periods, at)).state == "recoverable":
            assert part_for(SNAPSHOTS, points_of(1, 12).extent, Time(at)) == period.points.extent.part
            assert choose(SNAPSHOTS, period.points.extent, Time(at)).snapshot.stopped <= at


def test_a_lost_segment_ends_the_use_of_the_snapshots_before_it() -> None:
    periods = periods_of([points_of(0, 5), points_of(1, 12, lost=9)])
    assert "needs the log at 0/9000000" in period_at(periods, hour(8.5)).reason
    assert period_at(periods, hour(10)).state == "recoverable"
    nothing = periods_of([points_of(0, None, lost=4, snapshots=SNAPSHOTS[:2])])
    assert "needs the log at 0/4000000" in period_at(nothing, hour(3.5)).reason
    assert nearest_recoverable(nothing, hour(2)) is None


def test_a_part_with_an_unknown_end_is_not_recoverable() -> None:
    periods = periods_of([points_of(0, None), points_of(1, None)])
    assert [period_at(periods, hour(at)).state for at in (2, 7, 9)] == ["unknown", "gap", "unknown"]


def test_without_a_snapshot_everything_is_one_gap() -> None:
    (gap,) = periods_of([points_of(0, None, snapshots=())])
    assert gap.reason == "the stores have no snapshot yet"

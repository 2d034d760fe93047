"""Which parts of a log are undecided histories, and which targets need a choice between them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from threefold.kernel.errors import BadInput
from threefold.kernel.lsn import Lsn
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.succession import Succession, SuccessionCause
from threefold.protect.reports.lost_commits import reason_of_part
from threefold.recover.plan.log_histories import (
    HistoryChoice,
    WantedHistory,
    diverged_parts,
    is_after,
    is_beyond_fork,
    is_settled,
    within_fork,
)
from threefold.recover.plan.targets import Immediate, Latest, Position, Time
from threefold.storage.quorum.history import EarlierPart, Span
from threefold.storage.quorum.log_parts import line_of


def day(number: float) -> datetime:
    return datetime(2026, 11, 1, tzinfo=UTC) + timedelta(days=number)


def part(number: int, *timelines: int, lacks: bool = True, successor: int = 0) -> EarlierPart:
    """It lasts for the day with its number."""
    spans = tuple(Span(1, 0, line_of(number, each), Lsn(0), Lsn(100)) for each in timelines)
    return EarlierPart(spans, 1, day(number + 1).isoformat(), reason_of_part("why", lacks=lacks), successor)


@pytest.mark.parametrize(
    ("earlier", "newest_began_on", "expected"),
    [
        pytest.param([], 1, [], id="one part"),
        pytest.param([part(0, 1)], 1, [0], id="rolled back"),
        pytest.param([part(0, 1, 2)], 1, [0], id="rolled back to before a promotion"),
        pytest.param([part(0, 1)], 2, [], id="promoted"),
        pytest.param([part(0, 1, lacks=False)], 1, [], id="lost slot"),
        pytest.param([part(0, 1), part(1, 1, 2)], 3, [0], id="promoted later"),
        pytest.param([part(0, 1), part(1, 1, successor=8), part(2, 1)], 1, [2], id="upgraded"),
    ],
)
def test_boundaries(earlier: list[EarlierPart], newest_began_on: int, expected: list[int]) -> None:
    assert [each.number for each in diverged_parts(earlier, newest_began_on)] == expected


def test_only_a_replacement_at_or_after_a_boundary_settles_it() -> None:
    def settles(cause: SuccessionCause, number: int, end: int) -> bool:
        return is_settled(part(1, 1), (Succession(1, cause, system=7, part=number, end=end),), 7)

    assert settles(SuccessionCause.TAKE_OVER, 1, 100)
    assert settles(SuccessionCause.RECOVERY, 2, 5)
    assert not settles(SuccessionCause.RECOVERY, 1, 99)
    assert not settles(SuccessionCause.DIVERGENCE, 1, 100)


def test_targets_after_a_boundary_need_a_choice_also_without_a_snapshot_there() -> None:
    newest = SimpleNamespace(part=2, start=Lsn(0), end=Lsn(50), earlier=[part(0, 1, lacks=False), part(1, 1)])
    snapshots = [
        SimpleNamespace(id="a", part=number, stop=Lsn(10), stopped=day(number + 0.5), is_single=False)
        for number in range(3)
    ]
    for stored in (snapshots, snapshots[:2]):
        for target in (Latest(), Immediate(), Time(day(2.2)), Time(day(2.7))):
            assert is_after(1, target, stored, newest), target
        for target in (Time(day(0)), Time(day(1.2)), Time(day(1.7)), Position(Lsn(80))):
            assert not is_after(1, target, stored, newest), target


def test_an_answer_counts_only_for_the_histories_that_were_shown() -> None:
    answer = HistoryChoice(2, (0, 3))
    assert list(answer.parts) == [1, 2, 3]
    assert WantedHistory(answer=answer).among((0, 3)) == answer
    assert WantedHistory(answer=answer).among((3,)) is None
    assert WantedHistory(3, answer).among((0, 3)).is_newest
    for number, boundaries in ((1, ()), (3, (0,))):
        with pytest.raises(BadInput):
            WantedHistory(number).among(boundaries)


FORK = OpenFork(part=2, lsn=30, parted_at=day(2.6), host="office", copy="a", seen_at=day(3))


def test_an_open_fork_ends_one_history_within_a_part_that_the_newest_shares() -> None:
    oldest, original, newest = (HistoryChoice(number, (0, 2), FORK.lsn) for number in (1, 2, 3))
    assert [each.ends_at_fork for each in (oldest, original, newest)] == [False, True, False]
    snapshots = [SimpleNamespace(part=number, stop=stop) for number, stop in ((0, 10), (1, 90), (2, 30), (2, 31))]
    assert original.snapshots(snapshots) == snapshots[1:3]
    assert newest.snapshots(snapshots) == snapshots[1:]
    assert WantedHistory(answer=original).among((0, 2), 40) is None


def test_targets_beyond_an_open_fork_need_a_choice_and_end_there_in_the_earlier_history() -> None:
    newest = SimpleNamespace(part=2, earlier=[])
    for target in (Latest(), Time(day(2.7))):
        assert is_beyond_fork(FORK, target, [], newest)
        assert within_fork(FORK, target) == Position(Lsn(30))
    for target in (Time(day(2.6)), Position(Lsn(30))):
        assert not is_beyond_fork(FORK, target, [], newest)
        assert within_fork(FORK, target) == target
    with pytest.raises(BadInput):
        within_fork(FORK, Position(Lsn(31)))

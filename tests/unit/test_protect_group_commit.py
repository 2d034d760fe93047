"""How long group commit waits for further commits: longer with fast stores, hardly with slow ones."""

from __future__ import annotations

import pytest

from threefold.protect.group_commit import GATHER_S, TOGETHER_S, GroupCommit


def _after(*took: float) -> GroupCommit:
    group_commit = GroupCommit()
    for seconds in took:
        group_commit.settled(seconds)
    return group_commit


@pytest.mark.parametrize("took", [0.0005, 0.002, GATHER_S])
def test_commits_are_gathered_with_fast_stores(took: float) -> None:
    group_commit = _after(took)
    assert group_commit.apart == GATHER_S
    assert group_commit.delay_s(2) == min(took / 2, TOGETHER_S)


@pytest.mark.parametrize("took", [0.006, 0.02, 0.07, 0.5])
def test_commits_are_hardly_delayed_with_slow_stores(took: float) -> None:
    group_commit = _after(took)
    assert group_commit.apart <= max(took / 8, 0.001)
    assert group_commit.delay_s(20) == 0.0


def test_the_defaults_before_the_first_measurement() -> None:
    assert GroupCommit().apart == GATHER_S
    assert GroupCommit().delay_s(5) == 0.0


def test_a_single_commit_does_not_wait() -> None:
    assert _after(0.002).delay_s(1) == 0.0


def test_a_busy_machine_does_not_make_the_stores_slow() -> None:
    busy = [0.002 if number % 20 == 0 else 0.015 for number in range(2000)]
    assert _after(*busy).apart == GATHER_S


def test_longer_latencies_count_after_a_while_and_shorter_ones_immediately() -> None:
    longer = _after(0.001, *[0.03] * 300)
    assert longer.apart < GATHER_S
    longer.settled(0.001)
    assert longer.apart == GATHER_S

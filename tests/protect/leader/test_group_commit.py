"""How long group commit waits for further commits: longer with fast stores, hardly with slow ones."""

from __future__ import annotations

import pytest

from threefold.protect.leader.group_commit import NEAR_LATENCY_S, TOGETHER_S, GroupCommit


def _after(*took: float, messages: int = 2, size: int = 500) -> GroupCommit:
    group_commit = GroupCommit()
    for seconds in took:
        group_commit.sent(messages, size, 0.0)
        group_commit.settled(seconds, 0.0)
    return group_commit


@pytest.mark.parametrize("took", [0.0012, 0.002, NEAR_LATENCY_S])
def test_commits_are_gathered_with_fast_stores(took: float) -> None:
    group_commit = _after(took)
    assert group_commit.delay_s(1, 0.0) == NEAR_LATENCY_S
    assert group_commit.delay_s(0, 0.0) == min(took / 2, TOGETHER_S)


def test_the_waits_end_even_if_nothing_settles() -> None:
    assert _after(0.004).delay_s(1, NEAR_LATENCY_S) == 0.0
    assert _after(0.004).delay_s(0, TOGETHER_S) == 0.0


@pytest.mark.parametrize("took", [0.006, 0.02, 0.07, 0.5])
def test_commits_are_hardly_delayed_with_slow_stores(took: float) -> None:
    group_commit = _after(took)
    assert group_commit.delay_s(1, 0.0) == min(took / 8, NEAR_LATENCY_S)
    assert group_commit.delay_s(0, 0.0) == 0.0


@pytest.mark.parametrize(
    ("took", "window", "expected_ms"),
    [
        (0.032, 32, [4, 4, 2, 1, 1]),
        (0.032, 8, [4, 4, 4, 4, 4]),
        (0.008, 32, [1, 1, 1, 1, 1]),
        (0.128, 32, [5, 5, 5, 4, 4]),
    ],
)
def test_slots_follow_closer_only_under_load(took: float, window: int, expected_ms: list[int]) -> None:
    delays = [_after(took).delay_s(unsettled, 0.0, window) * 1000 for unsettled in (1, 4, 8, 16, 32)]
    assert delays == pytest.approx(expected_ms)


def test_the_first_commit_a_single_commit_and_bulk_changes_do_not_wait() -> None:
    assert GroupCommit().delay_s(0, 0.0) == 0.0
    assert _after(0.002, messages=1).delay_s(0, 0.0) == 0.0
    assert [_after(0.002, size=1 << 20).delay_s(unsettled, 0.0) for unsettled in (0, 1)] == [0.0, 0.0]


def test_a_busy_machine_does_not_make_the_stores_slow() -> None:
    busy = [0.002 if number % 20 == 0 else 0.015 for number in range(2000)]
    assert _after(*busy).delay_s(1, 0.0) == NEAR_LATENCY_S


def test_longer_latencies_count_after_a_while_and_shorter_ones_immediately() -> None:
    longer = _after(0.001, *[0.03] * 300)
    assert longer.delay_s(1, 0.0) < NEAR_LATENCY_S
    longer.settled(0.001, 0.0)
    assert longer.delay_s(1, 0.0) == NEAR_LATENCY_S

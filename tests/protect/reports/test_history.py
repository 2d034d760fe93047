"""The history in the leader's beacon is small, and shows a time without a measurement as unknown."""

from __future__ import annotations

import pytest

from threefold.kernel.output.metrics import Histogram
from threefold.protect.reports.wait_history import STEP_S, STEPS, StepMean, WaitHistory

NOW = 15_000_000.0 * STEP_S


@pytest.mark.parametrize("seconds", [0.0, 0.0001, 0.0023, 0.9, 47.0, 1500.0])
def test_a_value_is_kept_within_four_percent(seconds: float) -> None:
    assert WaitHistory().with_sample(NOW, seconds, None).waits_s(NOW)[-1] == pytest.approx(seconds, rel=0.04)


def test_the_highest_lag_stays_and_steps_without_a_leader_are_unknown() -> None:
    history = WaitHistory().with_sample(NOW, None, 30.0).with_sample(NOW + 2, None, 0.0)
    history = history.with_sample(NOW + 2 * STEP_S, None, 0.0)
    assert history.lags_s(NOW + 3 * STEP_S)[-5:] == [None, pytest.approx(30, rel=0.04), None, 0.0, None]
    assert history.lags_s(NOW + 200 * STEP_S) == history.waits_s(NOW) == [None] * STEPS


def test_the_size_is_limited_also_if_the_clock_goes_back() -> None:
    history = WaitHistory()
    for step in [*range(3 * STEPS), 3 * STEPS - 5, 0]:
        history = history.with_sample(NOW + step * STEP_S, 1e9, 1e9)
        assert len(history.waits + history.lags) <= 240
    assert sum(each is not None for each in history.lags_s(NOW)) == 1


def test_the_mean_covers_only_the_current_step() -> None:
    waits = Histogram()
    waits.observe(9.0)
    mean = StepMean(waits)
    assert mean.at(NOW) is None
    for seconds, at, expected in ((1.0, 2, 1.0), (3.0, 4, 2.0), (5.0, STEP_S, 5.0)):
        waits.observe(seconds)
        assert mean.at(NOW + at) == expected

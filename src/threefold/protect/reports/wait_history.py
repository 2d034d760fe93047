"""The commit wait and the lag of the last three hours, which the leader keeps in its beacon. Pure.

Each step of two minutes has one byte for each of the two: 0 if nothing was measured, else a level of a logarithmic
scale from 0.1 ms to half an hour, with an error of at most 4 %. A new leader continues the history of the last beacon.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from dataclasses import dataclass
from math import log
from typing import Final

from threefold.kernel.output.metrics import Histogram

STEP_S: Final = 120
STEPS: Final = 90
_MIN_S: Final = 0.0001  # the duration of level 2; a shorter one is level 1, and is decoded as 0
_FACTOR: Final = 1.068


@dataclass(frozen=True, slots=True)
class WaitHistory:
    """The commit wait and the lag of the last three hours, with one byte for each step of two minutes.

    ``waits`` and ``lags`` are these bytes in Base64. ``step`` is the Unix time of the last bytes, divided by `STEP_S`.
    """

    step: int = 0
    waits: str = ""
    lags: str = ""

    def waits_s(self, now: float) -> list[float | None]:
        """Return for each step up to ``now`` the mean time from receiving WAL until two stores had it, or None."""
        return [_seconds(level) for level in self._levels(self.waits, now)]

    def lags_s(self, now: float) -> list[float | None]:
        """Return for each step up to ``now`` the highest reported age of a change not on two stores, or None."""
        return [_seconds(level) for level in self._levels(self.lags, now)]

    def with_sample(self, now: float, wait_s: float | None, lag_s: float | None) -> WaitHistory:
        """Return the history with a new measurement in the step of ``now``.

        ``wait_s`` replaces the step's wait, and the highest ``lag_s`` of the step stays. None means not measured.
        """
        waits, lags = self._levels(self.waits, now), self._levels(self.lags, now)
        waits[-1], lags[-1] = _level(wait_s) or waits[-1], max(_level(lag_s), lags[-1])
        return WaitHistory(int(now // STEP_S), *(b64encode(each.lstrip(b"\0")).decode() for each in (waits, lags)))

    def _levels(self, text: str, now: float) -> bytearray:
        """Decode one series into exactly `STEPS` bytes that end at ``now``, with 0 for steps without a measurement."""
        passed, levels = int(now // STEP_S) - self.step, b64decode(text)
        levels = levels + bytes(min(passed, STEPS)) if passed >= 0 else levels[:passed]
        return bytearray(levels[-STEPS:].rjust(STEPS, b"\0"))


class StepMean:
    """The mean of the durations that a histogram has counted in the current step."""

    def __init__(self, histogram: Histogram) -> None:
        """Begin the first step at the histogram's current totals, so that earlier durations do not count."""
        self._histogram = histogram
        self._step = 0
        self._before = self._last = sum(histogram.counts), histogram.total_s

    def at(self, now: float) -> float | None:
        """Return the mean of the durations that were counted in the step of ``now``, or None if there were none."""
        if (step := int(now // STEP_S)) != self._step:
            self._step, self._before = step, self._last
        self._last = count, total_s = sum(self._histogram.counts), self._histogram.total_s
        return (total_s - self._before[1]) / (count - self._before[0]) if count > self._before[0] else None


def _level(seconds: float | None) -> int:
    """Encode a duration as one byte of the logarithmic scale, where 0 means not measured."""
    if seconds is None:
        return 0
    return 1 if seconds < _MIN_S else min(2 + round(log(seconds / _MIN_S, _FACTOR)), 255)


def _seconds(level: int) -> float | None:
    """Decode one byte of the logarithmic scale into a duration, or into None if nothing was measured."""
    return None if level == 0 else 0.0 if level == 1 else _MIN_S * _FACTOR ** (level - 2)

"""An adaptive failure detector for any periodic signal: replies, reports, beacons. A variant of phi-accrual. Pure.

It computes *phi*, a measure of how unlikely the current silence is. Example: a signal comes every 10 s, give or take
2 s, and one in twenty is lost. After 11 s without a signal nothing is unusual. After 22 s one was probably lost: a
chance of one in twenty. After 32 s two in a row were lost: one in four hundred.

The detector learns from the last `WINDOW` intervals:

- the *usual* interval: the median, which a few long stalls do not change;
- the *spread* around it: the median absolute deviation, scaled as for a normal distribution, and at least a quarter of
  the period. Otherwise a very regular source would be called silent for one signal that is 50 ms late;
- the *loss rate* p: the share of the expected signals that did not come.

A signal is on time up to ``usual + 2 spread``. Each further period means one more lost signal, with probability p. The
probability of k lost signals is p to the k, and

    phi = -log10(p ** k) = k * -log10(p)

as in the phi-accrual detector (Hayashibara et al., 2004): 1 is a chance of one in ten, 4 is one in ten thousand. That
detector assumes normally distributed intervals. The tail of a normal distribution is so thin that a second lost packet
gets a chance of one in 10**17, which then has to be corrected by margins. Losses are independent events with
probability p, which is what this detector calculates.

Special cases:

- *A burst*, such as several reports read together after a delay. Signals less than half a period apart count as one:
  they update the time of the last signal, but not the learned values. Otherwise the detector would learn a period of
  milliseconds.
- *One long stall* counts as at most `MAX_MISSES` lost signals, so that it does not delay the detection of the
  next failure. p is at most `MAX_LOSS_RATE`, so that phi always grows.
- *An irregular source.* Whatever was learned, a wait of `LATE_PERIODS` is late, and a wait of `SILENT_PERIODS` is
  silence, because the caller needs a result in bounded time.
- *No history yet.* The detector starts with the assumption that signals come at the agreed period and that one in
  twenty is lost. Observed intervals soon outweigh it.

All times are awake times (site_detector.py). The history is bounded, and a call takes a few microseconds.
"""

from __future__ import annotations

from collections import deque
from math import log10
from statistics import median
from typing import Final

WINDOW: Final = 48
LATE: Final = 1.0
SILENT: Final = 4.0
MAX_LOSS_RATE: Final = 0.4
MAX_MISSES: Final = 3
LATE_PERIODS: Final = 4.0
SILENT_PERIODS: Final = 12.0
_PRIOR_DUE: Final = 20.0
_PRIOR_MISSING: Final = 1.0
_MAD_TO_DEVIATION: Final = 1.4826


class PhiAccrualDetector:
    """Detects the silence of one source that sends every ``period_s``. Monitoring starts at the time ``at``."""

    def __init__(self, period_s: float, at: float = 0.0) -> None:
        self._period = period_s
        self._last = at
        self._has_signal = False
        self._intervals: deque[float] = deque(maxlen=WINDOW)
        self._learned: tuple[float, float, float] | None = None

    @property
    def last(self) -> float | None:
        """Return the time of the last signal, or None if there was none."""
        return self._last if self._has_signal else None

    def beat(self, at: float) -> None:
        """Record that a signal arrived at the time ``at``, and learn from the interval since the previous one."""
        interval = at - self._last
        if not self._has_signal:
            self._has_signal, self._last = True, max(at, self._last)
            return
        if interval <= 0:
            return
        self._last = at
        if interval < self._period / 2:
            return
        self._intervals.append(interval)
        self._learned = None

    def phi(self, at: float) -> float:
        """Return how unlikely the silence up to ``at`` is: 1 is a chance of one in ten, 4 of one in ten thousand.

        Phi is 0 while the signal is on time, and never decreases until the next signal.
        """
        waited = at - self._last
        if waited <= self._period:
            return 0.0
        if self._learned is None:  # computed only when the signal is late
            self._learned = self._learn()
        usual, spread, missing = self._learned
        phi = max(0.0, waited - usual - 2 * spread) / usual * -log10(missing)
        min_phi = SILENT if waited >= SILENT_PERIODS * self._period else LATE
        return max(phi, min_phi) if waited >= LATE_PERIODS * self._period else phi

    def late(self, at: float) -> bool:
        """Tell whether the next signal is overdue at the time ``at``, although it may only have been lost."""
        return self.phi(at) >= LATE

    def silent(self, at: float) -> bool:
        """Tell whether at the time ``at`` the signal has been missing for too long to be explained by losses."""
        return self.phi(at) >= SILENT

    def _learn(self) -> tuple[float, float, float]:
        """Estimate the source's usual interval, the spread around it, and its loss rate from the recent intervals."""
        floor = self._period / 4
        if not self._intervals:
            return self._period, floor, _PRIOR_MISSING / _PRIOR_DUE
        # A source may be slower than the agreed period, but at most by a factor of four.
        usual = min(max(median(self._intervals), self._period), 4 * self._period)
        # An early signal counts as on time and does not increase the spread.
        off = (abs(max(each, self._period) - usual) for each in self._intervals)
        spread = max(_MAD_TO_DEVIATION * median(off), floor)
        spread = min(spread, usual)
        due, missing = _PRIOR_DUE, _PRIOR_MISSING
        for interval in self._intervals:
            missed = min(round(max(0.0, interval - usual - spread) / usual), MAX_MISSES)
            due += 1 + missed
            missing += missed
        return usual, spread, min(missing / due, MAX_LOSS_RATE)

"""The overview's charts of the commit wait and the lag, from the history in the leader's beacon."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from threefold.features.console.pages.overview_flow import milliseconds
from threefold.kernel.output.words import duration
from threefold.protect.reports.wait_history import STEP_S, History

HEIGHT: Final = 100
_SPANS: Final = (15, 30, 60, 90)  # in steps; a chart has the shortest one that holds the history
_MIN_BAR: Final = 3
_MIN_WAIT_SCALE_S: Final = 0.001
_MIN_LAG_SCALE_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Chart:
    """A bar chart over time on the overview page.

    ``bars`` holds the step and height of each value, and ``gaps`` the steps that no DRaaS server has measured.
    """

    title: str
    meaning: str
    summary: str
    span: str
    steps: int
    bars: tuple[tuple[int, int], ...]
    gaps: tuple[int, ...]


def charts_of(history: History, now: float) -> tuple[Chart, ...]:
    """Build the overview's charts of waits and lags. There are none without a value of the last hours."""
    waits, lags = history.waits_s(now), history.lags_s(now)
    first = next((step for step, lag in enumerate(lags) if lag is not None), None)
    if first is None:
        return ()
    steps = next(span for span in _SPANS if span >= len(lags) - first)
    start = len(lags) - steps
    # The newest step begins before its first beacon.
    gaps = tuple(step - start for step in range(first, len(lags) - 1) if lags[step] is None)

    def chart(title: str, meaning: str, values: list[float | None], min_scale_s: float, empty: str) -> Chart:
        known = {step: value for step, value in enumerate(values[start:]) if value is not None}
        highest = max(known.values(), default=0.0)
        scale = HEIGHT / max(highest, min_scale_s)
        bars = tuple((step, max(round(value * scale), _MIN_BAR)) for step, value in known.items())
        summary = f"last {milliseconds(known[max(known)])}, highest {milliseconds(highest)}" if known else empty
        return Chart(title, meaning, summary, duration(steps * STEP_S), steps, bars, gaps)

    return (
        chart("Wait of a save", "Mean time until two stores have a change", waits, _MIN_WAIT_SCALE_S, "no commits"),
        chart("Lag", "Age of the oldest change that is not on two stores", lags, _MIN_LAG_SCALE_S, ""),
    )

"""Awake time: a clock that counts only the time in which this process was running. Pure.

A process that was suspended for 20 s has received nothing for 20 s, although the primary may have answered all along.
Silence is therefore measured in awake time, so that a pause of the monitor does not look like a failure of the
primary.

The failure detector calls `at` several times a second. A step of the clock counts as `MAX_STEP_S` at most.
So a garbage collection, a suspended machine, a loop without processor time or a clock that jumps forward adds at most
half a second of silence. A clock that goes back adds nothing. Awake time never runs faster than the clock: on a
machine that runs this process only every two seconds, each timeout takes four times as long.
"""

from __future__ import annotations

from typing import Final

MAX_STEP_S: Final = 0.5


class AwakeClock:
    """Converts the times of a monotonic clock into awake time, which begins at 0."""

    def __init__(self) -> None:
        self._last: float | None = None
        self._awake = 0.0
        self.missed = 0.0  # total seconds in which this process was not running

    def at(self, now: float) -> float:
        """Advance the clock to the monotonic time ``now``, and return the awake time, which never decreases.

        For example, calls at 100.0, 100.2 and 120.2 return 0.0, 0.2 and 0.7.
        """
        if self._last is None:
            self._last = now
        passed = now - self._last
        if passed > 0:
            counted = min(passed, MAX_STEP_S)
            self._awake += counted
            self.missed += passed - counted
        self._last = now
        return self._awake

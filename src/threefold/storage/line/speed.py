"""Remembers how fast the creates to one store were, and decides whether they have to take turns. Pure.

A low rate alone may come from the distance, which concurrent requests overcome. So the line counts as *narrow* only if
the rate is very low, or if a create has also met a queue or lost packets. Until it is measured, it counts as narrow.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

_NARROW_RATE: Final = 1e6
_WIDE_RATE: Final = 15e6  # more than 100 Mbit/s
_SLOW_S: Final = 0.5  # a shorter create shows the store's latency rather than the line's rate
_MAX_LATENCY_S: Final = 2.0  # a longer wait may hide a slow line, as behind a proxy
_WINDOW_S: Final = 0.25
_MIN_WINDOW_BYTES: Final = 32 * 1024


@dataclass(slots=True)
class Speed:
    """The recent ``rate`` of single creates to one store, in bytes per second. It is 0 after a failure."""

    rate: float = _NARROW_RATE
    is_crowded: bool = False
    is_measured: bool = False  # by a create that was long enough to show a limit

    @property
    def is_narrow(self) -> bool:
        """Return whether concurrent creates would only slow each other down."""
        return self.rate <= (_WIDE_RATE if self.is_crowded else _NARROW_RATE)

    def is_slow_for(self, size: int) -> bool:
        """Return whether a create of ``size`` bytes would occupy a narrow line for a noticeable time."""
        return self.is_narrow and size > self.rate * _SLOW_S

    def has_room(self, flying: int, size: int) -> bool:
        """Decide whether a create of ``size`` bytes may begin beside ``flying`` bytes. A single one always may."""
        return not flying or not self.is_narrow or flying + size <= max(self.rate * _WINDOW_S, _MIN_WINDOW_BYTES)

    def record(self, size: int, seconds: float, *, crowded: bool, quiet_s: float = 0.0) -> None:
        """Learn from ``size`` bytes that have arrived in ``seconds``. ``crowded``: they have met a queue or a loss.

        During the last ``quiet_s``, no bytes were seen to arrive. If only that has made the create slow, the store is
        slow to answer, and creates of this size gain nothing by taking turns.
        """
        if seconds - quiet_s < _SLOW_S < seconds < _MAX_LATENCY_S:
            seconds = _SLOW_S
        rate = size / max(seconds, 0.001)
        if seconds <= _SLOW_S:
            self.rate = max(self.rate, rate)
            self.is_crowded |= crowded
        else:
            self.rate = rate
            self.is_crowded = crowded
            self.is_measured = True

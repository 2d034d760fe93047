"""Places periods, events and the rate of change on a time axis. Positions are percent of its width."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from threefold.recover.before.log_activity import Written
from threefold.recover.before.periods import Period

RANGES: Final = {
    "hour": ("Hour", timedelta(hours=1)),
    "day": ("Day", timedelta(days=1)),
    "week": ("Week", timedelta(weeks=1)),
    "all": ("All", None),
}
BARS: Final = 96
_MIN_LENGTH: Final = timedelta(minutes=1)
_MARGIN: Final = 0.05


@dataclass(frozen=True, slots=True)
class Event:
    """A marker on the time axis of the recovery points.

    ``kind`` is snapshot, single, unusable, restore-point, switch or mass-change. ``link`` is a path below the
    system's overview.
    """

    at: datetime
    kind: str
    text: str
    link: str = ""
    link_text: str = ""


@dataclass(frozen=True, slots=True)
class Axis:
    since: datetime
    until: datetime

    @classmethod
    def of(cls, name: str, times: Iterable[datetime], now: datetime) -> Axis:
        """Build the time axis for the range ``name``, ending ``now``. The range "all" includes all ``times``."""
        length = RANGES[name][1] or max((now - min(times, default=now)) * (1 + _MARGIN), _MIN_LENGTH)
        return cls(now - length, now)

    @property
    def bar_seconds(self) -> float:
        return (self.until - self.since).total_seconds() / BARS

    def x(self, at: datetime) -> float:
        return round(100 * min(max((at - self.since) / (self.until - self.since), 0), 1), 3)

    def periods(self, periods: Sequence[Period]) -> list[Period]:
        """The visible periods, cut to the axis."""
        cut = (replace(each, since=max(each.since, self.since), until=min(each.until, self.until)) for each in periods)
        return [each for each in cut if each.since < each.until]

    def events(self, events: Iterable[Event]) -> list[Event]:
        """The newest first. An event from a clock that is ahead is kept."""
        return sorted((each for each in events if each.at >= self.since), key=lambda each: each.at, reverse=True)

    def bars(self, written: Iterable[Written]) -> list[float]:
        """The bytes in each of `BARS` equal intervals. A period's bytes are spread evenly."""
        bars = [0.0] * BARS
        for each in written:
            first, last = ((at - self.since).total_seconds() / self.bar_seconds for at in (each.since, each.until))
            if first == last and first >= 0:
                bars[min(int(first), BARS - 1)] += each.size
            elif first < last:
                for bar in range(max(int(first), 0), min(int(last) + 1, BARS)):
                    bars[bar] += each.size * max(min(last, bar + 1) - max(first, bar), 0) / (last - first)
        return bars

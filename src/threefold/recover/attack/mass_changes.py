"""Finds the period in which far more data arrived than usual, as when ransomware encrypts files or rows. Pure.

It sees only the sizes of objects and the times of their arrival, so an import can look the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from threefold.storage.stores.object_version import Version

_HOUR: Final = timedelta(hours=1)
_TIMES_USUAL: Final = 5
_MIN_BYTES: Final = 256 << 10
_SHARE_OF_PEAK: Final = 0.1  # a burst lasts while the data arrives at this share of its highest rate


@dataclass(frozen=True, slots=True)
class Burst:
    """From ``began`` on, ``size`` bytes arrived. ``before`` is the last arrival before them, if there is one.

    ``first_upload`` is how long the first object took at the burst's mean rate.
    """

    began: datetime
    size: int
    before: datetime | None
    first_upload: timedelta


def largest_burst(arrivals: Sequence[Version]) -> Burst | None:
    """Return the largest burst among ``arrivals``, which are sorted by time, if it is unusual."""
    if not arrivals:
        return None
    hour = _busiest(arrivals, _HOUR)
    first, end = _dense_run(arrivals, _SHARE_OF_PEAK * _peak_rate(hour))
    run = arrivals[first:end]
    size = _size(run)
    length = run[-1].at - run[0].at
    usual = _size(_busiest(arrivals[:first], max(_HOUR, length)))
    if size < max(_MIN_BYTES, _TIMES_USUAL * usual):
        return None
    before = arrivals[first - 1].at if first else None
    return Burst(run[0].at, size, before, first_upload=length * (run[0].size / size))


def _size(arrivals: Sequence[Version]) -> int:
    return sum(each.size for each in arrivals)


def _busiest(arrivals: Sequence[Version], length: timedelta) -> Sequence[Version]:
    """Return the arrivals of the period of this length that has the most bytes."""
    best = slice(0)
    most = -1
    first = total = 0
    for last, arrival in enumerate(arrivals):
        total += arrival.size
        while arrival.at - arrivals[first].at > length:
            total -= arrivals[first].size
            first += 1
        if total > most:
            most = total
            best = slice(first, last + 1)
    return arrivals[best]


def _peak_rate(arrivals: Sequence[Version]) -> float:
    """Return the bytes a second in the shortest period that has half of all bytes, and lasts a second at least."""
    half = _size(arrivals) / 2
    shortest = _HOUR
    first = total = 0
    for last, arrival in enumerate(arrivals):
        total += arrival.size
        while first <= last and total >= half:
            shortest = min(shortest, arrival.at - arrivals[first].at)
            total -= arrivals[first].size
            first += 1
    return half / max(1.0, shortest.total_seconds())


def _dense_run(arrivals: Sequence[Version], rate: float) -> tuple[int, int]:
    """Return the bounds of the run whose bytes exceed those at ``rate`` by the most (Kadane's algorithm)."""
    best = (0, 1)
    most = surplus = 0.0
    first = 0
    for last, arrival in enumerate(arrivals):
        surplus -= rate * (arrival.at - arrivals[max(last - 1, 0)].at).total_seconds()
        if surplus <= 0:
            surplus = 0.0
            first = last
        surplus += arrival.size
        if surplus > most:
            most = surplus
            best = (first, last + 1)
    return best

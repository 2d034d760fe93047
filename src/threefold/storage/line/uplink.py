"""Decides how the uploads to a store share the line, so that commits do not queue behind them. Pure.

**How fast they may send.** TCP fills the queue in front of the narrowest link, and each commit waits in that queue. The
queue shows as a round-trip time above the minimum. A busy store raises that time too, but only briefly: its kernel
delays an acknowledgement.

Each store has its own limit, because one at the site does not use the uplink. An upload always finishes, because it
keeps a share of its best throughput whatever fills the link. Rates are bytes per second.

**Whether they take turns.** That follows from the speed of the earlier creates. A low rate alone may come from the
distance, which concurrent requests overcome. So the line counts as *narrow* only if the rate is very low, or if a
create has also met a queue or lost packets. Until it is measured, it counts as narrow.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from math import inf
from statistics import median, median_low
from typing import Final

_NARROW_RATE: Final = 1e6
_WIDE_RATE: Final = 15e6  # more than 100 Mbit/s
_SLOW_S: Final = 0.5  # a shorter create shows the store's latency rather than the line's rate
_MAX_LATENCY_S: Final = 2.0  # a longer wait may hide a slow line, as behind a proxy
_WINDOW_S: Final = 0.25
_MIN_WINDOW_BYTES: Final = 32 * 1024

MIN_RATE: Final = 5e3  # of a connection: both ends still see that its request makes progress
MAX_QUEUE_S: Final = 0.008
_BURST_BYTES: Final = 3000  # TCP sends two packets at once, which alone are a queue on a slow line
_MAX_BURST_S: Final = 0.05
_MAX_ACK_DELAY_S: Final = 0.2
_MIN_SHARE: Final = 0.125  # of the best throughput so far
_LASTING: Final = 3  # measurements in a row
_FOREIGN: Final = 12  # a queue that outlasts so many measurements comes from other traffic, which needs the room
_DRAIN_S: Final = 0.2  # the time in which a queue is to be emptied
_DRAIN_SHARE: Final = 0.5  # of the capacity: the lowest rate for that
_RESUME_SHARE: Final = 0.85  # of the capacity: the rate after a queue
_REGAIN_S: Final = 1.5  # the time from there to the whole capacity
_LIMIT_ENDS_S: Final = 10.0
_AVERAGE_S: Final = 1.0
_SAMPLE_BYTES: Final = 16_000  # fewer packets do not show a throughput
_MAX_SAMPLE_S: Final = 0.4
_MAX_EVENING: Final = 0.1
_AWAITED_QUEUE_S: Final = 0.3
_AWAITED_MIN_SHARE: Final = 0.5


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


def shared_queue_s(delays: Collection[float]) -> float:
    """Estimate the uplink's queue from the delay to each store that receives data: the delay that most of them have.

    A single delayed store among several has a narrow link of its own, which delays no commit.
    """
    return median_low(delays) if delays else 0.0


def evened(rate: float, rates: Collection[float]) -> float:
    """Move one store's limit a little towards those of all stores, so that their copies advance together."""
    if rate == inf:
        return rate
    usual = median(each for each in (rate, *rates) if each < inf)
    return min(max(usual, rate * (1 - _MAX_EVENING)), rate * (1 + _MAX_EVENING))


class _Limit:
    """Derives a ``rate`` from measurements of some uploads to one store. It is ``inf`` while there is no limit."""

    def __init__(self) -> None:
        self.rate = inf
        self._sent = 0
        self._seconds = 0.0
        self._averaged_s = 0.0
        self._average = 0.0
        self._best = 0.0

    def update(self, sent: int, seconds: float, queue_s: float) -> None:
        """Process a measurement: ``sent`` bytes have arrived in ``seconds``, behind a queue of ``queue_s``."""
        self._sent += sent
        self._seconds += seconds
        if not self._sent or (self._sent < _SAMPLE_BYTES and self._seconds < _MAX_SAMPLE_S):
            return
        throughput = self._sent / self._seconds
        self._averaged_s = min(self._averaged_s + self._seconds, _AVERAGE_S)
        self._average += (throughput - self._average) * min(self._seconds / self._averaged_s, 1.0)
        self._best = max(self._best, self._average * self._averaged_s / _AVERAGE_S)
        self._adapt(queue_s, throughput, self._seconds)
        self._sent = 0
        self._seconds = 0.0

    def _adapt(self, queue_s: float, throughput: float, seconds: float) -> None:
        """Set ``rate`` after a sample of ``seconds``."""
        raise NotImplementedError


class BackgroundLimit(_Limit):
    """Keeps the queue empty, for uploads that no commit waits for.

    There is no limit until a queue lasts. The rate then falls below the measured capacity until the queue is empty. It
    rises again, first slowly and then faster, until the next queue appears or the limit ends.
    """

    def __init__(self) -> None:
        super().__init__()
        self._capacity = 0.0
        self._queues = 0  # measurements in a row that showed one
        self._calm_s = inf  # of sending since the last queue

    def _adapt(self, queue_s: float, throughput: float, seconds: float) -> None:
        """Lower the rate below the measured capacity if the queue lasts, and raise it again while there is none."""
        # The store may acknowledge a packet only with the next burst, so a low rate alone looks like a queue.
        queue_s -= min(_BURST_BYTES / min(self.rate, self._average), _MAX_ACK_DELAY_S)
        self._queues = self._queues + 1 if queue_s > MAX_QUEUE_S else 0
        # Below the measured capacity, a brief delay comes from a busy store.
        is_expected = self.rate < inf and (self._calm_s >= _REGAIN_S or not self._calm_s)
        if self._queues >= (1 if is_expected else _LASTING):
            # The smoothed round-trip time lags: its last high values come when the link is not full any more.
            weight = min(seconds / _AVERAGE_S, 1.0)
            earlier = self._average if self._calm_s else self._capacity + (throughput - self._capacity) * weight
            self._capacity = max(throughput, earlier)
            self._calm_s = 0.0
            is_foreign = self._queues > _FOREIGN
            share = _DRAIN_SHARE if is_foreign else min(max(1 - queue_s / _DRAIN_S, _DRAIN_SHARE), _RESUME_SHARE)
        else:
            self._calm_s += min(seconds, _MAX_SAMPLE_S)
            share = _RESUME_SHARE + (1 - _RESUME_SHARE) * (self._calm_s / _REGAIN_S) ** 3
        self.rate = max(self._capacity * share, self._best * _MIN_SHARE) if self._calm_s < _LIMIT_ENDS_S else inf


class AwaitedLimit(_Limit):
    """Keeps a short queue, for uploads that commits wait for.

    The line stays full, and the background uploads of other processes yield. But the log's entries and the beacons do
    not wait for seconds in a router with a deep queue.
    """

    def _adapt(self, queue_s: float, throughput: float, seconds: float) -> None:  # noqa: ARG002
        """Send faster than the bytes arrive while the queue is shorter than intended, and slower while it is longer."""
        if self.rate == inf and queue_s < _AWAITED_QUEUE_S:
            return
        if queue_s < _MAX_BURST_S:
            self.rate = 2 * self._average
        else:
            self.rate = self._average * (1 + max(_AWAITED_QUEUE_S - queue_s, -_AWAITED_QUEUE_S))
        self.rate = max(self.rate, self._best * _AWAITED_MIN_SHARE)

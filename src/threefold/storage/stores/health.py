"""Tracks the latency and failures of each store, and derives the order and hedging of reads. Pure; fed by observed.py.

The data is used for liveness only: which store to read from first, and when to query a second one. It never affects
correctness. Only small transfers count as latency, because the time of a large one depends on the network bandwidth.

States of a store, the most severe first:

- *lost*: the membership code reported that the store's ``format`` object is missing. Ends only when it reports the
  store as a member again.
- *unreachable*: its last ``FAILURES_IN_A_ROW`` requests had no definite answer.
- *slow*: its smoothed latency is more than ``SLOW_FACTOR`` times that of the fastest available store, and more than
  ``SLOW_MARGIN`` higher. Smaller differences are hardly noticeable.
- *healthy*.

The smoothed latency (EWMA) weights a new sample by 1/8, as TCP's smoothed round-trip time does (RFC 6298, section 2).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from itertools import takewhile

from threefold.kernel.metrics import Histogram

SMALL = 256 * 1024  # bytes
WINDOW = 60.0  # seconds of samples that the percentiles cover
SAMPLES = 512  # maximum for each store and operation
FAILURES_IN_A_ROW = 3
SLOW_FACTOR = 3.0
SLOW_MARGIN = 0.050  # seconds
HEDGE_FLOOR = 0.010  # seconds: an earlier second request would cost more than it saves
HEDGE_CEILING = 1.0  # seconds: the longest wait before a second store is queried
_WEIGHT = 1 / 8


class StoreOperation(Enum):
    __hash__ = object.__hash__  # faster than Enum's hash, a Python function that each create would call four times

    CREATE = "create"
    WRITE = "write"
    READ = "read"
    LIST = "list"
    DELETE = "delete"


_WRITES = (StoreOperation.CREATE, StoreOperation.WRITE)


class HealthState(Enum):
    HEALTHY = "healthy"
    SLOW = "slow"
    UNREACHABLE = "unreachable"
    LOST = "lost"


@dataclass(frozen=True, slots=True)
class Latency:
    """Latency of small requests within the window, in seconds."""

    operation: StoreOperation
    ewma: float
    p50: float
    p99: float
    samples: int


@dataclass(frozen=True, slots=True)
class StoreHealth:
    """The health of one store, as status commands show it. Times are those of ``Clock.monotonic``."""

    name: str
    state: HealthState
    latencies: tuple[Latency, ...]
    requests: int
    failures: int
    consecutive_failures: int
    last_error: str
    last_error_at: float | None
    last_answer_at: float | None


@dataclass(slots=True)
class _Track:
    ewma: float
    samples: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=SAMPLES))  # (at, seconds)

    def recent(self, now: float) -> list[float]:
        newest = takewhile(lambda sample: now - sample[0] <= WINDOW, reversed(self.samples))
        return sorted(seconds for _, seconds in newest)


@dataclass(slots=True)
class _StoreStats:
    tracks: dict[StoreOperation, _Track] = field(default_factory=dict)
    write_seconds: Histogram = field(default_factory=Histogram)
    requests: int = 0
    failures: int = 0
    consecutive_failures: int = 0
    last_error: str = ""
    last_error_at: float | None = None
    last_answer_at: float | None = None
    lost: bool = False

    def took(self, operation: StoreOperation, seconds: float, now: float) -> None:
        track = self.tracks.get(operation)
        if track is None:
            track = self.tracks[operation] = _Track(ewma=seconds)
        track.ewma += _WEIGHT * (seconds - track.ewma)
        track.samples.append((now, seconds))

    def latency(self, operation: StoreOperation, now: float) -> float | None:
        """The smoothed latency, or None if the last sample is older than `WINDOW`: then the latency is unknown."""
        track = self.tracks.get(operation)
        return track.ewma if track is not None and now - track.samples[-1][0] <= WINDOW else None


class HealthBook:
    """The health of all stores of a deployment."""

    def __init__(self, names: Iterable[str]) -> None:
        self._stats = {name: _StoreStats() for name in names}

    def record(
        self, name: str, operation: StoreOperation, seconds: float, size: int, error: str | None, now: float
    ) -> None:
        """Record a finished request. ``error``: the reason, if the answer was Unknown."""
        stats = self._stats[name]
        stats.requests += 1
        if error is not None:
            stats.failures += 1
            stats.consecutive_failures += 1
            stats.last_error, stats.last_error_at = error, now
            return
        stats.consecutive_failures = 0
        stats.last_answer_at = now
        if size <= SMALL:
            stats.took(operation, seconds, now)
            if operation in _WRITES:
                stats.write_seconds.observe(seconds)

    def failures(self, name: str) -> int:
        return self._stats[name].failures

    def write_seconds(self, name: str) -> Histogram:
        """The durations of the store's successful small writes."""
        return self._stats[name].write_seconds

    def record_cancelled(self, name: str, operation: StoreOperation, seconds: float, now: float) -> None:
        """Record a request that was cancelled after ``seconds``. It counts as a latency sample, but not as a failure.

        Otherwise a store that always loses hedged reads would keep an outdated low latency.
        """
        stats = self._stats[name]
        stats.requests += 1
        stats.took(operation, seconds, now)

    def mark_lost(self, name: str, reason: str, now: float) -> None:
        """Record that the store answers but lost its content, so it is no member (quorum/store_status.py)."""
        stats = self._stats[name]
        stats.lost, stats.last_error, stats.last_error_at = True, reason, now

    def mark_member(self, name: str) -> None:
        self._stats[name].lost = False

    def state(self, name: str, now: float) -> HealthState:
        stats = self._stats[name]
        if stats.lost:
            return HealthState.LOST
        if stats.consecutive_failures >= FAILURES_IN_A_ROW:
            return HealthState.UNREACHABLE
        return (
            HealthState.SLOW
            if any(self._is_slow(stats, operation, now) for operation in stats.tracks)
            else HealthState.HEALTHY
        )

    def snapshot(self, now: float) -> tuple[StoreHealth, ...]:
        return tuple(
            StoreHealth(
                name=name,
                state=self.state(name, now),
                latencies=tuple(_latency(operation, track, now) for operation, track in stats.tracks.items()),
                requests=stats.requests,
                failures=stats.failures,
                consecutive_failures=stats.consecutive_failures,
                last_error=stats.last_error,
                last_error_at=stats.last_error_at,
                last_answer_at=stats.last_answer_at,
            )
            for name, stats in self._stats.items()
        )

    def latency(self, name: str, operation: StoreOperation, now: float) -> Latency | None:
        """One line of `snapshot`; None if there was no such request."""
        track = self._stats[name].tracks.get(operation)
        return None if track is None else _latency(operation, track, now)

    def fastest_first(self, operation: StoreOperation, now: float) -> tuple[str, ...]:
        """All stores, ordered by state, number of consecutive failures and latency. Lost stores are last.

        A store without a recent sample comes before others with as many failures, so that its latency is measured.
        """

        def rank(name: str) -> tuple[bool, int, float]:
            stats = self._stats[name]
            return stats.lost, stats.consecutive_failures, stats.latency(operation, now) or 0.0

        return tuple(sorted(self._stats, key=rank))

    def hedge_after(self, name: str, operation: StoreOperation, now: float) -> float:
        """Seconds to wait for this store before a second one is queried too: its p95, within fixed bounds.

        0 if the last request to this store failed.
        """
        stats = self._stats[name]
        if stats.lost or stats.consecutive_failures:
            return 0.0
        track = stats.tracks.get(operation)
        recent = track.recent(now) if track is not None else []
        return min(max(_percentile(recent, 95), HEDGE_FLOOR), HEDGE_CEILING)

    def _is_slow(self, stats: _StoreStats, operation: StoreOperation, now: float) -> bool:
        own = stats.latency(operation, now)
        others = [
            latency
            for other in self._stats.values()
            if other is not stats and not other.lost and other.consecutive_failures < FAILURES_IN_A_ROW
            if (latency := other.latency(operation, now)) is not None
        ]
        if own is None or not others:
            return False
        return own > SLOW_FACTOR * min(others) and own > min(others) + SLOW_MARGIN


def _latency(operation: StoreOperation, track: _Track, now: float) -> Latency:
    recent = track.recent(now)
    return Latency(operation, track.ewma, _percentile(recent, 50), _percentile(recent, 99), len(recent))


def _percentile(ascending: list[float], percent: int) -> float:
    """The percentile by the nearest-rank method; 0 for an empty list."""
    return ascending[max(0, -(-len(ascending) * percent // 100) - 1)] if ascending else 0.0

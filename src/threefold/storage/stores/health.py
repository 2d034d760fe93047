"""Counts the requests, bytes and failures of each store, and keeps its recent latencies. Pure; fed by observed.py.

The figures are shown to operators and score the stores. They never affect correctness. Only small transfers count as
latency, because the time of a large one depends on the network bandwidth.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from itertools import takewhile

from threefold.kernel.output.metrics import Histogram

SMALL = 256 * 1024  # bytes
WINDOW = 60.0  # seconds of samples that the percentiles cover
SAMPLES = 512  # maximum for each store and operation


class StoreOperation(Enum):
    """The kinds of request for which latency and traffic are counted separately."""

    __hash__ = object.__hash__  # faster than Enum's hash, a Python function that each create would call four times

    CREATE = "create"
    WRITE = "write"
    READ = "read"
    LIST = "list"
    DELETE = "delete"


_WRITES = (StoreOperation.CREATE, StoreOperation.WRITE)
_Samples = deque[tuple[float, float]]


@dataclass(frozen=True, slots=True)
class Latency:
    """Latency of small requests within the window, in seconds."""

    operation: StoreOperation
    p50: float
    p99: float
    samples: int


@dataclass(frozen=True, slots=True)
class StoreHealth:
    """The health of one store, as status commands show it."""

    name: str
    latencies: tuple[Latency, ...]
    requests: int
    failures: int
    consecutive_failures: int
    is_unheard: bool = False  # it has had requests, and has answered none


@dataclass(slots=True)
class _StoreStats:
    """The counters and the recent latency samples of one store."""

    # By operation: (at, seconds) of the newest small requests.
    samples: dict[StoreOperation, _Samples] = field(default_factory=lambda: defaultdict(lambda: deque(maxlen=SAMPLES)))
    write_seconds: Histogram = field(default_factory=Histogram)
    requests: int = 0
    failures: int = 0
    consecutive_failures: int = 0
    has_answered: bool = False

    def took(self, operation: StoreOperation, seconds: float, now: float) -> None:
        """Add a latency sample: a request of this operation has taken ``seconds``, and ended at ``now``."""
        self.samples[operation].append((now, seconds))


class HealthBook:
    """The health of all stores of a deployment."""

    def __init__(self, names: Iterable[str]) -> None:
        """Start empty statistics for each of the stores ``names``."""
        self._stats = {name: _StoreStats() for name in names}

    def record(
        self, name: str, operation: StoreOperation, seconds: float, size: int, error: str | None, now: float
    ) -> None:
        """Count a finished request to the store ``name``, and keep its latency if it was small and succeeded.

        ``error`` is the reason if the answer was Unknown, and otherwise None.
        """
        stats = self._stats[name]
        stats.requests += 1
        if error is not None:
            stats.failures += 1
            stats.consecutive_failures += 1
            return
        stats.consecutive_failures = 0
        stats.has_answered = True
        if size <= SMALL:
            stats.took(operation, seconds, now)
            if operation in _WRITES:
                stats.write_seconds.observe(seconds)

    def failures(self, name: str) -> int:
        """Return how many requests to the store ``name`` have ended without a definite answer."""
        return self._stats[name].failures

    def write_seconds(self, name: str) -> Histogram:
        """Return the histogram of the durations of the store's successful small creates and overwrites."""
        return self._stats[name].write_seconds

    def record_cancelled(self, name: str, operation: StoreOperation, seconds: float, now: float) -> None:
        """Record a request that was cancelled after ``seconds``. It counts as a latency sample, but not as a failure.

        Otherwise a store that always loses hedged reads would keep an outdated low latency.
        """
        stats = self._stats[name]
        stats.requests += 1
        stats.took(operation, seconds, now)

    def snapshot(self, now: float) -> tuple[StoreHealth, ...]:
        """Return the current counters and latency percentiles of every store."""
        return tuple(
            StoreHealth(
                name=name,
                latencies=tuple(_latency(operation, samples, now) for operation, samples in stats.samples.items()),
                requests=stats.requests,
                failures=stats.failures,
                consecutive_failures=stats.consecutive_failures,
                is_unheard=stats.requests > 0 and not stats.has_answered,
            )
            for name, stats in self._stats.items()
        )

    def latency(self, name: str, operation: StoreOperation, now: float) -> Latency | None:
        """Return the recent latency of one operation on the store ``name``, or None if it never had a sample."""
        samples = self._stats[name].samples.get(operation)
        return None if samples is None else _latency(operation, samples, now)


def _latency(operation: StoreOperation, samples: _Samples, now: float) -> Latency:
    """Compute the median and the 99th percentile of the samples of the last `WINDOW` seconds."""
    newest = takewhile(lambda sample: now - sample[0] <= WINDOW, reversed(samples))
    recent = sorted(seconds for _, seconds in newest)
    return Latency(operation, _percentile(recent, 50), _percentile(recent, 99), len(recent))


def _percentile(ascending: list[float], percent: int) -> float:
    """Return a percentile of sorted values by the nearest-rank method, or 0 for an empty list."""
    return ascending[max(0, -(-len(ascending) * percent // 100) - 1)] if ascending else 0.0


@dataclass(frozen=True, slots=True)
class Traffic:
    """The requests to one store for one operation and purpose. The purpose is the first part of the keys."""

    store: str
    operation: StoreOperation
    purpose: str
    requests: int
    unknown: int  # requests without a definite answer
    bytes_out: int  # to the store
    bytes_in: int
    large_bytes: int = 0  # bytes of large transfers, included above; they show the network bandwidth
    large_seconds: float = 0.0  # duration of these transfers

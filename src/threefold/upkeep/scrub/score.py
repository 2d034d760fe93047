"""Computes a score for each store from measurements, as evidence for choosing or replacing a provider. Pure.

    score = 100 * answered**10 * sqrt(speed) * soundness

- answered: the share of requests that got a definite answer, over the last 30 days (scrub_record.py). The tenth power
  makes a store that fails one request in a hundred (0.904) much worse than one that fails one in a thousand (0.990).
- speed: (best p99 + 50 ms) / (own p99 + 50 ms); the fastest of the three stores has 1. Differences below 50 ms are
  hardly noticeable, because a commit does not wait for the slowest store. The square root lowers the weight, because a
  slow store costs time and not data.
- soundness: 1 / (1 + damaged copies per 10 000 objects read). Missing copies do not count here: they are usually the
  result of an outage, which `answered` already includes.

A factor without measurements is 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from threefold.storage.stores.health import StoreHealth, StoreOperation

FORMULA: Final = "100 * answered^10 * sqrt((best p99 + 50 ms) / (p99 + 50 ms)) / (1 + damaged per 10 000 objects read)"
_UNNOTICEABLE_MS: Final = 50.0
_PER_OBJECTS: Final = 10_000


@dataclass(slots=True)
class Tally:
    """Measurements of one store on one day, taken by scrubs and status commands."""

    requests: int = 0
    failures: int = 0
    objects: int = 0  # read and verified
    damaged: int = 0
    missing: int = 0
    p50_ms: float = 0.0
    p99_ms: float = 0.0

    def took(self, health: StoreHealth) -> None:
        """Add the request statistics of a process. The latency is that of small reads."""
        self.requests += health.requests
        self.failures += health.failures
        for latency in health.latencies:
            if latency.operation is StoreOperation.READ and latency.samples:
                self.p50_ms, self.p99_ms = round(1000 * latency.p50, 2), round(1000 * latency.p99, 2)


@dataclass(frozen=True, slots=True)
class Score:
    """A store's score from 0 to 100, with its three factors and the counts behind them."""

    score: float
    answered: float
    speed: float
    soundness: float
    requests: int
    objects: int
    damaged: int


def scores(tallies: Mapping[str, Iterable[Tally]]) -> dict[str, Score]:
    """Compute the score of each store from its daily tallies.

    The tallies are ordered by day; the latency is that of the newest tally that has one.
    """
    days = {name: list(each) for name, each in tallies.items()}
    p99 = {name: next((day.p99_ms for day in reversed(each) if day.p99_ms), 0.0) for name, each in days.items()}
    best = min((each for each in p99.values() if each), default=0.0)
    return {name: _score(each, p99[name], best) for name, each in days.items()}


def _score(days: list[Tally], p99: float, best: float) -> Score:
    """Compute one store's score from its tallies, its p99 latency and the ``best`` p99 of all stores."""
    requests, failures = sum(day.requests for day in days), sum(day.failures for day in days)
    objects, damaged = sum(day.objects for day in days), sum(day.damaged for day in days)
    answered = 1 - failures / requests if requests else 1.0
    speed = (best + _UNNOTICEABLE_MS) / (p99 + _UNNOTICEABLE_MS) if p99 else 1.0
    soundness = 1 / (1 + damaged * _PER_OBJECTS / objects) if objects else 1.0
    score = 100 * answered**10 * speed**0.5 * soundness
    return Score(round(score, 1), answered, speed, soundness, requests, objects, damaged)

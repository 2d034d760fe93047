"""Metrics as plain values, which health/monitor/endpoint.py converts to Prometheus's format. Pure."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

BUCKETS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)


class Histogram:
    """Counts durations. Unlike prometheus-client's it takes no lock, because it is used in the commit path."""

    __slots__ = ("counts", "total_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self.total_s = 0.0

    def observe(self, seconds: float) -> None:
        """Count one duration in its bucket, and add it to the total."""
        self.counts[bisect_left(BUCKETS_S, seconds)] += 1
        self.total_s += seconds


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of a Prometheus metric, without a value."""

    name: str
    help: str
    kind: Literal["gauge", "counter", "histogram"] = "gauge"

    def of(self, value: float | Histogram | None, **labels: str) -> Sample:
        """Return a sample of this metric with these labels. A value of None is unknown, and is not published."""
        return Sample(self, value, labels)


class Sample(NamedTuple):
    """One value of a metric, with its labels."""

    metric: Metric
    value: float | Histogram | None
    labels: Mapping[str, str]

"""Writes samples in Prometheus's text format, in small pieces, so that commits can be handled in between."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from importlib import import_module
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from threefold.kernel.output.metrics import BUCKETS_S, Histogram, Metric, Sample
from threefold.kernel.process.threads import in_own_thread

if TYPE_CHECKING:
    import prometheus_client

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_LINES_PER_PIECE: Final = 45
_BOUNDS: Final = (*map(str, BUCKETS_S), "+Inf")


async def load_library() -> None:
    """Import Prometheus's client in a thread, before the first `render`. A process without scrapes saves its memory."""
    if not _load.cache_info().currsize:
        await asyncio.wrap_future(in_own_thread(_load))


@cache
def _load() -> None:
    import_module("prometheus_client")


def render(samples: Mapping[Metric, Sequence[Sample]]) -> Iterator[bytes]:
    """The process's standard metrics, then ``samples``."""
    import prometheus_client  # noqa: PLC0415 - see `load_library`

    yield prometheus_client.generate_latest(prometheus_client.PROCESS_COLLECTOR)
    for metric, of_metric in samples.items():
        step = _LINES_PER_PIECE // (len(_BOUNDS) if metric.kind == "histogram" else 1)
        for start in range(0, len(of_metric), step):
            text = prometheus_client.generate_latest(_Piece(metric, of_metric[start : start + step]))
            yield text.split(b"\n", 2)[2] if start else text  # HELP and TYPE may appear only once


class _Piece:
    """A collector for some samples of one metric."""

    def __init__(self, metric: Metric, samples: Sequence[Sample]) -> None:
        self._metric = metric
        self._samples = samples

    def collect(self) -> Iterator[prometheus_client.Metric]:
        import prometheus_client  # noqa: PLC0415 - see `load_library`

        name = self._metric.name
        family = prometheus_client.Metric(name.removesuffix("_total"), self._metric.help, self._metric.kind)
        for _, value, labels in self._samples:
            if isinstance(value, Histogram):
                for bound, count in zip(_BOUNDS, accumulate(value.counts), strict=True):
                    family.add_sample(f"{name}_bucket", {**labels, "le": bound}, count)
                family.add_sample(f"{name}_count", dict(labels), sum(value.counts))
                family.add_sample(f"{name}_sum", dict(labels), value.total_s)
            elif value is not None:
                family.add_sample(name, dict(labels), value)
        yield family

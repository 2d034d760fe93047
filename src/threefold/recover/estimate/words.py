"""Puts the estimate of a recovery into the words that `status`, the console and a drill share. Pure."""

from __future__ import annotations

from threefold.kernel.output.words import duration, plural, size
from threefold.recover.estimate.estimate import FixedTime, Rate, Rates, Sizes


def about(seconds: float) -> str:
    """Round an estimate, so that it does not look like a measurement: ``about 12 s``, ``about 25 min``."""
    step = 1 if seconds < 30 else 5 if seconds < 60 else 30 if seconds < 300 else 60 if seconds < 3600 else 600
    return f"about {duration(max(round(seconds / step), 1) * step)}"


def sizes_text(sizes: Sizes) -> str:
    """Name what is restored: ``1.2 GB of snapshot, 300 MB of log, 1,200 files (3.0 GB)``."""
    files = f", {plural(sizes.files, 'file')} ({size(sizes.file_bytes)})" if sizes.files else ""
    return f"{size(sizes.snapshot_bytes)} of snapshot, {size(sizes.log_bytes)} of log{files}"


def rates_sentences(rates: Rates, sizes: Sizes) -> list[str]:
    """State the rates for these sizes, grouped by the drill that measured them. The defaults come last."""
    parts: list[tuple[Rate | FixedTime, str]] = [
        (rates.snapshot_bytes, f"snapshot {size(rates.snapshot_bytes.per_second)}/s"),
        (rates.log_bytes, f"log {size(rates.log_bytes.per_second)}/s"),
    ]
    if sizes.files:
        parts.append((rates.files, f"{rates.files.per_second:,.0f} files/s and {size(rates.file_bytes.per_second)}/s"))
    parts.append((rates.fixed, f"{duration(rates.fixed.seconds)} fixed"))
    by_origin: dict[str, list[str]] = {}
    for rate, text in sorted(parts, key=lambda each: each[0].drill_at, reverse=True):
        of_drill = f"Rates of the drill of {rate.drill_at[:10]}, on its machine {rate.machine}".rstrip()
        by_origin.setdefault(of_drill if rate.drill_at else "Default rates, not measured", []).append(text)
    return [f"{origin}: {', '.join(texts)}." for origin, texts in by_origin.items()]

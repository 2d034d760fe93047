"""Estimates the time of a recovery from sizes and rates, and derives the rates from what a drill has measured. Pure.

time = fixed time + snapshot / its rate + log / its rate + number of files / their rate + their size / its rate

A part whose rate no drill has measured takes at least as long as its download. The time of `estimate` ends when the
database accepts writes and the files are restored, as a drill does. `until_work` adds the start of the protection. No
safety decision uses either.

`status`, the console and a drill share the words for an estimate, which are at the end of this file.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final

from threefold.kernel.output.words import duration, plural, size
from threefold.kernel.parsing.json_records import Mandatory, from_json
from threefold.protect.reports.line_report import bits

# The defaults describe a small machine near its stores.
FIXED_S: Final = 3.0  # for finding the recovery point, and for the start and the promotion of PostgreSQL
DEFAULT_SNAPSHOT_BYTES_S: Final = 150e6  # uncompressed
DEFAULT_LOG_BYTES_S: Final = 80e6
DEFAULT_FILES_S: Final = 1500.0
DEFAULT_FILE_BYTES_S: Final = 80e6
PROTECTION_S: Final = 15.0  # for `up`, which continues from the stored snapshot
MIN_WORK_S: Final = 3.0  # data that takes less at the default rate is too small to give a rate


@dataclass(frozen=True, slots=True)
class Sizes:
    """What a recovery restores. All sizes are uncompressed, except the last one, which is 0 if it is unknown."""

    snapshot_bytes: int
    log_bytes: int
    files: int = 0
    file_bytes: int = 0
    stored_snapshot_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Rate:
    """An amount for each second. The drill that began at ``drill_at`` measured it on ``machine``; empty: a default."""

    per_second: Mandatory[float]
    drill_at: Mandatory[str] = ""
    machine: Mandatory[str] = ""


@dataclass(frozen=True, slots=True)
class FixedTime:
    """The time that does not depend on the sizes. ``drill_at`` and ``machine`` are as in `Rate`."""

    seconds: Mandatory[float]
    drill_at: Mandatory[str] = ""
    machine: Mandatory[str] = ""


@dataclass(frozen=True, slots=True)
class Rates:
    """The rate for each field of `Sizes`, and the fixed time.

    ``download`` is the speed of the line from the stores in bytes a second, as `init` has measured it; 0 if it has not.
    """

    snapshot_bytes: Mandatory[Rate] = Rate(DEFAULT_SNAPSHOT_BYTES_S)
    log_bytes: Mandatory[Rate] = Rate(DEFAULT_LOG_BYTES_S)
    files: Mandatory[Rate] = Rate(DEFAULT_FILES_S)
    file_bytes: Mandatory[Rate] = Rate(DEFAULT_FILE_BYTES_S)
    fixed: Mandatory[FixedTime] = FixedTime(FIXED_S)
    download: int = 0

    @property
    def has_drill(self) -> bool:
        """Return whether a drill has measured a time that includes the download of the snapshot."""
        return bool(self.fixed.drill_at or self.snapshot_bytes.drill_at)


DEFAULT_RATES: Final = Rates()


@dataclass(frozen=True, slots=True)
class Times:
    """The seconds of a recovery, estimated or measured. ``total`` is the sum of the others."""

    total: float
    fixed: float
    snapshot: float
    log: float
    files: float
    protection: float = 0.0


def estimate(sizes: Sizes, rates: Rates) -> Times:
    """Estimate the time until the database and the files are back.

    The log is assumed to compress as the snapshot does. Files are assumed not to compress: most attachments do not.
    """

    def seconds(amount: int, rate: Rate, stored_bytes: float) -> float:
        download_s = stored_bytes / rates.download if rates.download and not rate.drill_at else 0.0
        return max(amount / rate.per_second, download_s)

    stored_share = sizes.stored_snapshot_bytes / max(sizes.snapshot_bytes, 1)
    return _times(
        rates.fixed.seconds,
        seconds(sizes.snapshot_bytes, rates.snapshot_bytes, sizes.stored_snapshot_bytes),
        seconds(sizes.log_bytes, rates.log_bytes, sizes.log_bytes * stored_share),
        sizes.files / rates.files.per_second + seconds(sizes.file_bytes, rates.file_bytes, sizes.file_bytes),
    )


def until_work(recovery: Times) -> Times:
    """Add the start of the protection to the time of a recovery: people work only after that."""
    return replace(recovery, total=round(recovery.total + PROTECTION_S, 3), protection=PROTECTION_S)


def measured_times(total_s: float, snapshot_s: float, log_s: float, files_s: float) -> Times:
    """Divide the measured time of a recovery as `estimate` does.

    ``log_s`` includes the start and the promotion of PostgreSQL, so the fixed time is taken from it. At least half
    remains for the log: a machine that starts faster than assumed must not get a rate far above its real one.
    """
    log_s = max(log_s - FIXED_S, log_s / 2)
    return _times(total_s - snapshot_s - log_s - files_s, snapshot_s, log_s, files_s)


def rates_after(earlier: Rates, sizes: Sizes, measured: Times, drill_at: str, machine: str) -> Rates:
    """Derive the rates from a drill. A part with too little data keeps its ``earlier`` rate.

    One time cannot separate the number of files from their size, so both default rates change by the same factor. The
    time that the rates do not explain becomes the fixed time, if it exceeds the default. So a small system on a slow
    machine also learns from its drill.
    """
    by_default = estimate(sizes, DEFAULT_RATES)

    def scaled(default: float, default_s: float, measured_s: float, kept: Rate) -> Rate:
        if default_s < MIN_WORK_S or measured_s <= 0:
            return kept
        return Rate(round(default * default_s / measured_s, 3), drill_at, machine)

    rates = Rates(
        scaled(DEFAULT_SNAPSHOT_BYTES_S, by_default.snapshot, measured.snapshot, earlier.snapshot_bytes),
        scaled(DEFAULT_LOG_BYTES_S, by_default.log, measured.log, earlier.log_bytes),
        scaled(DEFAULT_FILES_S, by_default.files, measured.files, earlier.files),
        scaled(DEFAULT_FILE_BYTES_S, by_default.files, measured.files, earlier.file_bytes),
        download=earlier.download,
    )
    fixed_s = round(FIXED_S + measured.total - estimate(sizes, rates).total, 3)
    return replace(rates, fixed=FixedTime(fixed_s, drill_at, machine)) if fixed_s > FIXED_S else rates


def rates_from(record: Any) -> Rates:
    """Read rates from JSON, without the fields of later versions. Absent or invalid ones are the defaults."""
    try:
        rates = from_json(Rates, record)
    except ValueError:
        return DEFAULT_RATES
    speeds = (rates.snapshot_bytes, rates.log_bytes, rates.files, rates.file_bytes)
    is_valid = rates.fixed.seconds > 0 and all(each.per_second > 0 for each in speeds)
    return rates if is_valid else DEFAULT_RATES


def _times(*parts: float) -> Times:
    return Times(round(sum(parts), 3), *(round(each, 3) for each in parts))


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
    line = [f"The line from the stores, as `init` measured it: {bits(rates.download)}."] if rates.download else []
    return [*line, *(f"{origin}: {', '.join(texts)}." for origin, texts in by_origin.items())]

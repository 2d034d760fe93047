"""Compares the estimate that was made before a drill with what the drill measured. Pure."""

from __future__ import annotations

from dataclasses import replace

from threefold.features.drill.result import DrillResult, Timing
from threefold.kernel.output.words import duration
from threefold.recover.estimate.estimate import Sizes, measured_times, rates_after
from threefold.recover.estimate.words import about

_OUTSIDE_THE_ESTIMATE = ("promote", "application")  # phases


def with_measurement(timing: Timing, result: DrillResult, snapshot_bytes: int, log_bytes: int) -> Timing:
    """Add the times and the rates of a drill that has recovered the database and the files."""
    sets = result.files.sets
    sizes = Sizes(snapshot_bytes, log_bytes, sum(each.files for each in sets), sum(each.size_bytes for each in sets))
    seconds = {each.name: each.seconds for each in result.phases if each.name not in _OUTSIDE_THE_ESTIMATE}
    log_s = seconds.get("wal", 0.0) + seconds.get("replay", 0.0)
    measured = measured_times(sum(seconds.values()), seconds.get("restore", 0.0), log_s, seconds.get("files", 0.0))
    rates = rates_after(timing.rates, sizes, measured, result.began_at, result.scope.machine)
    return replace(timing, measured_sizes=sizes, measured=measured, next_rates=rates)


def comparison(timing: Timing) -> str:
    """Say how the measured time of the recovery differs from the estimate."""
    estimated = f"{about(timing.estimated.total)} to recover"
    if timing.measured is None:
        return f"{estimated}; not measured"
    change = round(100 * (timing.measured.total / timing.estimated.total - 1))
    difference = f"{abs(change)} % {'longer' if change > 0 else 'shorter'}" if change else "the same"
    return f"{estimated}; measured {duration(timing.measured.total)}, {difference}"

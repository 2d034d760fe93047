"""Formats the values of a report for people. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from threefold.features.drill.reports.drill_schedule import DrillHistory
from threefold.features.drill.reports.report_summary import ReportSummary
from threefold.kernel.output.words import exact_duration, plural

UNKNOWN: Final = "not measured"


def seconds(value: float | None) -> str:
    return UNKNOWN if value is None else exact_duration(value)


def moment(text: str, form: str = "%Y-%m-%d %H:%M:%S UTC") -> str:
    """An ISO 8601 time in UTC. Any other text is returned as it is."""
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        return text
    return at.astimezone(UTC).strftime(form) if at.tzinfo else text


def number(value: int | None) -> str:
    return UNKNOWN if value is None else f"{value:,}"


def money(amount: float, currency: str) -> str:
    return f"less than 0.01 {currency}" if 0 < amount < 0.01 else f"{amount:,.2f} {currency}"


def reservation(summary: ReportSummary) -> str:
    """Follows "passed": the deviations include all that could not be checked."""
    count = summary.deviations if summary.outcome == "passed" else 0
    return f", with {plural(count, 'deviation')}" if count else ""


def newest_trend(summaries: Sequence[ReportSummary]) -> str:
    """The `trend` of the newest passed drill."""
    if (passed := DrillHistory.of(summaries).passed) is None:
        return ""
    return trend(passed.recovery_seconds, [each for each in summaries if each.began < passed.began])


def trend(recovery_seconds: float | None, earlier: Sequence[ReportSummary]) -> str:
    """Compares a recovery time with that of the newest passed drill in ``earlier``. Empty if either is unknown."""
    before = next((each for each in reversed(earlier) if each.outcome == "passed"), None)
    if recovery_seconds is None or before is None or not before.recovery_seconds:
        return ""
    change = round(100 * (recovery_seconds / before.recovery_seconds - 1))
    comparison = f"{abs(change)} % {'longer' if change > 0 else 'shorter'} than" if change else "the same as"
    return (
        f"The recovery time of {seconds(recovery_seconds)} is {comparison} in drill {before.number} "
        f"({seconds(before.recovery_seconds)})."
    )

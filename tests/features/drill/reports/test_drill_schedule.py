"""A daily timer over simulated years: how often drills run, and when the alert begins."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from itertools import pairwise

import pytest

from threefold.features.drill.reports.drill_schedule import DrillHistory, DrillSchedule
from threefold.features.drill.reports.report_summary import ChainLink, ReportSummary

START, DAY = datetime(2030, 1, 1, 2, tzinfo=UTC), timedelta(days=1)
TWICE_A_YEAR = DrillSchedule(182 * DAY)


def _summary(at: datetime, outcome: str) -> ReportSummary:
    return ReportSummary(
        f"0001-{at:%Y%m%dT%H%M%SZ}", "", (), "", outcome, at.isoformat(), "", "", "", None, None, 0, ""
    )


def _days_with_a_drill(schedule: DrillSchedule, days: int, outcomes: tuple[str, ...] = ()) -> list[int]:
    """``outcomes``: of the first drills; the later ones pass."""
    reports, found, jitter = [], [], random.Random(18)
    for day in range(days):
        now, history = START + day * DAY + timedelta(seconds=jitter.randrange(120)), DrillHistory.of(reports)
        if not outcomes and history.passed_at:
            assert (now - history.passed_at).total_seconds() < schedule.max_age_s(history.passed_at, now)
        if schedule.due(history, now).run:
            reports.append(_summary(now, outcomes[len(found)] if len(found) < len(outcomes) else "passed"))
            found.append(day)
    return found


@pytest.mark.parametrize("every", [1, 7, 182])
def test_a_daily_timer_keeps_the_interval_and_raises_no_alert(every: int) -> None:
    days = _days_with_a_drill(DrillSchedule(every * DAY), 4 * every + 1)
    assert (len(days), {later - earlier for earlier, later in pairwise(days)}) == (5, {every})


def test_a_failed_drill_is_repeated_with_growing_pauses() -> None:
    assert _days_with_a_drill(TWICE_A_YEAR, 215, ("failed",) * 5) == [0, 1, 3, 7, 14, 21, 203]


def test_a_stopped_drill_is_repeated_the_next_day_only_if_one_is_due() -> None:
    assert _days_with_a_drill(TWICE_A_YEAR, 10, ("stopped", "stopped")) == [0, 1, 2]
    history = DrillHistory.of([_summary(START, "passed"), _summary(START + DAY, "stopped")])
    assert (history.failed, TWICE_A_YEAR.due(history, START + 9 * DAY).run) == (None, False)


def test_a_set_day_applies_once() -> None:
    schedule = DrillSchedule(182 * DAY, next_due=date(2030, 1, 11))
    assert _days_with_a_drill(schedule, 200) == [10, 192]
    assert schedule.max_age_s(None, START) == 0 < schedule.max_age_s(None, START + 13 * DAY)


@pytest.mark.parametrize(("max_age", "days"), [(None, 184), (100 * DAY, 100), (0 * DAY, 0)])
def test_the_alert_follows_the_schedule_unless_max_drill_age_is_set(max_age: timedelta | None, days: int) -> None:
    assert DrillSchedule(182 * DAY, max_age=max_age).max_age_s(START, START) == days * 86400


def test_a_report_from_a_clock_that_was_ahead_causes_one_drill_and_then_counts_no_more() -> None:
    wrong = _summary(START + 365 * DAY, "passed")
    assert TWICE_A_YEAR.due(DrillHistory.of([wrong]), START).run
    right = replace(
        _summary(START, "passed"), name=f"0002-{START:%Y%m%dT%H%M%SZ}", previous=(ChainLink(wrong.name, ""),)
    )
    due = TWICE_A_YEAR.due(DrillHistory.of([wrong, right]), START + DAY)
    assert (due.run, due.next_due) == (False, START + 182 * DAY)

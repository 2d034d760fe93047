"""The thresholds of the alert, and what `threefold status` says about the watcher."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from threefold.features.undo.log.alert_rules import AlertRules
from threefold.features.undo.records_results import TableCounts
from threefold.features.undo.undo_health import watcher_lines, watcher_of
from threefold.features.undo.watcher_beacon import WatchState
from threefold.kernel.errors import Unavailable
from threefold.settings.sections.alerts_section import AlertsSection

NOW = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("tables", "rule"),
    [
        ([TableCounts("a.huge", updated=999, inserted=10**6)], ""),
        ([TableCounts("a.huge", updated=999), TableCounts("a.tiny", deleted=1)], "rows"),
        ([TableCounts("a.tiny", deleted=49)], ""),
        ([TableCounts("a.tiny", deleted=25, updated=25)], "table_percent"),
        ([TableCounts("a.medium", updated=99)], ""),
        ([TableCounts("a.medium", updated=100)], "table_percent"),
        ([TableCounts("a.tiny", replaced=True)], "replaced"),
        ([TableCounts("edge.x", replaced=True), TableCounts("a.jobs", deleted=5000)], ""),
        ([TableCounts("edge.x", deleted=1), TableCounts("jobs.edge", deleted=5000)], "rows"),
    ],
)
def test_default_thresholds(tables, rule) -> None:
    default = AlertsSection()
    rules = AlertRules(default.rows, default.table_rows, default.table_percent, ("edge.*", "job*"))
    assert rules.broken_by(tables, {"a.huge": 10**7, "a.medium": 2000, "a.tiny": 60}) == rule


def _state(reported_s: int, checked_s: int, **more) -> WatchState:
    at, checked_at = ((NOW - timedelta(seconds=each)).isoformat() for each in (reported_s, checked_s))
    return WatchState("", at=at, checked_at=checked_at, interval_s=10, **more)


@pytest.mark.parametrize(
    ("seen", "state"),
    [
        (_state(30, 40), "watching"),
        (_state(80, 80), "stopped"),
        (_state(1, 1, stopped=True), "stopped"),
        (_state(1, 120), "behind"),
        (_state(1, 1, trouble="cannot connect"), "behind"),
        (_state(-3600, -3600), "unknown"),
        (Unavailable("too few stores answer"), "unknown"),
        (None, "never started"),
    ],
)
def test_status_says_no_alert_only_while_the_watcher_works(seen, state) -> None:
    assert watcher_of(seen, NOW).state == state
    assert ("no alert" in "".join(map(str, watcher_lines(watcher_of(seen, NOW))))) == (state == "watching")

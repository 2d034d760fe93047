"""No panel of the dashboard shows a good value for what a dead process no longer measures."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.monitoring.promtool import check_query, states
from threefold.health.monitor.dashboard import dashboard

pytestmark = pytest.mark.skipif(not shutil.which("promtool"), reason="needs Prometheus")

VARIABLES = {"$__range_s": "3600", "$__range": "3599s", "$__interval": "1m", "$system": "crm"}
CRM = '{system="crm"}'
COUNTER = 'threefold_unprotected_seconds_total{system="crm", instance="protect"}'
HEALTHY, DEAD_FOR_HALF = "p" * 61, "p" * 11 + "_" * 30 + "d" * 20


def _check(folder: Path, title: str, series: dict[str, str], expected: dict[str, float]) -> None:
    """The panel after an hour with one scrape a minute."""
    query = next(each["targets"][0]["expr"] for each in dashboard()["panels"] if each["title"] == title)
    for name, value in VARIABLES.items():
        query = query.replace(name, value)
    check_query(folder, series, 60, f"round({query})", 60, expected)


@pytest.mark.parametrize(
    ("series", "seconds"),
    [
        (states("protect", HEALTHY) | states("sentinel", "?" * 61), 0),
        (states("protect", DEAD_FOR_HALF), 1800),
        (states("protect", DEAD_FOR_HALF) | states("sentinel", DEAD_FOR_HALF.replace("_", "U")), 1800),
        (states("protect", "U" * 31 + "_" * 30), 3600),
        (states("protect", HEALTHY) | {'threefold_source_up{system="crm"}': "1x45 0x14"}, 900),
        (states("protect", HEALTHY) | {COUNTER: "0x30 20x29"}, 20),
    ],
    ids=["blind sentinel", "no sentinel", "sentinel", "never protected", "source", "between two scrapes"],
)
def test_time_without_a_good_measurement_is_counted(tmp_path: Path, series: dict[str, str], seconds: int) -> None:
    _check(tmp_path, "Time unprotected or unknown", {COUNTER: "0x60"} | series, {CRM: seconds})


def test_the_active_site_does_not_hide_a_dead_standby(tmp_path: Path) -> None:
    active, standby = '{system="crm", site="primary"}', '{system="crm", site="recovery"}'
    series = {f"threefold_standby_ready{active}": "1x60", f"threefold_standby_ready{standby}": "1x30 stale"}
    _check(tmp_path, "Standby ready", series, {active: 1, standby: -1})


def test_a_system_without_a_known_snapshot_stays_visible(tmp_path: Path) -> None:
    _check(tmp_path, "Oldest recoverable moment", states("protect", HEALTHY), {CRM: -1})

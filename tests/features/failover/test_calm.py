"""A calm monitor sends few requests, and a site is given up neither sooner nor later for it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.support.failover.samples import leader_status
from threefold.features.failover.detection.diagnosis_rules import FailoverTimeouts
from threefold.features.failover.detection.monitor import CALM_AFTER_S, Calm
from threefold.features.failover.detection.site_detector import SiteDetector
from threefold.features.failover.detection.store_monitor import report_beacon
from threefold.kernel.crypto.keys import Keyring
from threefold.protect.sites.monitor_report import (
    LeaderObservation,
    MonitorReport,
    PostgresObservation,
    ProbeResult,
    ServerCondition,
    key_of,
)

_OK, _SILENT, _REFUSED = ProbeResult.OK, ProbeResult.SILENT, ProbeResult.REFUSED
_STORES = ("S1", "S2", "S3")
_SERVING = PostgresObservation(_OK, _OK, _OK, host_age_s=0, sql_age_s=0, condition=ServerCondition.SERVING)
_LEADER = leader_status(site="office")
_WELL = MonitorReport("third", "", "a", 1, {"office": _SERVING}, LeaderObservation(_OK), dict.fromkeys(_STORES, _OK))


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"sites": {"office": replace(_SERVING, sql_age_s=1)}},
        {"sites": {"office": replace(_SERVING, write=_SILENT)}},
        {"stores": {"S1": _SILENT}},
        {"draas": LeaderObservation(_SILENT)},
        {"draas": LeaderObservation(_OK, epoch=2)},
    ],
)
def test_any_doubt_ends_the_calm(change: dict[str, Any]) -> None:
    calm = Calm()
    assert [calm.observe(_WELL, _LEADER, now) for now in (0, CALM_AFTER_S)] == [False, True]
    assert calm.observe(replace(_WELL, **change), _LEADER, CALM_AFTER_S) == (not change)


def test_a_stored_report_says_that_it_is_calm() -> None:
    report, keyring = replace(_WELL, calm=True), Keyring(bytes(32))
    assert (
        report_beacon(key_of("third")).decode(
            report_beacon(key_of("third")).encode(report, keyring, bytes(12)), keyring
        )
        == report
    )


def _given_up_at(failed: PostgresObservation, reports: set[int], *, calm: bool) -> float | None:
    """The agent sees ``failed`` after second 60. A sentinel that reaches the primary is read at these seconds."""
    detector = SiteDetector(FailoverTimeouts(), watched="office", own="agent", stores=_STORES)
    for tick in range(400):
        now, seen = tick / 4, replace(_SERVING, answers=tick) if tick <= 240 else failed
        detector.observe(
            replace(_WELL, vantage="agent", sites={"office": seen}, store_answers=dict.fromkeys(_STORES, tick)), now
        )
        if now in reports:
            detector.observe(replace(_WELL, calm=calm and now >= 60), now)
        if detector.verdict(now).give_up:
            return now
    return None


def test_a_calm_sentinel_keeps_a_site_that_refuses_only_the_agent() -> None:
    refused, reports = PostgresObservation(_OK, _REFUSED), {*range(60), *range(60, 100, 5)}
    assert _given_up_at(refused, reports, calm=True) is None
    assert _given_up_at(refused, reports, calm=False) is not None


@pytest.mark.parametrize("calm", [False, True])
def test_a_site_that_is_lost_with_its_sentinel_is_given_up_in_time(calm: bool) -> None:
    assert _given_up_at(PostgresObservation(_SILENT, _SILENT, _SILENT), set(range(61)), calm=calm) == 68

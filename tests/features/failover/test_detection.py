"""The parts of failure detection: monitor reports, their freshness, the phi accrual detector and the awake clock."""

from __future__ import annotations

from dataclasses import replace

import pytest

from threefold.features.failover.detection.last_reply import LastReply
from threefold.features.failover.detection.phi_accrual import SILENT, PhiAccrualDetector
from threefold.features.failover.detection.sentinel import changes
from threefold.features.failover.detection.site_detector import AwakeClock
from threefold.features.failover.detection.store_monitor import report_beacon
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.protect.sites.monitor_report import (
    LeaderObservation,
    MonitorReport,
    PostgresObservation,
    ProbeResult,
    ReportFreshness,
    ServerCondition,
    WriteWait,
    key_of,
)

KEYRING = Keyring(bytes(32))
NONCE = bytes(range(12))
REPORT = MonitorReport(
    vantage="third",
    site="",
    run="a",
    beat=7,
    sites={
        "office": PostgresObservation(
            host=ProbeResult.OK,
            sql=ProbeResult.OK,
            write=ProbeResult.SILENT,
            sql_age_s=0.2,
            condition=ServerCondition.SERVING,
            waits=WriteWait.STORES,
            disk_free=1.5e9,
        ),
        "cloud": PostgresObservation(host=ProbeResult.SILENT),
    },
    draas=LeaderObservation(ProbeResult.OK, 3, 4, "streaming", 5, 1),
    stores={"S1": ProbeResult.OK, "S2": ProbeResult.SILENT},
    store_ms={"S1": 4.2},
    store_answers={"S1": 9},
)


def test_a_report_is_encoded_and_decoded() -> None:
    assert (
        report_beacon(key_of("third")).decode(report_beacon(key_of("third")).encode(REPORT, KEYRING, NONCE), KEYRING)
        == REPORT
    )


@pytest.mark.parametrize("position", [0, 12, 40, -1])
def test_an_altered_report_is_refused(position: int) -> None:
    body = bytearray(report_beacon(key_of("third")).encode(REPORT, KEYRING, NONCE))
    body[position] ^= 1
    with pytest.raises(Damaged):
        report_beacon(key_of("third")).decode(bytes(body), KEYRING)


def test_a_report_under_another_monitors_key_is_refused() -> None:
    with pytest.raises(Damaged):
        report_beacon(key_of("beside")).decode(report_beacon(key_of("third")).encode(REPORT, KEYRING, NONCE), KEYRING)


def at(beat: int, run: str = "a") -> MonitorReport:
    return replace(REPORT, beat=beat, run=run)


def test_a_report_is_fresh_only_after_a_change() -> None:
    newest = ReportFreshness()
    assert [newest.take("S1", at(7)), newest.take("S1", at(7)), newest.take("S1", at(8))] == [False, False, True]


def test_each_beat_is_fresh_once_on_all_stores() -> None:
    newest = ReportFreshness()
    newest.take("S1", at(7))
    newest.take("S2", at(7))
    found = [newest.take("S2", at(8)), newest.take("S1", at(8)), newest.take("S1", at(9)), newest.take("S2", at(8))]
    assert found == [True, False, True, False]


def test_an_old_report_from_a_recovered_store_is_not_fresh() -> None:
    newest = ReportFreshness()
    newest.take("S1", at(7))
    newest.take("S1", at(8))
    assert not newest.take("S3", at(5))
    assert not newest.take("S2", at(2000, run="of last year"))


def test_a_restarted_sentinels_reports_are_fresh() -> None:
    newest = ReportFreshness()
    newest.take("S1", at(500))
    assert newest.take("S1", at(1, run="b"))
    assert newest.take("S1", at(2, run="b"))


def test_the_first_report_of_a_new_monitor_is_fresh() -> None:
    newest = ReportFreshness()
    newest.absent("S1", "third")
    assert newest.take("S1", at(1))


# --- phi accrual detector ---


def detector_after(intervals: list[float], period: float = 1.0) -> tuple[PhiAccrualDetector, float]:
    detector, now = PhiAccrualDetector(period), 0.0
    detector.beat(now)
    for interval in intervals:
        now += interval
        detector.beat(now)
    return detector, now


def test_a_short_delay_of_a_regular_source_is_tolerated() -> None:
    detector, now = detector_after([1.0] * 60)
    assert detector.phi(now + 1.4) == 0
    assert not detector.late(now + 2.0)
    assert detector.silent(now + 5)


def test_an_irregular_source_gets_more_time() -> None:
    steady, now = detector_after([1.0] * 60)
    lossy, then = detector_after([1.0, 1.0, 2.0, 1.0, 3.0, 1.0] * 10)
    assert lossy.phi(then + 4) < steady.phi(now + 4)
    assert not lossy.silent(then + 5)
    assert lossy.silent(then + 12)


def test_one_long_pause_hardly_changes_the_detector() -> None:
    before, now = detector_after([1.0] * 60)
    after, then = detector_after([1.0] * 30 + [600.0] + [1.0] * 29)
    assert after.phi(then + 5) > 0.6 * before.phi(now + 5)
    assert after.silent(then + 6)


def test_a_burst_does_not_change_the_expected_interval() -> None:
    detector, now = detector_after(([1.0] * 5 + [0.01] * 40) * 3 + [1.0])
    assert detector.phi(now + 1.4) == 0
    steady, then = detector_after([1.0] * 16)
    assert detector.phi(now + 2.4) == pytest.approx(steady.phi(then + 2.4), abs=0.1)


@pytest.mark.parametrize("interval", [0.5, 0.6, 0.75, 0.9])
def test_early_beats_do_not_change_the_expected_interval(interval: float) -> None:
    """Under a bulk load the leader reports after each segment. That does not make its interval irregular."""
    steady, now = detector_after([1.0] * 60)
    early, then = detector_after([interval] * 60)
    for waited in (1.4, 2.4, 3.7, 5.0):
        assert early.phi(then + waited) == pytest.approx(steady.phi(now + waited), abs=0.01)


def test_a_source_without_any_beat_becomes_suspected() -> None:
    detector = PhiAccrualDetector(1.0, at=100.0)
    assert detector.last is None
    assert detector.phi(100.9) == 0
    assert detector.phi(113) >= SILENT


# --- awake clock, last reply ---


def test_time_while_the_machine_was_suspended_does_not_count() -> None:
    clock = AwakeClock()
    assert [clock.at(now) for now in (1000.0, 1000.2, 1600.2, 1600.4)] == pytest.approx([0, 0.2, 0.7, 0.9])
    assert clock.missed == pytest.approx(599.5)


def test_the_awake_clock_never_runs_backwards() -> None:
    clock = AwakeClock()
    assert [clock.at(now) for now in (50.0, 50.3, 10.0, 10.2)] == pytest.approx([0, 0.3, 0.3, 0.5])


def test_a_probe_is_silent_only_after_its_timeout() -> None:
    reply = LastReply(1.5)
    assert reply.result(100) is ProbeResult.UNKNOWN
    reply.ask(100)
    assert reply.result(101) is ProbeResult.UNKNOWN
    assert reply.result(101.6) is ProbeResult.SILENT
    reply.answer(ProbeResult.OK, started=101, at=102)
    assert (reply.result(103.4), reply.result(103.6)) == (ProbeResult.OK, ProbeResult.SILENT)
    assert reply.ok_age(103.6) == pytest.approx(1.6)


def test_a_reply_to_an_older_probe_is_ignored() -> None:
    reply = LastReply(1.5)
    reply.ask(1)
    reply.answer(ProbeResult.REFUSED, started=2, at=2.1)
    reply.answer(ProbeResult.OK, started=1, at=2.2)
    assert reply.result(2.3) is ProbeResult.REFUSED


def test_a_refusal_may_expire_sooner_than_a_success() -> None:
    reply = LastReply(8, no_s=2)
    reply.ask(0)
    reply.answer(ProbeResult.REFUSED, started=0, at=0)
    assert [reply.result(at) for at in (1.9, 2.1, 8.1)] == [
        ProbeResult.REFUSED,
        ProbeResult.UNKNOWN,
        ProbeResult.SILENT,
    ]
    reply.answer(ProbeResult.OK, started=9, at=9)
    assert [reply.result(at) for at in (16.9, 17.1)] == [ProbeResult.OK, ProbeResult.SILENT]


# --- the log of a sentinel ---


def test_a_sentinel_logs_each_change_once() -> None:
    logged: dict[str, str] = {}
    first = {what: (words, well) for what, words, well in changes(REPORT, logged)}
    assert first["PostgreSQL at office"] == ("answers, but a save waits for the stores", False)
    assert first["PostgreSQL at cloud"] == ("is unreachable: its host does not answer", False)
    assert first["store S2"] == ("does not answer, or only with errors", False)
    assert first["the protection service"] == ("is streaming", True)
    assert not list(changes(REPORT, logged))
    well = replace(REPORT, stores={"S1": ProbeResult.OK, "S2": ProbeResult.OK})
    assert list(changes(well, logged)) == [("store S2", "answers", True)]

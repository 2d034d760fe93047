"""A table of situations, each with the observations of all monitors and the expected diagnosis."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest

from tests.support.failover.situations import (
    DARK,
    GONE,
    STALLED,
    STARTING,
    TICK,
    UNROUTED,
    WELL,
    Sight,
    Stage,
)
from threefold.features.failover.detection.diagnosis import DiagnosisKind
from threefold.features.failover.detection.diagnosis_rules import DISK_FULL_BYTES
from threefold.protect.sites.monitor_report import PostgresObservation, ProbeResult, ServerCondition, WriteWait

BOTH = {"beside": WELL, "third": WELL}
BEFORE = Sight(20, WELL, BOTH)
ALONE = Sight(20, WELL)


@dataclass(frozen=True)
class Situation:
    description: str
    then: tuple[Sight, ...]
    kind: DiagnosisKind
    give_up: bool
    contains: str = ""  # part of the sentence or of the evidence
    before: tuple[Sight, ...] = (BEFORE,)


def all_observe(seconds: float, seen: PostgresObservation, **more: object) -> Sight:
    return Sight(seconds, seen, {"beside": seen, "third": seen}, **more)  # type: ignore[arg-type]


def site_dark(seconds: float, **more: object) -> Sight:
    return Sight(seconds, DARK, {"beside": None, "third": DARK}, **more)  # type: ignore[arg-type]


SITUATIONS = [
    Situation("No failure.", (all_observe(30, WELL),), DiagnosisKind.HEALTHY, give_up=False, contains="answers"),
    # --- PostgreSQL ---
    Situation(
        "PostgreSQL was killed one second ago: diagnosed, but not given up yet.",
        (all_observe(1.2, GONE),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="is not running",
    ),
    Situation(
        "PostgreSQL was killed and not restarted.",
        (all_observe(4.6, GONE),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=True,
        contains="refuses connections",
    ),
    Situation(
        "PostgreSQL was killed, and there is no other monitor.",
        (Sight(3.0, GONE),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=True,
        contains="no other monitor",
        before=(ALONE,),
    ),
    Situation(
        "PostgreSQL and our connection to the site failed; only the sentinel at the site reports the cause.",
        (Sight(5, DARK, {"beside": GONE, "third": DARK}),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=True,
        contains="reported by beside",
    ),
    Situation(
        "PostgreSQL hangs for 25 s (a checkpoint, a stalled disk); its host answers.",
        (all_observe(25, STALLED),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="hangs",
    ),
    Situation(
        "PostgreSQL hangs for 30 s; between two replies, monitors measure one second more.",
        (all_observe(31, STALLED), all_observe(1, WELL)),
        DiagnosisKind.HEALTHY,
        give_up=False,
    ),
    Situation(
        "PostgreSQL is in recovery; a firewall at the third site resets every connection to it.",
        (Sight(12, STARTING, {"beside": None, "third": GONE}),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="starting or recovering",
    ),
    Situation(
        "PostgreSQL hangs for longer than [failover] stall.",
        (all_observe(33, STALLED),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=True,
    ),
    Situation(
        "PostgreSQL hung for 29 s and continues.",
        (all_observe(29, STALLED), all_observe(1, WELL)),
        DiagnosisKind.HEALTHY,
        give_up=False,
    ),
    Situation(
        "PostgreSQL crashed and is in recovery ('the database system is in recovery mode').",
        (all_observe(0.8, GONE), all_observe(25, STARTING)),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="starting or recovering",
    ),
    Situation(
        "PostgreSQL has been in recovery for longer than stall.",
        (all_observe(34, STARTING),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=True,
    ),
    Situation(
        "PostgreSQL is restarted: it refuses connections for a second, starts, and serves.",
        (all_observe(1.2, GONE), all_observe(3, STARTING), all_observe(2, WELL)),
        DiagnosisKind.HEALTHY,
        give_up=False,
    ),
    Situation(
        "max_connections is reached: PostgreSQL refuses our probe for minutes.",
        (
            all_observe(
                120,
                PostgresObservation(
                    host=ProbeResult.OK, process=ProbeResult.OK, sql=ProbeResult.REFUSED, condition=ServerCondition.FULL
                ),
            ),
        ),
        DiagnosisKind.SLOW,
        give_up=False,
        contains="no connection left",
    ),
    Situation(
        "PostgreSQL rejects our password: the reply shows that it is running.",
        (
            all_observe(
                60,
                PostgresObservation(
                    host=ProbeResult.OK,
                    process=ProbeResult.OK,
                    sql=ProbeResult.REFUSED,
                    condition=ServerCondition.SHUT_TO_US,
                    detail="28P01",
                ),
            ),
        ),
        DiagnosisKind.HEALTHY,
        give_up=False,
        contains="28P01",
    ),
    Situation(
        "The postmaster is suspended; existing connections are served.",
        (all_observe(60, replace(WELL, process=ProbeResult.SILENT)),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="no new connection",
    ),
    Situation(
        "Another database system was started at the primary's address.",
        (
            all_observe(
                10,
                PostgresObservation(
                    host=ProbeResult.OK,
                    process=ProbeResult.OK,
                    sql=ProbeResult.REFUSED,
                    condition=ServerCondition.FOREIGN,
                ),
            ),
        ),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="another database system",
    ),
    Situation(
        "The primary was changed to a standby manually: it answers, but refuses writes.",
        (all_observe(60, replace(WELL, condition=ServerCondition.STANDBY, write=ProbeResult.UNKNOWN)),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="standby",
    ),
    # --- writes ---
    Situation(
        "A commit has waited for the stores for minutes.",
        (all_observe(120, replace(WELL, write=ProbeResult.SILENT, waits=WriteWait.STORES)),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="saves may wait",
    ),
    Situation(
        "A commit waits for a stalled disk; queries are answered from memory.",
        (all_observe(60, replace(WELL, write=ProbeResult.SILENT, waits=WriteWait.DISK)),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="its disk",
    ),
    Situation(
        "The disk is full, according to the sentinel at the site.",
        (Sight(10, WELL, {"beside": replace(WELL, disk_free=DISK_FULL_BYTES / 4), "third": WELL}),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="is full",
    ),
    Situation(
        "The DRaaS server's host failed: commits wait, and the primary is healthy.",
        (all_observe(60, WELL, draas="silent"),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
        contains="not protected",
    ),
    # --- the network ---
    Situation(
        "Our connection to the primary failed; both sentinels reach it.",
        (Sight(60, DARK, BOTH),),
        DiagnosisKind.NETWORK_FAILURE,
        give_up=False,
        contains="beside and third",
    ),
    Situation(
        "Our connection failed, and the router reports no route; both sentinels reach the primary.",
        (Sight(60, UNROUTED, BOTH),),
        DiagnosisKind.NETWORK_FAILURE,
        give_up=False,
        contains="no route",
    ),
    Situation(
        "Our firewall resets every connection to the primary; the sentinel at the site reaches it.",
        (Sight(60, GONE, {"beside": WELL, "third": None}),),
        DiagnosisKind.NETWORK_FAILURE,
        give_up=False,
    ),
    Situation(
        "Our queries fail, but WAL still arrives at our standby.",
        (Sight(60, DARK, wal=True),),
        DiagnosisKind.NETWORK_FAILURE,
        give_up=False,
        contains="WAL arrives",
        before=(ALONE,),
    ),
    Situation(
        "Our connection to the site failed; only the third site reaches the primary.",
        (Sight(60, DARK, {"beside": None, "third": WELL}),),
        DiagnosisKind.NETWORK_FAILURE,
        give_up=False,
        contains="third",
    ),
    Situation(
        "Replies take half a second.",
        (all_observe(60, replace(WELL, sql_ms=520.0)),),
        DiagnosisKind.SLOW,
        give_up=False,
        contains="late",
    ),
    Situation(
        "The connection repeatedly fails for five seconds and works for two.",
        (all_observe(5, DARK), all_observe(2, WELL)) * 8,
        DiagnosisKind.HEALTHY,
        give_up=False,
    ),
    # --- the site ---
    Situation(
        "The site failed five seconds ago: diagnosed, but not given up yet.",
        (site_dark(5.6),),
        DiagnosisKind.SITE_FAILURE,
        give_up=False,
    ),
    Situation(
        "The site failed.", (site_dark(10),), DiagnosisKind.SITE_FAILURE, give_up=True, contains="no monitor reaches"
    ),
    Situation(
        "The site failed; a commit that succeeded nine seconds ago does not delay the verdict.",
        (Sight(10, replace(DARK, write=ProbeResult.OK, write_age_s=9.0), {"beside": None, "third": DARK}),),
        DiagnosisKind.SITE_FAILURE,
        give_up=True,
    ),
    Situation(
        "Our connection failed just after a successful commit; the other monitors reach the primary.",
        (Sight(4.5, replace(DARK, write=ProbeResult.OK, write_age_s=5.0), BOTH),),
        DiagnosisKind.NETWORK_FAILURE,
        give_up=False,
    ),
    Situation(
        "The site failed, and there is no other monitor, as the verdict says.",
        (Sight(10, DARK),),
        DiagnosisKind.SITE_FAILURE,
        give_up=True,
        contains="look the same",
        before=(ALONE,),
    ),
    Situation(
        "The primary's host is off; a sentinel at its site still reports.",
        (all_observe(10, DARK),),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=True,
        contains="at the same site",
    ),
    Situation(
        "The site failed; the third site cannot resolve its address, which is no evidence.",
        (Sight(10, DARK, {"beside": None, "third": PostgresObservation(detail="no address")}),),
        DiagnosisKind.SITE_FAILURE,
        give_up=True,
    ),
    Situation(
        "PostgreSQL hangs for 20 s, then its host stops answering: the timeout for the host starts then.",
        (all_observe(20, STALLED), all_observe(5, DARK)),
        DiagnosisKind.SERVICE_DISRUPTION,
        give_up=False,
    ),
    Situation(
        "The primary has been unreachable since we started: the timeout is doubled.",
        (Sight(15, DARK),),
        DiagnosisKind.SITE_FAILURE,
        give_up=False,
        contains="the address may be wrong",
        before=(),
    ),
    # --- the stores ---
    Situation(
        "One store does not answer.",
        (all_observe(20, WELL, stores=("S1", "S3")),),
        DiagnosisKind.STORE_FAILURE,
        give_up=False,
        contains="S2",
    ),
    Situation(
        "One store failed, and then the site.",
        (all_observe(20, WELL, stores=("S2", "S3")), site_dark(12, stores=("S2", "S3"))),
        DiagnosisKind.SITE_FAILURE,
        give_up=True,
        contains="S1 silent",
    ),
    Situation(
        "Two stores failed; we reach the primary, so our own connection works.",
        (all_observe(30, WELL, stores=("S1",), others_miss=("S2", "S3")),),
        DiagnosisKind.STORE_FAILURE,
        give_up=False,
        contains="S2 and S3",
    ),
    Situation(
        "Two stores failed, and then the site: without a quorum, no switch is possible.",
        (
            all_observe(20, WELL, stores=("S1",), others_miss=("S2", "S3")),
            site_dark(60, stores=("S1",), others_miss=("S2", "S3")),
        ),
        DiagnosisKind.STORE_FAILURE,
        give_up=False,
    ),
    Situation(
        "We reach nothing: we are cut off.",
        (Sight(120, DARK, {"beside": None, "third": None}, stores=()),),
        DiagnosisKind.CUT_OFF,
        give_up=False,
        contains="cut off",
    ),
    Situation(
        "We reach one store and nothing else: we are cut off.",
        (Sight(120, DARK, {"beside": None, "third": None}, stores=("S3",)),),
        DiagnosisKind.CUT_OFF,
        give_up=False,
    ),
    Situation(
        "We were cut off for a minute; the stores answer again, but the primary has not yet.",
        (Sight(60, DARK, {"beside": None, "third": None}, stores=()), Sight(2, DARK, {"beside": None, "third": None})),
        DiagnosisKind.SLOW,
        give_up=False,
    ),
    # --- the monitor itself ---
    Situation(
        "Our machine was suspended for ten minutes, and no reply has arrived yet.",
        (Sight(600, None, asleep=True), Sight(0.4, STALLED, {"beside": None, "third": None})),
        DiagnosisKind.SLOW,
        give_up=False,
        contains="agent was suspended",
    ),
    Situation(
        "Our process runs only every ten seconds, and reaches the primary each time.",
        (Sight(10, None, asleep=True), Sight(0.4, WELL, BOTH)) * 12,
        DiagnosisKind.HEALTHY,
        give_up=False,
    ),
    Situation(
        "A sentinel was removed a while ago; there is no failure.",
        (Sight(60, WELL, {"third": WELL}),),
        DiagnosisKind.HEALTHY,
        give_up=False,
        contains="beside has not been heard",
    ),
]


@pytest.mark.parametrize("situation", SITUATIONS, ids=lambda each: each.description[:60])
def test_each_situation_has_the_expected_diagnosis(situation: Situation) -> None:
    stage = Stage()
    verdict = stage.play(*situation.before, *situation.then)
    text = "\n".join((f"{verdict.kind.value}: {verdict.sentence}", *verdict.evidence))
    assert (verdict.kind, verdict.give_up) == (situation.kind, situation.give_up), text
    assert situation.contains in text
    if not situation.give_up:
        assert not any(each.give_up for each in stage.verdicts), "an earlier verdict gave the site up"


def test_a_failed_process_is_diagnosed_within_3_s_and_a_failed_site_within_10_s() -> None:
    for sight, kind, within in (
        (all_observe(3, GONE), DiagnosisKind.SERVICE_DISRUPTION, 3),
        (site_dark(10), DiagnosisKind.SITE_FAILURE, 10),
    ):
        stage = Stage()
        stage.play(BEFORE)
        before = len(stage.verdicts)
        stage.play(sight)
        named = next(number for number, each in enumerate(stage.verdicts[before:], 1) if each.kind is kind)
        assert named * TICK < within


@pytest.mark.parametrize("late", [0.5, 1.5, 2.0, 2.5, 3.0])
def test_wal_that_is_reported_after_a_crash_does_not_delay_the_verdict(late: float) -> None:
    """The DRaaS server's beacon reports received WAL up to two seconds later."""
    stage = Stage()
    stage.play(BEFORE, all_observe(late, GONE))
    text = stage._leader
    stage._leader = replace(text, beat=text.beat + 1, received=text.received + 100)
    verdict = stage.play(all_observe(6.5 - late, GONE))
    assert (verdict.kind, verdict.give_up) == (DiagnosisKind.SERVICE_DISRUPTION, True), verdict
    assert "refuses" in verdict.sentence


def test_the_start_of_a_failure_is_in_the_callers_time() -> None:
    stage = Stage(start=1_000_000.0)
    stage.play(BEFORE)
    failed_at = stage.now
    verdict = stage.play(site_dark(10))
    assert verdict.since == pytest.approx(failed_at, abs=1.0)
    assert verdict.lasted_s == pytest.approx(10, abs=1.0)


def test_a_removed_monitor_disappears_from_the_evidence() -> None:
    stage = Stage()
    verdict = stage.play(BEFORE, Sight(620, WELL, {"third": WELL}))
    assert not any("beside" in line for line in verdict.evidence)


@pytest.mark.parametrize(
    ("sights", "give_up"),
    [
        ((all_observe(40, GONE),), False),
        ((all_observe(40, GONE), all_observe(0.6, STARTING)), False),
        ((site_dark(40),), True),
        ((all_observe(40, GONE), site_dark(40)), True),
    ],
)
def test_a_site_that_is_being_promoted_is_given_up_only_with_its_host(sights, give_up: bool) -> None:
    verdict = Stage().play(BEFORE, *sights)
    assert verdict.give_up
    assert verdict.during_promotion().give_up == give_up

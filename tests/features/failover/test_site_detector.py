"""Properties of the failure detector, and simulated hours with many faults in which no site may be given up."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.failover.detector_simulation import FaultRates, SimulatedHour
from tests.support.failover.situations import DARK, GONE, STALLED, STARTING, STORES, UNROUTED, WELL, Sight, Stage
from tests.support.sampling import sampled
from threefold.features.failover.detection.diagnosis import DiagnosisKind
from threefold.features.failover.detection.diagnosis_rules import FailoverTimeouts
from threefold.features.failover.detection.phi_accrual import SILENT, PhiAccrualDetector
from threefold.protect.sites.monitor_report import PostgresObservation, ProbeResult

words = st.sampled_from(list(ProbeResult))
sights_of_primary = st.one_of(
    st.sampled_from([WELL, GONE, STALLED, STARTING, DARK, UNROUTED]),
    st.builds(PostgresObservation, host=words, process=words, sql=words, write=words),
)
vantages = st.fixed_dictionaries({name: st.none() | sights_of_primary for name in ("beside", "third")})
stores = st.sets(st.sampled_from(STORES)).map(lambda chosen: tuple(sorted(chosen)))
enough = st.sampled_from([STORES, STORES[:2], STORES[1:]])


def sights(answering: st.SearchStrategy[tuple[str, ...]]) -> st.SearchStrategy[Sight]:
    return st.builds(
        Sight,
        seconds=st.integers(1, 80).map(lambda quarters: quarters / 4),
        own=sights_of_primary,
        others=vantages,
        stores=answering,
        wal=st.booleans(),
        draas=st.sampled_from(["streaming", "silent"]),
        asleep=st.booleans(),
    )


def gave_up(stage: Stage) -> Iterable[bool]:
    return (verdict.give_up for verdict in stage.verdicts)


@given(st.lists(sights(stores), min_size=1, max_size=6))
def test_every_verdict_has_evidence_and_one_sentence(played: list[Sight]) -> None:
    stage = Stage()
    stage.play(Sight(1, WELL), *played)
    for verdict in stage.verdicts:
        assert verdict.evidence
        assert all(line.strip() for line in verdict.evidence)
        assert verdict.sentence
        assert verdict.since <= stage.now
        assert verdict.lasted_s >= 0


@given(st.lists(sights(stores), max_size=4), sights_of_primary, vantages, st.sampled_from([(), ("S1",), ("S3",)]))
def test_monitor_without_quorum_never_gives_up(
    before: list[Sight], own: PostgresObservation, others: dict[str, PostgresObservation | None], left: tuple[str, ...]
) -> None:
    stage = Stage()
    stage.play(Sight(1, WELL), *before)
    stage.play(Sight(14, own, others, stores=left))  # until the others count as silent
    stage.verdicts.clear()
    stage.play(Sight(60, own, others, stores=left))
    assert not any(gave_up(stage))
    assert {verdict.kind for verdict in stage.verdicts} <= {DiagnosisKind.CUT_OFF, DiagnosisKind.STORE_FAILURE}


@given(st.lists(sights(enough), max_size=3), sights_of_primary, sights_of_primary, st.sampled_from(["sql", "write"]))
def test_site_that_one_monitor_sees_alive_is_not_given_up(
    before: list[Sight], own: PostgresObservation, third: PostgresObservation, aspect: str
) -> None:
    """Independent of the other monitors and of earlier observations."""
    stage = Stage()
    stage.play(Sight(1, WELL, {"beside": WELL}), *before)
    stage.play(Sight(2, own, {"beside": WELL, "third": third}))
    stage.verdicts.clear()
    lives = replace(DARK, **{aspect: ProbeResult.OK})
    stage.play(Sight(60, own, {"beside": lives, "third": third}))
    assert not any(gave_up(stage))


@given(st.lists(sights(enough), max_size=4), st.sampled_from([DARK, GONE, STALLED, STARTING, UNROUTED]), vantages)
def test_site_stays_given_up_while_nothing_changes(
    before: list[Sight], own: PostgresObservation, others: dict[str, PostgresObservation | None]
) -> None:
    dead = {
        name: None if seen is None or ProbeResult.OK in {seen.sql, seen.write} else own for name, seen in others.items()
    }
    stage = Stage()
    stage.play(Sight(1, WELL), *before, Sight(15, own, dead))  # until reports of silent monitors have expired
    stage.verdicts.clear()
    stage.play(Sight(60, own, dead))
    answers = list(gave_up(stage))
    assert answers == sorted(answers)
    assert answers[-1], stage.verdicts[-1]


@given(st.lists(sights(stores), min_size=1, max_size=5), st.sampled_from([-(2.0**30), 2.0**20, 2.0**30]))
def test_result_does_not_depend_on_the_start_of_the_clock(played: list[Sight], shift: float) -> None:
    here, there = Stage(), Stage(start=shift)
    here.play(Sight(1, WELL), *played)
    there.play(Sight(1, WELL), *played)
    assert [(v.kind, v.give_up) for v in here.verdicts] == [(v.kind, v.give_up) for v in there.verdicts]


@given(st.floats(3, 3600), st.sampled_from([STALLED, DARK, GONE]))
def test_stalled_monitor_does_not_give_up_a_site(slept: float, own: PostgresObservation) -> None:
    """After the stall it finds a timeout and an old reply, which must not count as silence."""
    stage = Stage()
    stage.play(Sight(20, WELL), Sight(slept, None, asleep=True), Sight(1.2, own))
    assert not any(gave_up(stage))


@given(st.floats(0.2, 3), st.lists(st.floats(0, 4), max_size=200), st.lists(st.floats(0, 100), min_size=2, max_size=20))
def test_suspicion_grows_without_replies(period: float, intervals: list[float], waits: list[float]) -> None:
    source, at = PhiAccrualDetector(period), 0.0
    for interval in intervals:
        at += interval * period
        source.beat(at)
    assert source.phi(at) == 0
    found = [source.phi(at + wait) for wait in sorted(waits)]
    assert found == sorted(found)
    assert source.phi(at + 300 * period) > SILENT


HOURS = range(5)


@pytest.mark.parametrize("seed", sampled(HOURS, quick=1))
def test_stalls_packet_loss_and_load_cause_no_failover(seed: int) -> None:
    hour = SimulatedHour(seed)
    for verdict in hour.verdicts(3600):
        assert not verdict.give_up, (hour.now, verdict)


@pytest.mark.parametrize("seed", sampled(HOURS, quick=1))
def test_stalls_packet_loss_and_load_cause_no_failover_with_one_monitor(seed: int) -> None:
    hour = SimulatedHour(1000 + seed, FaultRates(sentinels=False))
    for verdict in hour.verdicts(3600):
        assert not verdict.give_up, (hour.now, verdict)


def test_half_of_the_timeouts_would_cause_a_failover() -> None:
    """Shows that the simulated hours are bad enough for the two tests above."""
    impatient = FailoverTimeouts(stall_s=12, process_gone_s=2, site_gone_s=2)
    lost = 0
    for seed in range(2):
        hour = SimulatedHour(seed, timeouts=impatient)
        lost += any(verdict.give_up for verdict in hour.verdicts(3600))
    assert lost == 2


@pytest.mark.slow
@pytest.mark.parametrize(("what", "within"), [("process", 3.0), ("site", 10.0)])
def test_real_failure_is_detected_in_time(what: str, within: float) -> None:
    """Counts only the time in which the monitor runs. At least 99 of 100 are in time, and all are detected."""
    named_in_time, given_up, seeds = 0, 0, 100
    for seed in range(seeds):
        hour = SimulatedHour(seed, FaultRates(starved=0.2))
        dies = 60.0 + hour.rng.uniform(0, 30)
        kind = DiagnosisKind.SERVICE_DISRUPTION if what == "process" else DiagnosisKind.SITE_FAILURE
        setattr(hour.primary, f"{what}_dead_at", dies)
        slept, named = 0.0, None
        for verdict in hour.verdicts(dies + 90):
            if hour.now < dies:
                slept = hour.us.slept
                continue
            if named is None and verdict.kind is kind and (what == "site" or "is not running" in verdict.sentence):
                named = hour.now - dies - (hour.us.slept - slept)
            if verdict.give_up:
                given_up += 1
                break
        named_in_time += named is not None and named <= within
    assert named_in_time >= 0.99 * seeds
    assert given_up == seeds

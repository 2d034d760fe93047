"""When a waiting DRaaS server takes over leadership."""

from __future__ import annotations

from dataclasses import replace

import pytest

from threefold.kernel.lsn import Lsn
from threefold.protect.leader.election import Contender, Election, TakeoverObservation, TakeoverTimeouts
from threefold.protect.primary.commit_wait import CommitReport
from threefold.protect.production.life import shows_life
from threefold.protect.reports.leader_beacon import LeaderStatus

_LEADER = LeaderStatus(
    epoch=3,
    writer="0a" * 16,
    host="there",
    machine="there",
    pid=1,
    beat=1,
    at="2026-11-24T20:00:00.000+00:00",
    state="streaming",
    reason="",
    system_identifier=7,
    timeline=1,
    settled=Lsn(1),
    received=Lsn(1),
    durability="sync",
    rpo_seconds=0.0,
    site="office",
    switch=0,
)
_STREAMED = TakeoverObservation(_LEADER, claimed=0, production=True, streams=True)
_IDLE = replace(_STREAMED, streams=False)


def _election(switch: int = 0, fenced: int = 0) -> Election:
    return Election(TakeoverTimeouts(5.0, cut_off=2.0).times(fenced), switch, 0.0, Contender(1))


def _beat(seen: TakeoverObservation, beat: int, state: str = "streaming", epoch: int = 3) -> TakeoverObservation:
    assert seen.leader is not None
    return replace(seen, leader=replace(seen.leader, beat=beat, state=state, epoch=epoch))


def test_without_any_leader_it_takes_over() -> None:
    assert _election().takeover_reason(TakeoverObservation(None), 0.0) == "no leader has been seen yet"


def test_a_leader_that_has_been_silent_since_the_recovery_is_not_waited_for_again() -> None:
    def reason(seen: TakeoverObservation, beat_at_recovery: int = 1) -> str:
        contender = Contender(2, is_recovered=True, beacon_at_recovery=(3, beat_at_recovery))
        return Election(TakeoverTimeouts(5.0), 0, 0.0, contender).takeover_reason(seen, 0.0)

    long_ago = replace(_IDLE, uptime_s=60.0)
    assert reason(long_ago) == "the leader has been silent since the recovery"
    assert reason(replace(_IDLE, uptime_s=4.0)) == ""
    assert reason(long_ago, beat_at_recovery=0) == ""
    asleep = replace(long_ago, leader=replace(_LEADER, idle_s=120.0))
    assert reason(asleep) == ""
    assert reason(replace(asleep, wake_up_overdue=True)) == "the leader has been silent since the recovery"


def test_silent_stores_are_no_evidence_of_a_missing_leader() -> None:
    election = _election()
    assert election.takeover_reason(_STREAMED, 0.0) == ""
    assert election.takeover_reason(TakeoverObservation(None), 100.0) == ""
    election = _election()
    assert election.takeover_reason(TakeoverObservation(None, beacon_unknown=True), 4.9) == ""
    assert election.takeover_reason(_STREAMED, 5.1) == ""
    assert "no store has given" in _election().takeover_reason(TakeoverObservation(None, beacon_unknown=True), 5.0)


def test_silence_is_measured_from_the_last_beacon_by_the_local_clock() -> None:
    election = _election()
    assert election.takeover_reason(_STREAMED, 0.0) == ""
    assert election.takeover_reason(_beat(_STREAMED, 2), 4.9) == ""
    assert election.takeover_reason(_beat(_STREAMED, 2), 9.8) == ""
    assert "silent for 5 s" in election.takeover_reason(_beat(_STREAMED, 2), 9.9)


def test_a_leader_that_cannot_reach_a_reachable_primary_is_replaced() -> None:
    election = _election()
    assert election.takeover_reason(_STREAMED, 0.0) == ""
    for tenth in range(1, 30):
        why = election.takeover_reason(_beat(_IDLE, tenth, "waiting-for-primary"), tenth / 10)
        assert bool(why) == (tenth >= 21), tenth
        if why:
            assert "the primary is reachable and has had no stream for 2 s" in why
            return


def test_an_unreachable_primary_is_no_reason_to_take_over() -> None:
    election = _election()
    for tenth in range(200):
        assert (
            election.takeover_reason(_beat(replace(_IDLE, production=False), tenth, "waiting-for-primary"), tenth / 10)
            == ""
        )


def test_without_a_cut_off_timeout_only_silence_counts() -> None:
    election = Election(TakeoverTimeouts(10.0), 0, 0.0, Contender(1))
    for tenth in range(200):
        assert election.takeover_reason(_beat(_IDLE, tenth, "waiting-for-primary"), tenth / 10) == ""


def test_a_new_or_claimed_epoch_restarts_the_timeout() -> None:
    election = _election()
    assert election.takeover_reason(_IDLE, 0.0) == ""
    assert election.takeover_reason(_beat(_IDLE, 2, "between-epochs"), 1.9) == ""
    assert election.takeover_reason(_beat(_IDLE, 3), 2.0) == ""
    claimed = replace(_beat(_IDLE, 4), claimed=4)
    assert election.takeover_reason(claimed, 3.9) == ""
    assert election.takeover_reason(claimed, 4.0) == ""
    assert election.takeover_reason(claimed, 5.9) == ""
    assert election.takeover_reason(claimed, 6.1) != ""


def test_a_leader_of_an_inactive_site_is_replaced_immediately() -> None:
    assert _election(switch=1).takeover_reason(_STREAMED, 0.0) == "the leader led for a site that is no longer active"


def test_an_ended_or_stopped_leader_is_replaced_immediately() -> None:
    assert _election().takeover_reason(replace(_STREAMED, gone=True), 0.0) == "the leader's process has ended"
    assert _election().takeover_reason(_beat(_STREAMED, 2, "stopped"), 0.0) == "the leader stopped cleanly"


def test_each_fencing_doubles_the_timeouts_up_to_a_limit() -> None:
    election = _election(fenced=1)
    assert election.takeover_reason(_IDLE, 0.0) == ""
    assert election.takeover_reason(_beat(_IDLE, 2), 3.9) == ""
    assert election.takeover_reason(_beat(_IDLE, 3), 4.0) != ""
    assert TakeoverTimeouts(5.0, 2.0).times(9) == TakeoverTimeouts(80.0, 32.0)


def _beside(contender: Contender) -> Election:
    return Election(TakeoverTimeouts(5.0, cut_off=2.0), 0, 0.0, contender)


def _elsewhere(answered_s: float = 0.5, **more) -> TakeoverObservation:
    leader = replace(_LEADER, commits=CommitReport(answered_s=answered_s, started="1"), **more)
    return replace(_IDLE, leader=leader, started="2")


@pytest.mark.parametrize("contender", [Contender(1), Contender(1, new_part=True), Contender(2, is_recovered=True)])
def test_a_clone_or_a_rehearsal_meets_a_living_production_and_does_not_replace_it(contender: Contender) -> None:
    election = _beside(contender)
    for beat in range(1, 9):
        assert election.takeover_reason(_beat(_elsewhere(), beat), 2.0 * beat) == ""
        assert election.met_production == (beat >= 4)


def test_the_old_beacon_of_a_spared_store_is_no_sign_of_life() -> None:
    """The leader and one store are lost, and the store with its last beacon often answers too late."""
    election = _beside(Contender(2, is_recovered=True))
    last, old = _beat(_elsewhere(spared="S1"), 20), _beat(_elsewhere(spared="S1", idle_s=30.0), 9)
    for half_seconds, seen in enumerate([last, old] * 5):
        assert election.takeover_reason(seen, half_seconds / 2) == ""
    assert not election.met_production
    assert "silent for 5 s" in election.takeover_reason(last, 5.0)


def test_a_leader_that_has_missed_a_restart_of_the_primary_makes_it_no_copy() -> None:
    election = _beside(Contender(1))
    for beat in range(1, 9):
        election.takeover_reason(_beat(_elsewhere(answered_s=beat - 1.0), beat), 2.0 * beat)
    assert not election.met_production


def test_a_promoted_primary_is_a_copy_only_if_the_former_one_lives_on_for_a_minute() -> None:
    election = _beside(Contender(2))
    for beat in range(33):
        assert election.takeover_reason(_beat(_elsewhere(), beat), 2.0 * beat) == ""
        assert election.met_production == (beat >= 30)


def test_the_heir_of_a_catch_up_replaces_a_leader_of_the_former_primary() -> None:
    election = _beside(Contender(2, is_heir=True))
    assert [bool(election.takeover_reason(_beat(_elsewhere(), beat), 2.0 * beat)) for beat in (0, 1)] == [False, True]


@pytest.mark.parametrize("state", ["between-epochs", "waiting-for-stores", "waiting-for-primary", "stopped"])
def test_an_answer_at_the_address_of_a_lost_primary_is_no_sign_of_life(state: str) -> None:
    assert shows_life(_elsewhere().leader)
    assert not shows_life(_elsewhere(state=state, reason="the connection was lost").leader)


def test_an_idle_leader_of_another_server_gets_the_time_to_wake_up() -> None:
    election, idle = _beside(Contender(1)), _elsewhere(idle_s=120.0)
    assert [bool(election.takeover_reason(idle, at)) for at in (0.0, 3.0, 24.9, 25.0)] == [False, False, False, True]
    assert election.takeover_reason(replace(idle, wake_up_overdue=True), 5.0)


@pytest.mark.parametrize("is_recovered", [True, False])
def test_only_a_recovery_begins_a_part_beside_a_leader_that_has_lost_its_primary(is_recovered: bool) -> None:
    election = _beside(Contender(2, new_part=True, is_recovered=is_recovered))
    reasons = [election.takeover_reason(_beat(_IDLE, beat, "waiting-for-primary"), 2.0 * beat) for beat in range(9)]
    assert any(reasons) == is_recovered


def test_a_new_part_begins_immediately_if_no_leader_was_running() -> None:
    assert Election(TakeoverTimeouts(5.0), 0, 0.0, Contender(1, new_part=True)).takeover_reason(
        _beat(_IDLE, 1, "stopped"), 0.0
    )
    silent = Election(TakeoverTimeouts(5.0, cut_off=2.0), 0, 0.0, Contender(1, new_part=True))
    assert [bool(silent.takeover_reason(_IDLE, at)) for at in (0.0, 4.9, 5.0)] == [False, False, True]

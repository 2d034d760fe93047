"""The state of the protection follows from measurements. Unknown never counts as protected."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from tests.support.statuses import SERVER_ABSENT
from threefold.health.rules.protection import Commits, LeaderSeen, Protection, StoreSeen, assess
from threefold.protect.leader.heir_admission import Barred
from threefold.protect.primary.commit_wait import Effect, commit_finding

HEALTHY = tuple(StoreSeen(name, "voting", True, 1.0) for name in ("S1", "S2", "S3"))
LEADER = LeaderSeen("streaming", "", 1.0)
WAITS = Commits(())


def _store(**change: object) -> tuple[StoreSeen, ...]:
    return (*HEALTHY[:2], replace(HEALTHY[2], **change))


def test_full_protection_needs_every_part_healthy() -> None:
    found = assess(WAITS, LEADER, HEALTHY, snapshots=1)
    assert (found.protection, found.protected, found.reasons) == (Protection.PROTECTED, True, ())


@pytest.mark.parametrize(
    ("effect", "protection"),
    [
        (Effect.UNCONFIRMED, Protection.UNPROTECTED),
        (Effect.BLOCKED, Protection.UNPROTECTED),
        (Effect.BOUNDED, Protection.DEGRADED),
        (Effect.UNKNOWN, Protection.UNKNOWN),
    ],
)
def test_a_problem_of_the_primary_determines_the_state(effect: Effect, protection: Protection) -> None:
    found = assess(Commits((commit_finding(effect, "why", "do this"),), since_s=4.0), LEADER, HEALTHY)
    assert (found.protection, found.protected) == (protection, False)
    assert (found.reasons[0].text, found.reasons[0].remedy, found.reasons[0].since_s) == ("why", "do this", 4.0)


def test_an_unreachable_primary_makes_the_state_unknown() -> None:
    found = assess(Commits(None, "connection refused", since_s=40.0), LEADER, HEALTHY)
    assert (found.protection, found.protected, found.reasons[0].since_s) == (Protection.UNKNOWN, False, 40.0)
    assert "connection refused" in found.reasons[0].text


@pytest.mark.parametrize(
    ("leader", "protection"),
    [
        (None, Protection.UNPROTECTED),
        (LeaderSeen("streaming", "", 11.0), Protection.UNPROTECTED),
        (LeaderSeen("streaming", "", None), Protection.UNKNOWN),
        (LeaderSeen("streaming", "", 1.0, ended="(process 7) has ended"), Protection.UNPROTECTED),
        (LeaderSeen("stopped", "", 1.0), Protection.UNPROTECTED),
        (LeaderSeen("waiting-for-stores", "", 1.0), Protection.UNPROTECTED),
        (LeaderSeen("waiting-for-primary", "", 1.0), Protection.UNPROTECTED),
        (LeaderSeen("spooling", "", 1.0), Protection.UNPROTECTED),
        (LeaderSeen("between-epochs", "", 1.0), Protection.DEGRADED),
        (LeaderSeen("between-epochs", "", 6.0), Protection.UNPROTECTED),
    ],
)
def test_without_a_streaming_leader_the_database_is_not_protected(
    leader: LeaderSeen | None, protection: Protection
) -> None:
    found = assess(WAITS, leader, HEALTHY)
    assert (found.protection, found.protected) == (protection, False)


def test_a_short_pause_between_epochs_is_only_degraded() -> None:
    blocked = Commits((commit_finding(Effect.BLOCKED, "no protection service is connected"),))
    for age, protection in ((1.0, Protection.DEGRADED), (6.0, Protection.UNPROTECTED)):
        found = assess(blocked, LeaderSeen("between-epochs", "", age), HEALTHY)
        assert (found.protection, found.protected) == (protection, False)


@pytest.mark.parametrize(
    "change",
    [{"answers": False}, {"wrote_s": 10.1}, {"wrote_s": None}, {"state": "silent"}, {"state": "filling"}],
)
def test_one_missing_store_is_degraded_and_two_are_unprotected(change: dict[str, object]) -> None:
    found = assess(WAITS, LEADER, _store(**change))
    assert (found.protection, found.protected) == (Protection.DEGRADED, True)
    assert "S3" in found.reasons[0].text
    two = assess(WAITS, LEADER, (HEALTHY[0], *(replace(store, **change) for store in HEALTHY[1:])))
    assert not two.protected
    # The leader may reach stores that do not answer us. The state is then unknown.
    assert two.protection is (Protection.UNKNOWN if change == {"answers": False} else Protection.UNPROTECTED)


def test_a_fence_is_the_only_reason_for_the_absent_draas_server() -> None:
    barred = Barred("the primary is fenced", hint="use --take-over")
    leader = LeaderSeen("waiting-for-primary", f"{barred.message}; {barred.hint}", 1.0, barred=barred.finding)
    (reason,) = assess(Commits((SERVER_ABSENT,)), leader, HEALTHY).reasons
    assert (reason.text, reason.remedy) == ("saves wait: the primary is fenced", "use --take-over")


def test_the_state_is_unknown_if_the_leader_has_no_connection_to_a_silent_primary() -> None:
    leader = LeaderSeen("waiting-for-primary", "", 1.0)
    assert assess(Commits(None, "silent"), leader, HEALTHY).protection is Protection.UNKNOWN


@pytest.mark.parametrize(
    ("commits", "wait"),
    [
        (WAITS, True),
        (Commits((commit_finding(Effect.BLOCKED, "no protection service is connected"),)), True),
        (Commits((commit_finding(Effect.UNCONFIRMED, "synchronous_standby_names is empty"),)), False),
        (Commits(None, "connection refused"), False),
    ],
)
def test_without_a_leader_waiting_commits_are_reported_only_if_the_primary_confirms_it(
    commits: Commits, wait: bool
) -> None:
    for leader in (LeaderSeen("stopped", "", 1.0), LeaderSeen("streaming", "", 11.0)):
        texts = " ".join(reason.text for reason in assess(commits, leader, HEALTHY).reasons)
        assert ("saves wait until one runs" in texts) is wait


def test_stores_without_writes_are_not_reported_if_no_leader_runs() -> None:
    unwritten = tuple(replace(store, wrote_s=99.0) for store in HEALTHY)
    for leader in (LeaderSeen("stopped", "", 99.0), LeaderSeen("streaming", "", 99.0)):
        found = assess(WAITS, leader, unwritten)
        assert [reason.remedy for reason in found.reasons] == ["threefold protect"]


def test_if_no_store_answers_the_state_is_unknown() -> None:
    silent = tuple(replace(store, answers=False, wrote_s=None, state="not voting") for store in HEALTHY)
    assert assess(WAITS, None, silent).protection is Protection.UNKNOWN


def test_without_a_snapshot_the_protection_is_degraded() -> None:
    found = assess(WAITS, LEADER, HEALTHY, snapshots=0)
    assert (found.protection, found.protected, found.reasons[0].remedy) == (
        Protection.DEGRADED,
        True,
        "threefold snapshot",
    )


def test_every_combination_is_protected_only_if_each_part_was_measured() -> None:
    primaries = [WAITS, Commits(None, "silent"), *(Commits((commit_finding(effect, "why"),)) for effect in Effect)]
    leaders = [None, *(LeaderSeen(state, "", age) for state in ("streaming", "stopped") for age in (0.0, 99.0, None))]
    kinds = [HEALTHY[0], *(replace(HEALTHY[0], **change) for change in ({"answers": False}, {"wrote_s": None}))]
    for commits, leader, stores in product(primaries, leaders, product(kinds, repeat=3)):
        found = assess(commits, leader, stores)
        measured = commits is WAITS and leader == LeaderSeen("streaming", "", 0.0) and stores.count(HEALTHY[0]) >= 2
        assert found.protected is measured, (commits, leader, stores)
        assert found.protected == (found.protection in {Protection.PROTECTED, Protection.DEGRADED}) or not measured
        assert found.reasons or found.protection is Protection.PROTECTED

"""The one judgement of health: its headline, its way out, its hints, and that the metrics have the same state."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from threefold.health.checks import forecast
from threefold.health.checks.forecast import PrimaryOutlook, Slot
from threefold.health.checks.store_room import room_finding
from threefold.health.rules.causes import events_of
from threefold.health.rules.judgement import Core, Setup, Surroundings, judge
from threefold.health.rules.protection import Commits, LeaderSeen, Protection, StoreSeen
from threefold.health.status.seen import commits_seen
from threefold.protect.leader.primary_watch import PrimaryAnswer
from threefold.protect.primary.active_site import GUARD_SESSION, HELD_GUARD_SESSION
from threefold.protect.primary.agent_links import WalSender
from threefold.protect.primary.cluster_manager import Manager, Tool
from threefold.protect.primary.commit_wait import PrimaryState, problems
from threefold.storage.room import Room

LEADER = LeaderSeen("streaming", "", 1.0)
STORES = tuple(StoreSeen(name, "voting", True, 1.0) for name in ("S1", "S2", "S3"))
SERVER = WalSender("threefold", "streaming", "quorum", True, 5)
NOW = datetime(2026, 1, 1, tzinfo=UTC)
GB = 1e9


def commits(names: str = "ANY 1 (threefold)", *senders: WalSender, guard: str = "", **more: object) -> Commits:
    return Commits(problems(PrimaryState(False, names, "on", senders=senders, **more), sync=True), guard=guard)


def whole(found: Commits, leader: LeaderSeen | None = LEADER, stores=STORES, **setup: object):
    return judge(Core(found, leader, stores), Surroundings(Setup(**setup))).whole


def test_waiting_commits_are_the_headline_and_have_a_way_out() -> None:
    found = whole(commits(), replace(LEADER, state="stopped"), protect="threefold up dr")
    assert (found.protection, found.nobody_can_save) == (Protection.UNPROTECTED, True)
    assert "threefold guard --now" in found.way_out
    assert {each.remedy for each in found.reasons} == {"threefold up dr"}
    assert "guard" not in whole(commits(), go_on="").way_out


@pytest.mark.parametrize(
    ("found", "leader"),
    [
        (commits(""), replace(LEADER, state="stopped")),
        (commits("ANY 1 (threefold)", SERVER), replace(LEADER, state="spooling")),
        (commits(), replace(LEADER, state="between-epochs")),
        (Commits(None, "silent"), replace(LEADER, state="waiting-for-stores")),
    ],
)
def test_nobody_can_save_is_said_only_when_it_was_measured(found: Commits, leader: LeaderSeen) -> None:
    assert not whole(found, leader).nobody_can_save


@pytest.mark.parametrize(("state", "age_s"), [("spooling", 1), ("spooling", 60), ("streaming", 1), ("streaming", 60)])
def test_with_a_spool_failed_stores_do_not_mean_that_commits_wait(state: str, age_s: float) -> None:
    failed = tuple(replace(each, answers=False, wrote_s=60) for each in STORES)
    found = whole(commits("ANY 1 (threefold)", SERVER), LeaderSeen(state, "", age_s), failed, has_spool=True)
    assert not [each.text for each in found.reasons if "saves wait" in each.text]
    assert (found.holds, found.nobody_can_save, found.way_out) == (False, False, "")


@pytest.mark.parametrize(
    ("leader", "waiting_s"),
    [
        (LeaderSeen("waiting-for-stores", "", 1), 0),
        (LeaderSeen("spooling", "", 1, ended="has ended"), 0),
        (LeaderSeen("spooling", "", 60), 8),
    ],
)
def test_a_spool_hides_no_real_wait(leader: LeaderSeen, waiting_s: float) -> None:
    found = replace(commits("ANY 1 (threefold)", SERVER), waiting_s=waiting_s)
    assert whole(found, leader, has_spool=True).nobody_can_save


def test_the_primary_shows_a_wait_that_no_store_can_explain() -> None:
    silent = tuple(replace(each, answers=False) for each in STORES)
    streaming = commits("ANY 1 (threefold)", SERVER)
    assert whole(streaming, None, silent).protection is Protection.UNKNOWN
    assert whole(replace(streaming, waiting_s=8), None, silent).nobody_can_save
    assert whole(replace(streaming, waiting_s=8)).protection is Protection.PROTECTED  # a long statement commits


@pytest.mark.parametrize(("full", "cause"), [(1, "does not report"), (3, "saves wait: 3 stores are full")])
def test_full_stores_explain_a_silent_leader(full: int, cause: str) -> None:
    faults = [room_finding(each.name, Room(free=0, used=0)) for each in STORES[:full]]
    core = Core(commits("ANY 1 (threefold)", SERVER), replace(LEADER, age_s=60), STORES)
    found = judge(core, Surroundings(faults=faults)).whole
    assert found.nobody_can_save
    assert cause in found.reasons[0].text
    assert ("prune" in found.reasons[0].remedy) == (full == 3)


@pytest.mark.parametrize("is_guard_unable", [True, False])
@pytest.mark.parametrize(
    ("manager", "command"),
    [
        (None, """ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 ("own")'; SELECT pg_reload_conf();"""),
        (Manager(Tool.PATRONI, "one"), """patronictl edit-config one -p 'synchronous_standby_names=FIRST 1 ("own")'"""),
    ],
)
def test_the_way_out_keeps_other_standbys(manager: Manager | None, command: str, is_guard_unable: bool) -> None:
    own = WalSender("own", "streaming", "sync", False, 5)
    state = PrimaryState(False, "FIRST 2 (threefold, own)", "on", senders=(own,), manager=manager)
    answer = PrimaryAnswer(replace(state, are_senders_used_up=is_guard_unable), NOW)
    way_out = whole(commits_seen(answer, None, None, sync=True), release="").way_out
    assert way_out.endswith(command)
    assert ("guard --now" in way_out) is not is_guard_unable


def test_a_ready_guard_comes_before_the_sql() -> None:
    found = whole(replace(commits(guard=GUARD_SESSION), is_login_refused=True), limit_s=30)
    by_itself, by_hand = found.way_out.splitlines()
    assert by_itself.startswith("the guard lets work go on")
    assert "with Patroni" in by_hand
    assert by_hand.endswith("= ''; SELECT pg_reload_conf();")


def test_the_guard_does_not_end_a_wait_for_another_standby() -> None:
    found = whole(commits("ANY 2 (threefold, replica)", SERVER))
    assert (found.nobody_can_save, found.way_out) == (True, "")


def test_a_stand_in_is_no_stranger_and_commits_do_not_wait() -> None:
    found = whole(commits(stand_in=True), replace(LEADER, state="waiting-for-stores"))
    assert (found.protection, found.goes_on, found.nobody_can_save) == (Protection.UNPROTECTED, True, False)
    assert found.reasons[0].text.startswith("work goes on unprotected")
    assert not any("saves wait" in each.text for each in found.reasons)


@pytest.mark.parametrize(("guard", "words"), [("", "no guard"), (HELD_GUARD_SESSION, "held back"), (GUARD_SESSION, "")])
def test_a_limit_without_a_guard_degrades(guard: str, words: str) -> None:
    found = whole(commits("ANY 1 (threefold)", SERVER, guard=guard), limit_s=30)
    assert found.protected
    assert [words in each.text for each in found.reasons] == [True] * bool(words)


@pytest.mark.parametrize(("days", "words"), [(15, None), (13, "ends in 13 d"), (-1, "has ended")])
def test_a_certificate_is_named_14_days_before_its_end(days: int, words: str | None) -> None:
    reason = forecast.of_certificate("store S1", NOW + timedelta(days), NOW)
    assert words in reason.text if words else reason is None


@pytest.mark.parametrize(
    ("slot", "free", "words"),
    [
        (Slot("own", True, 0.5 * GB, None), None, None),
        (Slot("own", True, 3 * GB, None), None, None),
        (Slot("own", True, 5 * GB, None), None, "will fill"),
        (Slot("old", False, 2 * GB, None), 500 * GB, "will fill"),
        (Slot("old", False, 0.5 * GB, 50 * GB), GB, "1.0 GB are free, about 16 min"),
        (Slot("old", False, 9 * GB, GB), 50 * GB, None),
        (Slot("own", False, 9 * GB, GB), 50 * GB, "gives it up after another 1.0 GB"),
    ],
)
def test_a_slot_is_named_before_the_disk_is_full(slot: Slot, free: float | None, words: str | None) -> None:
    reason = forecast.of_primary(PrimaryOutlook("threefold", None, [slot], GB, 1e6, free), "own")[forecast.SLOTS]
    assert words in reason.text if words else reason is None


@pytest.mark.parametrize(
    "former", [None, replace(LEADER, ended="has ended"), replace(LEADER, state="stopped"), replace(LEADER, age_s=60)]
)
def test_a_starting_server_is_the_cause_and_needs_no_further_start(former: LeaderSeen | None) -> None:
    core = Core(commits(), former, STORES, is_starting=True)
    found = judge(core, Surroundings(Setup(protect="threefold up dr"))).whole
    (event,) = events_of(found.reasons)
    assert event.cause.text == "saves wait: the protection service is starting, and does not lead yet"
    assert found.nobody_can_save
    assert "threefold up dr" not in {each.remedy for each in found.reasons}


def test_a_server_that_waits_beside_a_living_leader_changes_nothing() -> None:
    core = Core(commits("ANY 1 (threefold)", SERVER), LEADER, STORES, is_starting=True)
    assert judge(core, Surroundings()).whole.protected

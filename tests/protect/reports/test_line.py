"""What is measured of a full line, and what the status says about it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.statuses import NOW, stalled_agent, status_of
from threefold.health.rules.files_condition import assess_files
from threefold.health.rules.judgement import Core, Surroundings, judge
from threefold.health.rules.protection import Commits, LeaderSeen, Protection
from threefold.health.status.json_form import systems_json
from threefold.health.status.status_words import store_state
from threefold.protect.primary.agent_links import AgentLink
from threefold.protect.primary.commit_wait import GOES_ON, WAIT, CommitReport
from threefold.protect.production.life import shows_life
from threefold.protect.reports.files_beacon import AgentStatus, SetStatus, WantedSet
from threefold.protect.reports.line_meter import LineMeter, LineReading
from threefold.protect.reports.line_report import LineReport, too_slow

MB, HOUR = 10**6, 3600
RATE = 250_000  # 2 Mbit/s
FULL = LeaderSeen("waiting-for-stores", "", 1.0, line=LineReport(RATE, awaited_bytes=40 * MB))
TEXT = "the line is full: 40.0 MB to go, about 3 minutes"
STORES = status_of().stores


def _reports(written: Callable[[int], int], seconds: int) -> list[LineReport | None]:
    """``written``: the WAL until each second. It compresses to a half, so two copies settle at the line's rate."""
    meter, settled, reports = LineMeter(), 0, []
    for now in range(0, seconds, 2):
        settled = min(settled + 2 * RATE, written(now))
        behind = written(now) - settled
        reading = LineReading(1, 1 + written(now), behind, behind > 0, RATE, settled, settled // 2, 0)
        reports.append(meter.report(reading, now))
    return reports


def test_the_backlog_has_two_compressed_copies_of_all_that_the_primary_has() -> None:
    reports = _reports(lambda now: 50 * MB * (now > 0), 2 * HOUR)
    assert reports[20].text == TEXT
    assert reports[101].text == ""
    assert reports[0] is reports[-1] is None


def test_the_time_allows_for_what_the_application_goes_on_writing() -> None:
    backlog = _reports(lambda now: 50 * MB + now * RATE // 2, 80)[-1].backlog
    assert backlog.seconds == pytest.approx(2 * backlog.bytes / RATE, rel=0.01)


def test_an_application_that_is_faster_than_the_line_gets_both_figures() -> None:
    reports = _reports(lambda now: 2 * RATE * now, 2 * HOUR)
    assert reports[30].text.endswith("growing; the application now needs 12.0 Mbit/s, and the line carries 2.0 Mbit/s")
    assert "carries 2.0 Mbit/s, and the application needs 12.0 Mbit/s on average" in too_slow(reports[-1]).text


@pytest.mark.parametrize("lasts_s", [1, HOUR])
def test_one_import_does_not_make_the_line_too_slow(lasts_s: int) -> None:
    reports = _reports(lambda now: 5000 * MB * min(max(now - 300, 0), lasts_s) // lasts_s + 1000 * now, 3 * HOUR)
    assert reports[-1].backlog
    assert reports[-1].average_need == 3000
    assert not any(too_slow(each) for each in reports if each)


def test_a_full_line_is_the_only_reason_also_while_the_third_store_is_behind() -> None:
    stores = (*STORES[:2], replace(STORES[2], state="behind"))
    found = judge(Core(Commits((), waiting_s=9), FULL, stores), Surroundings()).whole
    assert [each.text for each in found.reasons] == [WAIT + TEXT]
    assert found.nobody_can_save
    assert "guard --now" in found.way_out


def test_a_full_line_is_the_cause_of_the_guards_period() -> None:
    status = status_of(seen=FULL, commits=Commits((GOES_ON,)))
    assert [each.text for each in status.assessment.reasons] == [GOES_ON.text, TEXT]
    line = systems_json([status])["systems"][0]["line"]
    assert (line["full"], line["bytes_to_go"], line["seconds_to_go"]) == (True, 40 * MB, 160)


def test_a_full_line_hides_no_dead_store_or_leader() -> None:
    assert [each.id for each in status_of(seen=FULL, silent=("S2",)).assessment.reasons] == ["line-full", "store/S2"]
    assert [each.id for each in status_of(seen=FULL, silent=("S1", "S2")).assessment.reasons] == ["stores"]
    assert [each.id for each in status_of(seen=replace(FULL, age_s=60)).assessment.reasons] == ["leader"]


@pytest.mark.parametrize("line", [LineReport(RATE, owed_bytes=40 * MB), replace(FULL.line, within_max_lag=True)])
def test_what_no_commit_waits_for_is_a_note(line: LineReport) -> None:
    found = judge(Core(Commits(()), replace(FULL, state="streaming", line=line), STORES), Surroundings())
    assert found.whole.protection is Protection.PROTECTED
    assert "40.0 MB to go" in found.notes[0].text


@pytest.mark.parametrize(
    ("age_s", "cause"), [(3, TEXT), (120, "the files agent threefold_files has stopped confirming")]
)
def test_an_agent_that_sends_awaited_files_has_not_stopped(age_s: int, cause: str) -> None:
    stalled = stalled_agent("threefold_files")
    commits = Commits((stalled,), agents=(AgentLink("threefold_files", confirms=True, awaited=True, lag_s=20),))
    at = (NOW - timedelta(seconds=age_s)).isoformat()
    sets = tuple(SetStatus(name, "", waits=True) for name in "ab")
    beacon = AgentStatus("threefold_files", "", 1, at, "running", sets=sets, awaited_bytes=40 * MB, line_rate=RATE)
    files = assess_files(
        [WantedSet(name, "", "threefold_files", True) for name in "ab"],
        {"threefold_files": (beacon, True)},
        commits,
        NOW,
    )
    found = judge(Core(commits, LeaderSeen("streaming", "", 1.0), STORES), Surroundings(files=files)).whole
    assert [each.text for each in found.reasons] == [WAIT + cause]


def test_a_store_that_lags_on_purpose_says_so() -> None:
    leader = replace(status_of(seen=FULL).leader, line=FULL.line)
    third = replace(leader.stores[2], waiting_bytes=MB)
    leader = replace(leader, stores=(*leader.stores[:2], third))
    states = [store_state(each, None, leader, lives=True).lead for each in leader.stores]
    assert states == ["voting", "voting", "gets it later"]
    spared = replace(leader, line=None, bundled="S3")
    assert store_state(third, STORES[2], spared, lives=True).lead == "gets bundles"
    assert store_state(third, replace(STORES[2], answers=False), spared, lives=True).lead == "no answer"


def test_a_primary_behind_a_full_line_is_alive() -> None:
    leader = replace(status_of(seen=FULL).leader, commits=CommitReport(answered_s=0.5))
    assert not shows_life(leader)
    assert shows_life(replace(leader, line=FULL.line))

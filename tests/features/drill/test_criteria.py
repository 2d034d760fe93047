"""A drill's criteria, and what it says about losses that it cannot know."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.sites.drill_plan import PLAN
from threefold.features.drill.application import cause_in
from threefold.features.drill.criteria import Terms, concluded, missed
from threefold.features.drill.drill_preparation import doubt_about
from threefold.features.drill.drill_result import (
    Criteria,
    DrillFailure,
    DrillResult,
    DrillScope,
    Participant,
    ReachedPoint,
)
from threefold.features.drill.result_words import summary
from threefold.kernel.lsn import Lsn
from threefold.protect.primary.commit_wait import CommitReport, Effect, commit_finding
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.settings.sections.drill_section import DrillPlan, DrillSection

NOW = datetime(2027, 1, 1, tzinfo=UTC)
BEGUN = DrillResult("id", "passed", "", "", DrillScope("crm"), Criteria("", ""))
TERMS = Terms("default", "The site is lost.", "root on db1")
LEADER = LeaderStatus(1, "", "", "", 1, 1, NOW.isoformat(), "streaming", "", 1, 1, Lsn(0), Lsn(0), "sync", 0.0)
LEADER = replace(LEADER, commits=CommitReport(answered_s=0.0))


def test_settings_take_the_words_of_the_manual():
    assert DrillSection(every="Quarterly").every == timedelta(days=91)
    with pytest.raises(ValueError, match="two brackets"):
        DrillSection(plan={"name": "shop"})
    assert DrillPlan(name="shop", rpo="0").rpo == DrillPlan(name="shop", rpo=0).rpo == timedelta(0)


@pytest.mark.parametrize(
    ("output", "cause"),
    [("ERROR:  no table\nLINE 1: TABLE t\n   ^", "ERROR:  no table"), ("one\ntwo\n---", "two"), ("", "")],
)
def test_the_reason_of_a_failed_command_is_its_error_line(output, cause):
    assert cause_in(output) == cause


def test_the_crms_plan_fills_only_what_the_settings_leave_open():
    result = replace(TERMS, rpo_seconds=0.0).completed_by(PLAN, "stored").applied_to(BEGUN)
    assert (result.criteria.rto_seconds, result.criteria.rpo_seconds) == (900, 0)
    assert (result.scope.plan_version, result.scope.approved_by) == ("3", "Ada")
    assert result.participants == (Participant("Lead", "Bilal"), Participant("Operator", "root on db1"))


@pytest.mark.parametrize(
    ("rpo", "count", "seconds", "met"),
    [(0, 0, 0.0, True), (0, 1, 0.0, False), (60, 2, 59.0, True), (60, 2, 61.0, False), (60, None, None, None)],
)
def test_an_unknown_loss_is_a_deviation_and_a_loss_beyond_the_objective_fails(rpo, count, seconds, met):
    terms, point = (
        replace(TERMS, rpo_seconds=rpo),
        ReachedPoint("", "", "", "", lost_count=count, lost_seconds=seconds),
    )
    result = concluded(terms.applied_to(replace(BEGUN, recovery_point=point)), terms, NOW)
    assert result.objectives[1].met is met
    assert bool(missed(result)) == (met is False)
    assert [(each.owner, each.due) for each in result.deviations] == ([] if met else [("root on db1", "2027-01-31")])


@pytest.mark.parametrize(
    "change",
    [
        {"state": "stopped"},
        {"state": "spooling"},
        {"at": (NOW - timedelta(hours=1)).isoformat()},
        {"durability": "async"},
        {"commits": None},
        {"commits": CommitReport((commit_finding(Effect.UNCONFIRMED, "commits do not wait"),), answered_s=0.0)},
    ],
)
def test_the_log_has_every_confirmed_commit_only_while_commits_wait_for_the_stores(change):
    assert not doubt_about(LEADER, NOW)
    assert doubt_about(replace(LEADER, **change), NOW)


def test_a_stopped_drill_says_where_its_deviation_is():
    stopped = concluded(
        TERMS.applied_to(replace(BEGUN, outcome="stopped", failure=DrillFailure("recover", "a switch", ""))), TERMS, NOW
    )
    assert dict(summary(stopped))["Deviations"] == "1, for root on db1, by 2027-01-31; see the report"

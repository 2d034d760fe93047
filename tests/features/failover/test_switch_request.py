"""A dry run of a switch lists its steps, and reports whether the command would be refused now."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.support.failover.samples import leader_status, switch_until
from threefold.features.failover.switching.switch_request import (
    Expected,
    SwitchRequest,
    check_site,
    describe,
    expected_time,
)
from threefold.features.failover.switching.switch_words import warnings_before
from threefold.kernel.errors import Refused
from threefold.protect.primary.commit_wait import CommitReport, Effect, commit_finding
from threefold.protect.sites.agent_beacon import SiteAgentStatus
from threefold.protect.sites.switch_steps import Active, StepKind, Switch, Switches, SwitchStep

NOW = datetime(2026, 11, 30, tzinfo=UTC)
OFFICE_ACTIVE = Active("office", switch_number=0, step="", under_way=False)
TO_CLOUD = SwitchRequest("cloud", OFFICE_ACTIVE, planned=False, target=None, source=None, leader=None, here=False)


def test_a_dry_run_reports_a_refusal_with_its_hint() -> None:
    refused = describe(TO_CLOUD, NOW, forced=False)["refused"]
    assert "no agent maintains a standby at cloud" in refused["error"]
    assert "threefold standby --site cloud" in refused["hint"]
    assert describe(replace(TO_CLOUD, here=True), NOW, forced=False)["refused"] is None


def test_only_a_planned_switch_is_refused_for_missing_files() -> None:
    copy = {"name": "uploads", "path": "/srv/uploads", "problems": ["the first copy of uploads was not finished"]}
    agent = SiteAgentStatus("cloud", "", 0, "", "", "", 0, "", "standby", copy_ready=True, position={"files": [copy]})
    request = replace(TO_CLOUD, target=agent, planned=True)
    plan = describe(request, NOW, forced=False)
    assert "complete the files uploads in /srv/uploads" in plan["steps"]
    assert "first copy" in plan["refused"]["error"]
    assert describe(replace(request, without_files=True), NOW, forced=False)["refused"] is None
    assert describe(replace(request, planned=False), NOW, forced=False)["refused"] is None


@pytest.mark.parametrize("ordered_without", [False, True])
def test_a_switch_under_way_cannot_drop_its_files(ordered_without: bool) -> None:
    order = SwitchStep(
        StepKind.ORDERED, "", "", 0, {"to": "cloud", "source": "office", "without_files": ordered_without}
    )
    request = replace(TO_CLOUD, active=replace(OFFICE_ACTIVE, under_way=True, switch=Switch(1, (order,), 1)))
    assert describe(request, NOW, forced=False)["refused"] is None
    assert bool(describe(replace(request, without_files=True), NOW, forced=False)["refused"]) != ordered_without


def test_a_switch_to_the_active_site_is_refused() -> None:
    with pytest.raises(Refused, match="office is the active site already"):
        check_site(replace(TO_CLOUD, to="office", planned=True))
    check_site(TO_CLOUD)
    check_site(replace(TO_CLOUD, to="office", active=replace(OFFICE_ACTIVE, under_way=True)))


def test_a_silent_draas_server_is_no_sign_of_health() -> None:
    request = replace(TO_CLOUD, here=True, leader=leader_status())
    assert "office looks healthy" in describe(request, NOW, forced=False)["refused"]["error"]
    assert describe(replace(request, leader_silent=True), NOW, forced=False)["refused"] is None


def test_the_operator_is_warned_of_what_a_switch_does_not_do() -> None:
    working = replace(TO_CLOUD, leader=leader_status())
    assert not list(warnings_before(working, strict=True))
    assert "is not shut down" in next(warnings_before(replace(working, planned=True), strict=True))
    assert "Saves at cloud wait" in next(warnings_before(replace(working, leader_silent=True), strict=True))
    assert "do not reach the stores" in next(warnings_before(TO_CLOUD, strict=False))


def test_the_loss_includes_commits_that_were_confirmed_without_the_stores() -> None:
    def lost(**changes: Any) -> str:
        return describe(replace(TO_CLOUD, leader=leader_status(**changes)), NOW, forced=False)["lost"]

    early = CommitReport((commit_finding(Effect.UNCONFIRMED, "saves do not wait for the stores"),))
    assert lost() == "nothing that was confirmed"
    assert lost(commits=early) == "saves that the stores lack, because saves do not wait for the stores"
    assert "max_lag at most" in lost(durability="async", rpo_seconds=0.0)
    assert lost(spool_bytes=2000).startswith("up to 2.0 kB of saves")
    assert describe(TO_CLOUD, NOW, forced=False)["lost"].startswith("unknown")


def test_a_switch_that_was_interrupted_after_the_promotion_is_continued() -> None:
    switches = Switches((switch_until("promoting"),))
    request = replace(TO_CLOUD, active=switches.active("office"), here=True, has_copy=True)
    check_site(request)
    plan = describe(request, NOW, forced=False)
    assert (plan["from"], plan["refused"]) == ("office", None)
    assert plan["steps"] == ["continue switch 1 to cloud after its step promoting"]
    with pytest.raises(Refused, match="cloud is the active site already"):
        check_site(replace(request, active=Switches((switch_until("protected"),)).active("office")))


@pytest.mark.parametrize("last", ["promoting", "serving"])
def test_a_promoted_switch_is_not_continued_without_its_data_folder(last: str) -> None:
    request = replace(TO_CLOUD, active=Switches((switch_until(last),)).active("office"), here=True)
    assert "cloud is the active site already" in describe(request, NOW, forced=True)["refused"]["error"]
    assert describe(replace(request, here=False), NOW, forced=False)["refused"] is None


def test_the_expected_time_is_that_of_the_newest_switch_that_began_in_the_same_way() -> None:
    earlier = [
        switch_until("protected", 1, step_s=1, warm=True),
        switch_until("protected", 2, step_s=2, warm=True),
        switch_until("protected", 3, step_s=3, warm=True, planned=True),
        switch_until("protected", 4, step_s=100, warm=False),
        switch_until("fenced", 5, warm=True),
    ]
    found = expected_time(earlier, warm=True, planned=False)
    assert (found.text, found.basis[:8]) == ("about 6 s", "Switch 2")
    assert expected_time(earlier, warm=True, planned=True).seconds == 9
    assert expected_time(earlier, warm=False, planned=True).seconds == 300
    assert expected_time(earlier, warm=False, planned=False, drill=Expected(42, "Drill 1")).seconds == 42
    assert "benchmark" in expected_time(earlier[3:], warm=True, planned=False).basis
    assert expected_time(earlier[:3], warm=False, planned=False).seconds is None

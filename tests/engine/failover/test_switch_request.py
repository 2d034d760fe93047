"""A dry run of a switch lists its steps, and reports whether the command would be refused now."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from threefold.engine.failover.agent_beacon import AgentStatus
from threefold.engine.failover.switching.steps import Active, Step, StepKind, Switch
from threefold.engine.failover.switching.switch_request import SwitchRequest, check_site, describe
from threefold.kernel.errors import Refused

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
    agent = AgentStatus("cloud", "", 0, "", "", "", 0, "", "standby", copy_ready=True, position={"files": [copy]})
    request = replace(TO_CLOUD, target=agent, planned=True)
    plan = describe(request, NOW, forced=False)
    assert "complete the files uploads in /srv/uploads" in plan["steps"]
    assert "first copy" in plan["refused"]["error"]
    assert describe(replace(request, without_files=True), NOW, forced=False)["refused"] is None
    assert describe(replace(request, planned=False), NOW, forced=False)["refused"] is None


@pytest.mark.parametrize("ordered_without", [False, True])
def test_a_switch_under_way_cannot_drop_its_files(ordered_without: bool) -> None:
    order = Step(StepKind.ORDERED, "", "", 0, {"to": "cloud", "source": "office", "without_files": ordered_without})
    request = replace(TO_CLOUD, active=replace(OFFICE_ACTIVE, under_way=True, switch=Switch(1, (order,), 1)))
    assert describe(request, NOW, forced=False)["refused"] is None
    assert bool(describe(replace(request, without_files=True), NOW, forced=False)["refused"]) != ordered_without


def test_a_switch_to_the_active_site_is_refused() -> None:
    with pytest.raises(Refused, match="office is the active site already"):
        check_site(replace(TO_CLOUD, to="office", planned=True))
    check_site(TO_CLOUD)
    check_site(replace(TO_CLOUD, to="office", active=replace(OFFICE_ACTIVE, under_way=True)))

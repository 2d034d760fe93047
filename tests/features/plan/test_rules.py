"""The rules of `threefold plan serve`: which copies stay, when an incident opens, and when calls move."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from pydantic import ValidationError

from tests.support.sites.incident_readings import (
    IDS,
    START,
    STEPS,
    Timelines,
    agent,
    at,
    by_person,
    done,
    reading,
    switch,
)
from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES
from threefold.features.calls.switch_record import CallRecord
from threefold.features.plan import call_rules, failure_entries, incident_timeline, plan_copies, plan_documents
from threefold.features.plan.incident_timeline import IncidentEntry
from threefold.features.plan.plan_copies import ServerPosition
from threefold.features.plan.stored_plan import Saved, StoredPlan
from threefold.features.plan.web.plan_visit import with_phone_links
from threefold.kernel.errors import Unavailable
from threefold.protect.sites.switch_steps import Switches
from threefold.settings.sections.web_sections import PlanSection
from threefold_crm.readiness.incidents import measures


def stored_plans(count: int = 1) -> list[StoredPlan]:
    stores = {name: MemoryStore(name) for name in NAMES}
    return [StoredPlan(stores, KEYRING, CLOCK) for _ in range(count)]


@pytest.mark.parametrize("version", [0, 2])
async def test_an_emptied_or_earlier_database_cannot_remove_the_approved_plan(version: int) -> None:
    writer, reader = stored_plans(2)
    await writer.save(reading(3))
    for number in range(20):
        await writer.save(reading(version, f"change {number}"))
    await reader.load()
    assert reader.shown is not None
    assert reader.shown.plan == reading(3).export["plan"]
    assert len(reader.names) <= 2 + plan_copies.KEPT_NEWEST + 2

    await writer.save(reading(2), force=True)
    await reader.load()
    assert reader.shown.plan["version"] == 2


def test_a_flood_of_copies_replaces_only_those_of_its_day() -> None:
    names: list[str] = []
    for day in [*range(30), *[30] * 500]:
        names.append(plan_copies.next_name(names, plan_copies.APPROVED, START + timedelta(days=day)))
        names = [name for name in names if name not in plan_copies.surplus(names, plan_copies.APPROVED)]
    assert len(names) == plan_copies.KEPT_DAYS + plan_copies.KEPT_NEWEST
    assert "plan-0000000030-20260408" in names


@pytest.mark.parametrize(
    ("server", "saved"),
    [
        (ServerPosition(7, 2, 499, primary=False), Saved.OUTDATED),
        (ServerPosition(7, 2, 500, primary=False), Saved.WRITTEN),
        (ServerPosition(7, 1, 900, primary=True), Saved.OUTDATED),  # a former primary
        (ServerPosition(7, 3, 100, primary=True), Saved.WRITTEN),  # recovered to an earlier time
        (ServerPosition(8, 1, 100, primary=True), Saved.WRITTEN),  # after pg_upgrade
        (ServerPosition(8, 9, 900, primary=False), Saved.OUTDATED),
    ],
)
async def test_an_outdated_server_does_not_replace_a_newer_copy(server: ServerPosition, saved: Saved) -> None:
    one, other = stored_plans(2)
    await one.save(reading(1, "new"))
    assert await other.save(reading(1, "other", server)) is saved


async def test_a_writer_that_loses_a_race_does_not_report_its_export_as_saved() -> None:
    one, other = stored_plans(2)
    results = await asyncio.gather(one.save(reading(0, "a")), other.save(reading(0, "b")), return_exceptions=True)
    assert sorted(isinstance(each, Unavailable) for each in results) == [False, True]


def test_a_loss_its_switch_and_the_fail_back_are_one_incident() -> None:
    seen = Timelines()
    assert seen.see(10, agent=agent(10, 8)) == ["opened", "detected"]
    assert seen.see(90_000, agent=agent(90_000, 89_998)) == []
    assert seen.see(90_001, switch(1, 90_000, STEPS[:2])) == ["switch"] * 2
    assert seen.see(90_005, switch(1, 90_000), agent=agent(90_000, 89_998)) == ["switch"] * 3
    assert seen.see(500_005, switch(1, 90_000), switch(2, 500_000, planned=True)) == ["switch"] * 5
    (incident,) = seen.incidents
    assert incident.began_at == at(2)

    other = Timelines()  # another process, which sees only the journal
    other.see(20, switch(1, 12))
    assert [each.id for each in other.stored] == [each.id for each in seen.stored[:7]]

    assert seen.see(900_005, switch(1, 90_000), switch(2, 500_000, planned=True), switch(3, 900_000))[0] == "opened"


def test_history_and_planned_switches_open_no_incident() -> None:
    assert failure_entries.history_of(Switches((switch(1, 0),))) == 1
    assert failure_entries.history_of(Switches((switch(1, 0, STEPS[:4]),))) == 0
    assert Timelines(history=1).see(60, switch(1, 0), switch(2, 30, planned=True)) == []


def test_a_resolved_incident_is_not_opened_again_for_the_same_loss() -> None:
    seen = Timelines()
    seen.see(10, agent=agent(10, 8))
    seen.resolve(60)
    assert seen.see(70, agent=agent(70, 68)) == []
    assert seen.see(200, agent=agent(200, 40, lost=False)) == ["note"]
    assert seen.see(300, agent=agent(300, 8)) == ["opened", "detected"]
    assert [each.state for each in seen.incidents] == ["open", "resolved"]


@pytest.mark.parametrize(
    ("scenario", "exercise", "first"),
    [("database-down", False, "detected"), ("site-lost", True, "opened"), ("attack", False, "opened")],
)
def test_a_failure_joins_the_incident_that_a_person_has_opened(scenario: str, exercise: bool, first: str) -> None:
    seen = Timelines()
    seen.in_crm(scenario, exercise=exercise)
    assert seen.see(70, switch(1, 60))[0] == first
    seen.exported = []  # later the export has only newer incidents
    assert seen.see(80, switch(1, 60)) == []


def test_old_entries_are_removed_only_when_the_crm_has_them() -> None:
    entries = [IncidentEntry("1", "a", START, "opened", ""), IncidentEntry("2", "a", START, "note", "")]
    late = START + incident_timeline.KEPT_FOR
    assert incident_timeline.expired([], entries, {"1", "2"}, late) == ["1", "2"]
    assert incident_timeline.expired([], entries, {"1"}, late) == []
    assert incident_timeline.expired([], entries, {"1", "2"}, at(60)) == []
    assert incident_timeline.expired([{"id": "a", "state": "open"}], entries, {"1", "2"}, late) == []


def test_calls_move_automatically_until_a_person_switches() -> None:
    seen = Timelines()
    seen.see(10, switch(1, 0))
    failed = done(seen.due(10), 10, "failed")
    assert seen.due(12, failed) is None
    moved = done(seen.due(16, failed), 16)
    assert (moved.to, moved.id != failed.id) == ("second", True)
    assert seen.due(99, failed, moved) is None
    assert seen.due(99, failed, by_person("main", 14)) is None
    assert seen.due(200_000) is None

    seen.resolve(100)
    seen.see(300, switch(1, 0), switch(2, 200, planned=True))
    back = done(seen.due(300, moved), 300)
    assert back.to == "main"
    assert seen.due(400, moved, back) is None
    assert seen.due(300, moved, by_person("second", 150)) is None
    assert seen.due(300, by_person("second", -50), moved) is None


def test_a_request_of_the_crm_is_carried_out_only_while_it_is_current() -> None:
    seen = Timelines()
    seen.in_crm("other", IncidentEntry("request", "by hand", at(0), "calls-requested", "", "Ada", {"to": "second"}))

    def outcome(seconds: float, log: list[CallRecord] | None) -> list[str]:
        found = call_rules.requested(seen.incidents, log, IDS, at(seconds))
        return [each.text if isinstance(each, IncidentEntry) else each.request_id for each in found]

    begun = CallRecord("request", at(1), "second", "Ada", "")
    assert outcome(1, []) == ["request"]
    assert outcome(2, [begun]) == []
    assert outcome(90, [begun]) == ["request"]  # its process was killed
    assert outcome(90, [replace(begun, outcome="failed", seconds=1)]) == []
    assert "older than 10 minutes" in outcome(700, [])[0]
    assert "a later switch" in outcome(9, [by_person("main", 5)])[0]
    assert "[calls]" in outcome(1, None)[0]


@pytest.mark.parametrize(
    ("text", "html"),
    [
        ("+49 (0)30 123-456", '<a href="tel:+4930123456">+49 (0)30 123-456</a>'),
        ("(555) 010.0199 x12", '<a href="tel:5550100199;ext=12">(555) 010.0199 x12</a>'),
        ("<i>, 112\n030/555", '&lt;i&gt;, <a href="tel:112">112</a>\n<a href="tel:030555">030/555</a>'),
        ("room 4, a123@example.com", "room 4, a123@example.com"),
    ],
)
def test_telephone_numbers_become_links(text: str, html: str) -> None:
    assert with_phone_links(text) == html


@pytest.mark.parametrize(
    "settings",
    [
        {"behind_proxy": True},
        {"public_url": "http://plan.example.com"},
        {"public_url": "https://example.com/plan"},
        {"tls_key": "key.pem"},
    ],
)
def test_settings_that_would_expose_or_break_the_link_are_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(ValidationError):
        PlanSection(**settings)


def test_the_next_step_is_the_first_that_the_crm_does_not_have_as_done() -> None:
    finished = {"text": "Call", "owner": "Ida", "done_at": START, "done_by": "Ida", "due_on": None}
    waiting = finished | {"text": "Recover", "done_at": None}
    expected = {"Step": "Recover", "Owner": "Ida", "State": "open"}
    assert (
        plan_documents.next_step([measures.next_steps([finished, waiting, waiting | {"text": "Review"}])]) == expected
    )
    assert plan_documents.next_step([measures.next_steps([finished])]) is None

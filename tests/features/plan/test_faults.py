"""`threefold plan serve` with damaged documents, an emptied store, wrong clocks, and an entry that the CRM refuses."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any
from unittest.mock import AsyncMock

import pytest

from tests.support.sites.incident_readings import IDS, Timelines, agent, at, by_person, done, reading, switch
from tests.support.storage.documents import FailingStore, three_stores
from tests.support.storage.stored_data import CLOCK, KEYRING
from threefold.features.calls.call_switch import CallLog, CallSwitch
from threefold.features.calls.switch_record import CallRecord
from threefold.features.plan import call_rules, failure_entries, incident_timeline
from threefold.features.plan.incident_timeline import IncidentEntry
from threefold.features.plan.mirror import Mirror
from threefold.features.plan.plan_copies import Json
from threefold.features.plan.plan_service import CallMover
from threefold.features.plan.site import PlanSite, SiteDeps
from threefold.features.plan.stored_plan import Saved, StoredPlan
from threefold.kernel.crypto.wrapped_keys import Passphrase
from threefold.kernel.errors import Damaged, Unavailable
from threefold.protect.sites.switch_steps import Switch, Switches
from threefold.storage.keys.unwrap import unwrap_from_stores
from threefold.storage.quorum.documents import StoredDocuments
from threefold_crm.readiness.incidents.measures import measure


class Telephone:
    name = "telephone"

    def __init__(self) -> None:
        self.switched: list[str] = []

    async def routing(self) -> None:
        return None

    async def preview(self, to: str) -> list[str]:
        return []

    async def switch(self, request: CallRecord) -> str:
        self.switched.append(request.to)
        return f"calls go to the {request.to} centre"


class World:
    def __init__(self) -> None:
        self.stores: dict[str, FailingStore] = three_stores()[0]
        self.telephone = Telephone()

    def process(self) -> PlanSite:
        log = CallLog(StoredDocuments(self.stores, KEYRING, CLOCK, "calls"))
        calls = CallSwitch("telephone", lambda: self.telephone, log, CLOCK)
        return PlanSite(SiteDeps("crm", self.stores, KEYRING, CLOCK, lambda *_, **__: None, AsyncMock(), calls=calls))

    def damage(self, part_of_key: str) -> None:
        for store in self.stores.values():
            keys = [key for key in store.objects if part_of_key in key]
            assert keys
            store.objects.update(dict.fromkeys(keys, b"damaged"))


def opened(incident: str, seconds: float = 0) -> IncidentEntry:
    data = {"title": "Fire", "scenario": "site-lost", "began_at": at(seconds).isoformat()}
    return IncidentEntry(f"opened-{incident}", incident, at(seconds), "opened", "", "Ada", data)


async def test_damaged_working_copies_neither_hide_the_approved_plan_nor_stop_saving() -> None:
    world = World()
    await world.process().plan.save(reading(3))
    world.damage("/current-")
    site = world.process()
    await site.refresh()
    assert isinstance(site.store_problem, Damaged)
    assert site.overview().plan["version"] == 3
    assert await site.plan.save(reading(3, "changed")) is Saved.WRITTEN
    await site.refresh()
    assert site.store_problem is None


async def test_an_emptied_store_alone_does_not_mean_that_there_is_no_plan() -> None:
    world = World()
    await world.process().plan.save(reading(3))
    world.stores["S1"].objects.clear()
    world.stores["S2"].down = world.stores["S3"].down = True
    with pytest.raises(Unavailable):
        await StoredPlan(world.stores, KEYRING, CLOCK).load()


async def test_without_any_store_the_wrapped_key_is_not_reported_as_missing() -> None:
    stores = World().stores
    for store in stores.values():
        store.down = True
    with pytest.raises(Unavailable, match="no store answers"):
        await unwrap_from_stores(stores, CLOCK, Passphrase("a passphrase"))


async def test_damaged_records_stop_no_switch_of_calls_and_no_timeline() -> None:
    world = World()
    site = world.process()
    request = IncidentEntry("request", "a", CLOCK.now(), "calls-requested", "", "Ada", {"to": "second"})
    assert site.deps.calls is not None
    await site.deps.calls.switch("main", by="Ada", reason="", request_id="old")
    await site.add([opened("a"), request, IncidentEntry("note", "a", at(1), "note", "lost")])
    await site.entries.add(replace(opened("b"), id="valid"))
    await site.entries.history(0)
    await site.entries.claim(site.ids.of("claim", "request"), "a killed process")
    without_title = b'{"id": "x", "incident": "x", "at": "2026-01-01T00:00Z", "kind": "opened", "text": "", '
    incidents = StoredDocuments(world.stores, KEYRING, CLOCK, "incidents")
    await incidents.put("entry-x", without_title + b'"author": "", "data": {}}')
    for part in ("/calls/", "/claim-", "/first-start", "/entry-note"):
        world.damage(part)

    site = world.process()
    await site.refresh()
    assert await site.entries.history(4) == 4
    await site.add([IncidentEntry("note", "a", at(1), "note", "derived again")])
    await CallMover(site).step(None)
    assert world.telephone.switched == ["main", "second"]
    texts = [each.text for each in site.overview().incident("a").of_kind("note", "calls")]
    assert texts == ["derived again", "Calls go to the second centre.\nReason: requested in the incident “Fire”"]
    assert site.deps.calls is not None
    assert len(site.deps.calls.damaged) == 1


async def test_an_entry_that_the_crm_refuses_keeps_no_other_from_being_filed() -> None:
    filed: list[str] = []

    class Crm:
        writer = "primary"

        async def file(self, entries: Sequence[Json]) -> int:
            if any(each["id"] == "bad" for each in entries):
                raise OverflowError
            filed.extend(each["id"] for each in entries)
            return len(entries)

    site, crm = World().process(), Crm()
    await site.add(
        [opened("a"), IncidentEntry("bad", "a", at(1), "note", ""), IncidentEntry("later", "a", at(2), "note", "")]
    )
    mirror = Mirror(site, crm)  # type: ignore[arg-type]
    for _ in range(2):
        with pytest.raises(OverflowError):
            await mirror.file()
    assert (filed, mirror.waiting) == (["opened-a", "later"], 1)


def bounded(seen: Timelines, seconds: float, *switches: Switch, **more: Any) -> list[str]:
    """`Timelines.see`, which would not end if entries were derived without end."""
    before = len(seen.stored)
    for _ in range(10):
        recorded = frozenset(each.id for each in seen.stored)
        seen.facts = replace(seen.facts, switches=Switches(switches), recorded=recorded, **more)
        entries = failure_entries.next_entries(seen.facts, seen.incidents, IDS, at(seconds))
        seen.stored += [each for each in entries if each.id not in recorded]
    return [each.kind for each in seen.stored[before:]]


def test_a_site_that_was_lost_two_days_before_the_start_opens_one_incident() -> None:
    assert bounded(Timelines(), 200_000, agent=agent(200_000, 180_000)) == ["opened", "detected"]


def test_an_order_from_a_host_whose_clock_is_behind_is_detected_once() -> None:
    seen = Timelines()
    bounded(seen, 100, switch(1, 0))
    assert bounded(seen, 200, switch(1, 0), switch(2, 1)) == ["detected", *["switch"] * 5]


def test_the_review_takes_the_detection_from_the_agents_first_report() -> None:
    seen, ordered = Timelines(), switch(1, 3.3)
    facts = {**ordered.order.facts, "began_at": at(0).isoformat(), "reported_at": at(0.7).isoformat()}
    bounded(seen, 60, replace(ordered, steps=(replace(ordered.order, facts=facts), *ordered.steps[1:])))
    (incident,) = seen.incidents
    row = {"began_at": incident.began_at, "restored_at": None, "resolved_at": None, "state": "open"}
    times = measure(row, [each.as_record() | {"at": each.at} for each in incident.entries], {}, {}).times
    assert (times["detected"].seconds, times["decided"].seconds) == (0.7, 3.3)


def test_a_joined_incident_does_not_open_again_when_the_export_no_longer_has_it() -> None:
    seen = Timelines()
    bounded(seen, 10, switch(1, 0))
    duplicate = seen.incidents[0].id
    joined = IncidentEntry(
        "joined", "by hand", at(20), "joined", "", "Ada", {"duplicate": duplicate, "kept": "by hand"}
    )
    seen.in_crm("site-lost", joined, IncidentEntry("end", "by hand", at(30), "resolved", ""))
    seen.exported[0]["state"] = "resolved"
    seen.exported.append(seen.exported[0] | {"id": duplicate, "duplicate_of": "by hand", "entries": []})
    seen.stored += incident_timeline.state_changes(seen.incidents, seen.stored)
    seen.exported = []
    assert seen.incidents == []
    assert bounded(seen, 900, switch(1, 0), switch(2, 800))[:2] == ["opened", "detected"]


def test_a_request_is_not_replaced_by_an_earlier_one_that_was_carried_out_late() -> None:
    seen = Timelines()
    there, back = (
        IncidentEntry(to, "by hand", at(seconds), "calls-requested", "", "Ada", {"to": to})
        for to, seconds in (("second", 0), ("main", 2))
    )
    seen.in_crm("other", there, back)
    log = [replace(by_person("second", 3), id="second")]
    (order,) = call_rules.requested(seen.incidents, log, IDS, at(4))
    assert isinstance(order, call_rules.CallOrder)
    assert order.to == "main"


def test_automatic_attempts_end_with_a_persons_other_choice_whatever_their_clock_says() -> None:
    seen = Timelines()
    seen.see(10, switch(1, 0))
    failed = done(seen.due(10), 10, "failed")
    assert seen.due(99, failed, by_person("main", -600)) is None
    assert seen.due(99, by_person("main", -600), failed) is not None
    assert seen.due(99, failed, replace(by_person("second", 12), outcome="failed")) is not None


async def test_the_newest_switch_counts_also_after_one_from_a_clock_that_is_ahead() -> None:
    site = World().process()
    site.call_log = [replace(by_person("second", 0), at=CLOCK.now() + timedelta(minutes=5))]
    assert site.deps.calls is not None
    await site.move_calls(call_rules.CallOrder("back", "main", "Ada", ""), site.deps.calls)
    assert site.overview().centre == "main"

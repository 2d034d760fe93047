"""Readings of sites and switches, from which incidents are derived."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

from threefold.features.calls.switch_record import CallRecord
from threefold.features.plan import call_rules, failure_entries, incident_timeline
from threefold.features.plan.failure_entries import SiteFacts
from threefold.features.plan.incident_timeline import Ids, Incident, IncidentEntry
from threefold.features.plan.plan_copies import ServerPosition
from threefold.features.plan.stored_plan import ExportReading
from threefold.protect.sites.agent_beacon import SiteAgentStatus
from threefold.protect.sites.switch_steps import StepKind, Switch, Switches, SwitchStep

IDS = Ids(UUID(int=1))
START = datetime(2026, 3, 10, 9, tzinfo=UTC)
STEPS = ("ordered", "fenced", "promoting", "serving", "protected")
PRIMARY = ServerPosition(system=7, timeline=2, lsn=500, primary=True)


def at(seconds: float) -> datetime:
    return START + timedelta(seconds=seconds)


def reading(version: int, text: str = "", position: ServerPosition = PRIMARY) -> ExportReading:
    plan: dict[str, Any] = {"version": version, "approved_at": at(version).isoformat() if version else None}
    plan["text"] = text
    plan |= {"changed_since_approval": bool(text and version), "board": ["Ada"] if version else []}
    return ExportReading({"plan": plan, "incidents": []}, position, position)


def switch(number: int, began: float, steps: Sequence[str] = STEPS, *, planned: bool = False) -> Switch:
    source, to = ("home", "away") if number % 2 else ("away", "home")
    facts = {"to": to, "source": source, "planned": planned, "reason": "no answer"}
    made = (SwitchStep(StepKind(kind), "agent", at(began + n).isoformat(), n, facts) for n, kind in enumerate(steps))
    return Switch(number, tuple(made), len(steps))


def agent(seconds: float, lasted: float, *, lost: bool = True) -> SiteAgentStatus:
    status = SiteAgentStatus(
        "away", "run", 1, at(seconds).isoformat(), "host", "machine", 1, "suspect", "standby", "home"
    )
    return replace(status, verdict="site-failure" if lost else "healthy", action="ask" * lost, verdict_s=lasted)


class Timelines:
    """The entries in the stores, and the CRM's export."""

    def __init__(self, history: int = 0) -> None:
        self.stored: list[IncidentEntry] = []
        self.exported: list[dict[str, Any]] = []
        self.facts = SiteFacts("home", Switches(), history)

    @property
    def incidents(self) -> list[Incident]:
        return incident_timeline.merged(self.exported, self.stored)

    def see(self, seconds: float, *switches: Switch, agent: SiteAgentStatus | None = None) -> list[str]:
        """Returns the kinds of the new entries."""
        before = len(self.stored)
        while True:
            recorded = frozenset(each.id for each in self.stored)
            self.facts = replace(self.facts, switches=Switches(switches), agent=agent, recorded=recorded)
            if not (entries := failure_entries.next_entries(self.facts, self.incidents, IDS, at(seconds))):
                return [each.kind for each in self.stored[before:]]
            assert recorded.isdisjoint(each.id for each in entries)
            self.stored += entries

    def resolve(self, seconds: float) -> None:
        self.stored.append(IncidentEntry(f"end {seconds}", self.incidents[0].id, at(seconds), "resolved", ""))

    def in_crm(self, scenario: str = "site-lost", *entries: IncidentEntry, exercise: bool = False) -> None:
        facts = {"id": "by hand", "title": "", "scenario": scenario, "state": "open", "began_at": START.isoformat()}
        self.exported = [
            facts | {"entries": [each.as_record() for each in entries], "document": {}, "exercise": exercise}
        ]

    def due(self, seconds: float, *log: CallRecord) -> call_rules.CallOrder | None:
        return call_rules.automatic(self.facts, self.incidents, log, IDS, at(seconds))


def done(order: call_rules.CallOrder | None, seconds: float, outcome: Any = "done") -> CallRecord:
    assert order is not None
    return CallRecord(order.request_id, at(seconds), order.to, order.by, order.reason, outcome, seconds=0.1)


def by_person(to: Any, seconds: float) -> CallRecord:
    return CallRecord(f"person {seconds}", at(seconds), to, "Ada", "", "done", seconds=0.1)

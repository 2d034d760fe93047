"""Measures an incident against the objectives of the plan, and writes it as a document. Pure.

The measured part of a review has the times and the lost changes. A figure that the timeline does not support is None,
and its objective is neither met nor missed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from threefold.ui.printing.document import Document, DocumentSection, DocumentTable, FactList, Paragraph, Subheading
from threefold_crm.readiness.plan.part_types import SCENARIOS, span
from threefold_crm.request_context import Row

MILESTONES: Final = {
    "detected": "Detected",
    "decided": "First decision",
    "calls_moved": "Calls moved",
    "restored": "Service restored",
    "first_told": "First customer told",
    "last_told": "Last customer told",
    "resolved": "Resolved",
}


@dataclass(frozen=True, slots=True)
class Milestone:
    """A moment of an incident that its review measures. ``seconds`` counts from the beginning of the incident."""

    label: str
    at: datetime | None
    seconds: float | None


@dataclass(frozen=True, slots=True)
class MeasuredLoss:
    """Says whether an incident lost confirmed changes.

    ``changes`` is their number, which is 0 or not known (None). ``text`` gives the reason.
    """

    changes: int | None
    text: str


@dataclass(frozen=True, slots=True)
class Measures:
    times: Mapping[str, Milestone]
    loss: MeasuredLoss
    rto_seconds: int | None
    rpo_seconds: int | None

    @property
    def rto_met(self) -> bool | None:
        seconds = self.times["restored"].seconds
        return None if seconds is None or self.rto_seconds is None else seconds <= self.rto_seconds

    @property
    def rpo_met(self) -> bool | None:
        return True if self.loss.changes == 0 and self.rpo_seconds is not None else None


def measure(
    incident: Row, entries: Sequence[Row], outreach: Mapping[str, Any], objectives: Mapping[str, int | None]
) -> Measures:
    """Measure the milestones and the lost changes of an incident, for comparison with the objectives.

    ``entries`` is the timeline, oldest first. ``objectives`` are today's; those at the time of the resolution take
    precedence.
    """
    moments = {
        "detected": min(filter(None, (_first(entries, "detected"), _first(entries, "opened"))), default=None),
        "decided": min(filter(None, (_first(entries, "decision"), _first(entries, "switch"))), default=None),
        "calls_moved": _first(entries, "calls", to="second", ok=True),
        "restored": incident["restored_at"],
        "first_told": outreach.get("first_sent_at"),
        "last_told": outreach.get("last_told_at"),
        "resolved": incident["resolved_at"],
    }
    times = {name: Milestone(MILESTONES[name], at, since(incident, at)) for name, at in moments.items()}
    recorded = [each["data"].get("objectives") for each in entries if each["kind"] == "resolved"]
    if incident["state"] != "open" and recorded and isinstance(recorded[-1], Mapping):
        objectives = recorded[-1]
    return Measures(times, loss_of(entries), objectives.get("rto_seconds"), objectives.get("rpo_seconds"))


def since(incident: Row, at: datetime | None) -> float | None:
    """The seconds since the incident began. Clocks of two machines can differ, so an earlier time counts as 0."""
    return None if at is None else max(0.0, round((at - incident["began_at"]).total_seconds(), 1))


def _first(entries: Sequence[Row], kind: str, **data: object) -> datetime | None:
    matching = (each for each in entries if each["kind"] == kind and data.items() <= each["data"].items())
    return next((each["at"] for each in matching), None)


def loss_of(entries: Sequence[Row]) -> MeasuredLoss:
    """No change is lost only if the facts of every completed switch show it."""
    switches: dict[str, list[Mapping[str, Any]]] = {}
    for entry in entries:
        if entry["kind"] == "switch":
            switches.setdefault(str(entry["data"].get("number")), []).append(entry["data"])
    losses = [_loss_in(steps) for steps in switches.values() if any(each.get("step") == "serving" for each in steps)]
    if not losses:
        return MeasuredLoss(None, "Not known: the timeline has no completed switch to another site.")
    return next((each for each in losses if each.changes is None), losses[0])


def _loss_in(steps: Sequence[Mapping[str, Any]]) -> MeasuredLoss:
    facts = {name: value for step in steps for name, value in step.items() if value is not None}
    if facts.get("durability") == "async":
        return MeasuredLoss(
            None, "Not known: with durability = async, changes are confirmed before they are on two stores."
        )
    if facts.get("without_quorum") == "spool":
        return MeasuredLoss(
            None, "Not known: with without_quorum = spool, changes may have been only at the lost site."
        )
    if facts.get("accepted_loss"):
        return MeasuredLoss(
            None, "Not known: with a limit on the wait, work may have gone on unprotected at the lost site."
        )
    if facts.get("durability") != "sync":
        return MeasuredLoss(None, "Not known: the timeline does not say whether saves waited for the stores.")
    return MeasuredLoss(0, "None: saves waited for two stores, and the new site replayed their log to its end.")


def time_text(at: datetime | None) -> str:
    return f"{at.astimezone(UTC):%-d %b %Y, %H:%M:%S} UTC" if at else "not recorded"


def document(incident: Row, sections: Sequence[DocumentSection]) -> Document:
    what = "Exercise" if incident["exercise"] else "Incident"
    subtitle = f"{what} of {incident['began_at'].astimezone(UTC):%-d %b %Y}, {incident['state']}"
    return Document(incident["title"], subtitle, tuple(sections), f"{what} {incident['id']}")


def summary(incident: Row) -> DocumentSection:
    facts = [
        ("Scenario", SCENARIOS.get(incident["scenario"]) or SCENARIOS["other"]),
        ("Began", time_text(incident["began_at"])),
        ("Service restored", time_text(incident["restored_at"])),
    ]
    if incident["resolved_at"]:
        facts.append(("Resolved", time_text(incident["resolved_at"])))
    else:
        promised = incident["next_update_at"]
        facts.append(("Next update to customers", time_text(promised) if promised else "not set"))
    return DocumentSection(
        "What happened", (Paragraph(incident["summary"] or "No summary is written."), FactList(tuple(facts)))
    )


def decisions(entries: Sequence[Row]) -> DocumentSection:
    decided = [each for each in entries if each["kind"] == "decision"]
    return DocumentSection(
        "Decisions", (DocumentTable(("Time", "By", "Decision"), _lines(decided), "No decision is recorded."),)
    )


def timeline(entries: Sequence[Row]) -> DocumentSection:
    return DocumentSection("Timeline", (DocumentTable(("Time", "By", "Entry"), _lines(entries)),))


def _lines(entries: Sequence[Row]) -> tuple[tuple[str, ...], ...]:
    return tuple((time_text(each["at"]), each["author"], each["text"]) for each in entries)


def next_steps(steps: Sequence[Row]) -> DocumentSection:
    rows = tuple((step["text"], step["owner"], _progress(step)) for step in steps)
    return DocumentSection("Next steps", (DocumentTable(("Step", "Owner", "State"), rows, "No steps."),))


def _progress(step: Row) -> str:
    if step["done_at"]:
        return f"done by {step['done_by']}, {time_text(step['done_at'])}"
    return f"due {step['due_on']:%-d %b %Y}" if step["due_on"] else "open"


def objective_rows(measures: Measures) -> tuple[tuple[str, str, str, str], ...]:
    """The name of each objective, its limit, the result, and whether it is met."""
    restored = span(measures.times["restored"].seconds) or "Not recorded"
    return (
        ("Time until service is restored (RTO)", *_judged(measures.rto_seconds, restored, measures.rto_met)),
        ("Saves lost (RPO)", *_judged(measures.rpo_seconds, measures.loss.text, measures.rpo_met)),
    )


def _judged(limit: int | None, result: str, met: bool | None) -> tuple[str, str, str]:
    if limit is None:
        return "Not in the plan", result, "No objective"
    return span(limit), result, {True: "Met", False: "Missed", None: "Not known"}[met]


def review(incident: Row, measures: Measures, actions: Sequence[Row]) -> DocumentSection:
    times = tuple((each.label, time_text(each.at), span(each.seconds)) for each in measures.times.values())
    planned = tuple((each["text"], each["owner"], _progress(each)) for each in actions)
    blocks = (
        DocumentTable(("Objective", "Plan", "Result", "Verdict"), objective_rows(measures)),
        DocumentTable(("Event", "Time", "After the beginning"), times),
        Subheading("Causes"),
        Paragraph(incident["causes"] or "Not written yet."),
        Subheading("What went well"),
        Paragraph(incident["went_well"] or "Not written yet."),
        Subheading("Actions"),
        DocumentTable(("Action", "Owner", "State"), planned, "No actions."),
    )
    return DocumentSection("Review" if incident["state"] == "reviewed" else "Review (not complete)", blocks)

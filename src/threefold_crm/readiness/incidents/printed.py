"""An incident as a document. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from threefold.ui.printing.document import Document, DocumentSection, DocumentTable, FactList, Paragraph, Subheading
from threefold_crm.readiness.incidents.measures import Measures
from threefold_crm.readiness.plan.objectives import span
from threefold_crm.readiness.plan.scenarios import SCENARIOS
from threefold_crm.request_context import Row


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
        ("Confirmed changes lost (RPO)", *_judged(measures.rpo_seconds, measures.loss.text, measures.rpo_met)),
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

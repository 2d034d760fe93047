"""The plan and an incident as documents, for the pages, the PDF and the terminal. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from threefold.features.plan.incident_timeline import Incident
from threefold.features.plan.plan_copies import Json, PlanCopy
from threefold.features.plan.plan_overview import Measured, Overview, moment
from threefold.ui.printing.document import (
    Block,
    Document,
    DocumentSection,
    DocumentTable,
    FactList,
    Paragraph,
    Subheading,
)
from threefold.ui.printing.protection_words import with_measured

# For a system without a stored plan.
_SCENARIOS: Final = {
    "site-lost": "The main site is lost",
    "database-down": "The database is down",
    "data-damaged": "Data is damaged or deleted",
    "attack": "An attack or ransomware",
    "centre-lost": "The contact centre is lost",
    "other": "Another disruption",
}
_CHANNELS: Final = {"call": "Call", "mail": "E-mail", "chat": "Chat"}
_PLACEHOLDER: Final = re.compile(r"\{(\w+)\}")


def scenarios_of(plan: Json) -> dict[str, str]:
    return dict(plan.get("scenarios") or _SCENARIOS)


def plan_document(copy: PlanCopy, measured: Measured) -> Document:
    """Every printed page says when the copy was saved."""
    document = with_measured(Document.from_record(copy.plan["document"]), measured.findings, measured.at)
    return replace(document, footer=f"{document.footer} Saved {moment(copy.saved_at)}.".strip())


def incident_document(overview: Overview, incident: Incident) -> Document:
    decisions = tuple((moment(each.at), each.text, each.author) for each in incident.of_kind("decision"))
    entries = tuple((moment(each.at), each.text, each.author) for each in incident.entries)
    summary = summary_of(overview.plan, incident)
    sections = (
        *summary[:1],
        DocumentSection(
            "Decisions", (DocumentTable(("Time", "Decision", "By"), decisions, "No decision is recorded."),)
        ),
        *summary[1:],
        *scripts_of(overview.plan, incident),
        DocumentSection("Timeline", (DocumentTable(("Time", "Event", "By"), entries),)),
    )
    kind = "Exercise" if incident.exercise else "Incident"
    subtitle = f"{kind}, {incident.state}. Began {moment(incident.began_at)}."
    return Document(incident.title, subtitle, sections, f"{incident.title}. As of {moment(overview.now)}.")


def summary_of(plan: Json, incident: Incident) -> tuple[DocumentSection, ...]:
    """What happened and the next steps: the CRM's text, or the plan's steps until the CRM has the incident."""
    if incident.document is not None:
        return Document.from_record(incident.document).sections
    facts = (
        ("Scenario", scenarios_of(plan).get(incident.scenario, incident.scenario)),
        ("Began", moment(incident.began_at)),
    )
    texts = (Paragraph(each.text) for each in incident.of_kind("opened", "detected"))
    steps = plan.get("steps", {}).get(incident.scenario, ())
    rows = tuple((str(number), step["text"], step["owner"] or "") for number, step in enumerate(steps, 1))
    table = DocumentTable(("No.", "Step", "Owner"), rows, "The plan has no steps for this scenario.")
    return DocumentSection("What happened", (*texts, FactList(facts))), DocumentSection("Next steps", (table,))


def next_step(summary: Iterable[DocumentSection]) -> Mapping[str, str] | None:
    """Return the first step that is not done, with its "Step" and "Owner", from the result of `summary_of`.

    The stores have the CRM's steps only as a table, whose "State" is "open", "due ..." or "done by ...". The plan's
    steps have no state.
    """
    tables = (block for section in summary for block in section.blocks if isinstance(block, DocumentTable))
    rows = (dict(zip(table.columns, row, strict=False)) for table in tables for row in table.rows)
    return next((row for row in rows if "Step" in row and not row.get("State", "").startswith("done")), None)


def scripts_of(plan: Json, incident: Incident) -> tuple[DocumentSection, ...]:
    """The approved scripts of the scenario; no section if it has none."""
    blocks = tuple(_script_blocks(plan, incident))
    return (DocumentSection("Scripts", blocks),) if blocks else ()


def _script_blocks(plan: Json, incident: Incident) -> Iterator[Block]:
    def fill(match: re.Match[str]) -> str:
        """The customer's data is not in the stores, so the agent fills it in."""
        return incident.title if match[1] == "incident" else f"[{match[1].replace('_', ' ')}]"

    for script in plan.get("scripts", {}).get(incident.scenario, ()):
        yield Subheading(
            f"{_CHANNELS.get(script['channel'], script['channel'])}: {script['title']} ({script['language']})"
        )
        text = f"Subject: {script['subject']}\n\n{script['body']}" if script["subject"] else script["body"]
        yield Paragraph(_PLACEHOLDER.sub(fill, text))

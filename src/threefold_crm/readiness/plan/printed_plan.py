"""The plan as a document, for paper and for the stores. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC

from threefold.ui.printing.document import (
    Block,
    Document,
    DocumentSection,
    DocumentTable,
    FactList,
    Paragraph,
    Subheading,
)
from threefold.ui.printing.protection_words import findings_section
from threefold_crm.readiness.plan.part_types import CHANNELS, SCENARIOS, span
from threefold_crm.readiness.plan.plan_contents import Entry, Plan, agreement_state, day_text, findings_of

TITLE = "Disaster recovery plan"


def document_of(plan: Plan) -> Document:
    """Whom to call comes first. Drafts of scripts are left out."""
    sections = [DocumentSection("Who decides", (_board(plan),)), DocumentSection("Priorities", (_priorities(plan),))]
    sections.append(DocumentSection("Agreements", tuple(_agreements(plan))))
    for key, label in SCENARIOS.items():
        if blocks := tuple(_scenario(plan, key)):
            sections.append(DocumentSection(f"Scenario: {label}", blocks))
    sections.append(findings_section([each.text for each in findings_of(plan)]))
    version = f"version {plan.approval['number']}" if plan.approval else "not approved"
    changed = ", changed since its approval" if plan.changed_since_approval else ""
    return Document(TITLE, _state(plan), tuple(sections), f"{TITLE}, {version}{changed}. Confidential.")


def _state(plan: Plan) -> str:
    if plan.approval is None:
        return "Draft: this plan is not approved."
    at = plan.approval["created_at"].astimezone(UTC)
    text = (
        f"Version {plan.approval['number']}, approved by {plan.approval['approved_by']} on {at:%-d %b %Y, %H:%M} UTC."
    )
    return f"{text} It has changes that are not approved." if plan.changed_since_approval else text


def _lines(*texts: str) -> str:
    return "\n".join(filter(None, texts))


def _board(plan: Plan) -> DocumentTable:
    rows = tuple(
        (
            _lines(row["name"], row["role"]),
            _lines(row["phone"], row["other_phone"]),
            row["email"],
            _lines(row["substitute"], row["substitute_phone"]),
        )
        for row in plan.board
    )
    return DocumentTable(
        ("Name and role", "Telephone", "E-mail", "Substitute"), rows, "The plan names no one who decides."
    )


def _priorities(plan: Plan) -> DocumentTable:
    rows = tuple(
        (str(n), _lines(row["name"], row["notes"]), span(row["rto_seconds"]), _loss(row["rpo_seconds"]), row["owner"])
        for n, row in enumerate(plan.priorities, 1)
    )
    columns = ("No.", "What comes back", "Back within (RTO)", "Data loss at most (RPO)", "Owner")
    return DocumentTable(columns, rows, "The plan has no priorities.")


def _loss(seconds: int | None) -> str:
    return "No loss" if seconds == 0 else span(seconds)


def _scenario(plan: Plan, key: str) -> Iterator[Block]:
    if steps := [row for row in plan.steps if row["scenario"] == key]:
        yield DocumentTable(
            ("No.", "Step", "Owner"), tuple((str(n), row["text"], row["owner"]) for n, row in enumerate(steps, 1))
        )
    for row in plan.scripts:
        if row["scenario"] == key:
            yield Subheading(
                f"{CHANNELS[row['channel']]}: {row['title']} ({row['language']}, version {row['version']})"
            )
            yield Paragraph(f"Subject: {row['subject']}\n\n{row['body']}" if row["subject"] else row["body"])


def _agreements(plan: Plan) -> Iterator[Block]:
    if not plan.agreements:
        yield Paragraph("The plan has no agreements.")
    for row in plan.agreements:
        pairs = (
            ("What was agreed", row["terms"]),
            ("Valid until", _end(plan, row)),
            ("Whom to call", row["contact"]),
            ("Telephone", row["phone"]),
            ("E-mail", row["email"]),
            (
                "Extra seats",
                f"{row['seats']}; an administrator unlocks them on the incident's page" if row["seats"] else "",
            ),
        )
        yield Subheading(row["partner"])
        yield FactList(tuple(pair for pair in pairs if pair[1]))


def _end(plan: Plan, agreement: Entry) -> str:
    if agreement["ends_on"] is None:
        return "no end date"
    mark = {"ended": " (ended)", "ending": " (ends soon)"}.get(agreement_state(agreement, plan.today), "")
    return day_text(agreement["ends_on"]) + mark

"""Reads everything that the review and the printed incident show. It only reads, so it works on a standby."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from threefold.ui.printing.document import Document, DocumentSection
from threefold_crm.readiness.damage import summary as damage
from threefold_crm.readiness.incidents import printed, steps, timeline
from threefold_crm.readiness.incidents.measures import Measures, measure
from threefold_crm.readiness.outreach import summary as outreach
from threefold_crm.readiness.plan import export as plan
from threefold_crm.request_context import Connection, Row


@dataclass(frozen=True, slots=True)
class Review:
    incident: Row
    entries: list[Row]
    measures: Measures
    actions: list[Row]
    outreach: Mapping[str, Any]


async def read(connection: Connection, incident: Row, objectives: Mapping[str, int | None] | None = None) -> Review:
    """Read what the review of an incident shows: its timeline, measures, actions and outreach.

    ``objectives`` are those of the plan, if the caller has already read them.
    """
    objectives = await plan.objectives(connection) if objectives is None else objectives
    entries = await timeline.entries_of(connection, incident["id"])
    told = await outreach.figures(connection, incident["id"])
    actions = await steps.steps_of(connection, incident["id"], of_review=True)
    return Review(incident, entries, measure(incident, entries, told, objectives), actions, told)


async def figures(connection: Connection, incident: Row) -> dict[str, Any]:
    """The review as plain data."""
    review = await read(connection, incident)
    measures = review.measures
    return {
        "incident": facts(incident),
        "times": {name: asdict(each) for name, each in measures.times.items()},
        "objectives": {name: getattr(measures, name) for name in ("rto_seconds", "rto_met", "rpo_seconds", "rpo_met")},
        "lost": asdict(measures.loss),
        "outreach": review.outreach,
        "damage": await damage.figures(connection, incident["id"]),
        "causes": incident["causes"],
        "went_well": incident["went_well"],
        "steps": [_step(row) for row in await steps.steps_of(connection, incident["id"])],
        "actions": [_step(row) for row in review.actions],
    }


def facts(incident: Row) -> dict[str, Any]:
    return {name: incident[name] for name in ("id", "title", "scenario", "state", "exercise", "began_at")}


def _step(row: Row) -> dict[str, Any]:
    return {name: row[name] for name in ("id", "text", "owner", "due_on", "done_at")}


async def document(
    connection: Connection, review: Review, estimate: DocumentSection, *, with_timeline: bool
) -> Document:
    """Build the printable document of an incident. ``estimate`` is its section about the damage."""
    incident = review.incident
    sections = [
        printed.summary(incident),
        *([printed.decisions(review.entries)] if with_timeline else []),
        printed.next_steps(await steps.steps_of(connection, incident["id"])),
        await outreach.section(connection, incident["id"]),
        estimate,
        printed.review(incident, review.measures, review.actions),
        *([printed.timeline(review.entries)] if with_timeline else []),
    ]
    return printed.document(incident, sections)


async def report(connection: Connection, incident: Row) -> Document:
    """The whole incident, with its timeline."""
    estimate = await damage.section(connection, incident["id"])
    return await document(connection, await read(connection, incident), estimate, with_timeline=True)

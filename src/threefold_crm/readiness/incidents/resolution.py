"""The end of an incident: resolves and reopens it, and reads and completes its review.

`read` reads everything that the review and the printed incident show. It only reads, so it works on a standby.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any
from uuid import UUID

from threefold.ui.printing.document import Document, DocumentSection
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.readiness.damage import estimates as damage
from threefold_crm.readiness.incidents import filed_timeline, incident_rows, incident_steps
from threefold_crm.readiness.incidents import measures as printed
from threefold_crm.readiness.incidents.measures import Measures, measure
from threefold_crm.readiness.outreach import results as outreach
from threefold_crm.readiness.plan import plan_reading as plan
from threefold_crm.readiness.plan.plan_reading import objectives
from threefold_crm.request_context import Connection, Row, Tx


async def closing_warnings(connection: Connection, incident_id: UUID) -> list[str]:
    """What goes on although the incident is resolved."""
    calls = await filed_timeline.calls(connection)
    found = ["Calls still go to the second centre."] if calls.centre == "second" else []
    if calls.waiting:
        found.append("A request to move calls is not carried out yet.")
    if (await outreach.figures(connection, incident_id)).get("sending"):
        found.append("Messages to customers are still being sent.")
    return found


async def resolve(tx: Tx, incident_id: UUID, note: str = "", *, anyway: bool = False, also: Sequence[str] = ()) -> None:
    """Mark an open incident as resolved, and record the plan's objectives for its review.

    Raises Conflict if there are `closing_warnings`, or ``also`` has further ones, unless ``anyway`` says that the user
    has seen them. Raises NotFound.
    """
    await incident_rows.lock(tx)
    incident = await incident_rows.leading(tx.connection, incident_id)
    if incident["state"] != "open":
        return
    unfinished = [*await closing_warnings(tx.connection, incident["id"]), *also]
    if unfinished and not anyway:
        raise Conflict(" ".join(unfinished).rstrip("."), hint="finish that first, or choose “Resolve anyway”")
    # The review is measured against today's objectives, also after the plan has changed.
    data = {"objectives": await objectives(tx.connection)}
    await incident_rows.add_entry(
        tx, incident["id"], "resolved", " ".join(["Resolved.", note, *unfinished]).strip(), data
    )
    await filed_timeline.mark_resolved(tx, incident["id"], tx.now)


async def reopen(tx: Tx, incident_id: UUID) -> None:
    """The extra seats stay locked. Raises NotFound."""
    await incident_rows.lock(tx)
    incident = await incident_rows.leading(tx.connection, incident_id)
    if incident["state"] != "open":
        await incident_rows.set_state(tx, incident["id"], "open", None)
        await incident_rows.add_entry(tx, incident["id"], "reopened", "Reopened.")


async def complete_review(tx: Tx, incident_id: UUID) -> None:
    """Mark a resolved incident as reviewed.

    Raises Conflict if it is still open, names no cause, or is still sending messages to customers. Raises NotFound.
    """
    await incident_rows.lock(tx)
    incident = await incident_rows.leading(tx.connection, incident_id)
    if incident["state"] == "reviewed":
        return
    if incident["state"] == "open":
        raise Conflict("the incident is still open", hint="resolve it first")
    if not incident["causes"].strip():
        raise Conflict("the review names no cause", hint="write the causes and save them")
    if (await outreach.figures(tx.connection, incident["id"]))["sending"]:
        raise Conflict("messages to customers are still being sent", hint="wait for their end, or stop them")
    await incident_rows.set_state(tx, incident["id"], "reviewed", incident["resolved_at"])
    await incident_rows.add_entry(tx, incident["id"], "reviewed", "The review is complete.")


@dataclass(frozen=True, slots=True)
class ReviewContents:
    incident: Row
    entries: list[Row]
    measures: Measures
    actions: list[Row]
    outreach: Mapping[str, Any]


async def read(
    connection: Connection, incident: Row, objectives: Mapping[str, int | None] | None = None
) -> ReviewContents:
    """Read what the review of an incident shows: its timeline, measures, actions and outreach.

    ``objectives`` are those of the plan, if the caller has already read them.
    """
    objectives = await plan.objectives(connection) if objectives is None else objectives
    entries = await filed_timeline.entries_of(connection, incident["id"])
    told = await outreach.figures(connection, incident["id"])
    actions = await incident_steps.steps_of(connection, incident["id"], of_review=True)
    return ReviewContents(incident, entries, measure(incident, entries, told, objectives), actions, told)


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
        "steps": [_step(row) for row in await incident_steps.steps_of(connection, incident["id"])],
        "actions": [_step(row) for row in review.actions],
    }


def facts(incident: Row) -> dict[str, Any]:
    return {name: incident[name] for name in ("id", "title", "scenario", "state", "exercise", "began_at")}


def _step(row: Row) -> dict[str, Any]:
    return {name: row[name] for name in ("id", "text", "owner", "due_on", "done_at")}


async def document(
    connection: Connection, review: ReviewContents, estimate: DocumentSection, *, with_timeline: bool
) -> Document:
    """Build the printable document of an incident. ``estimate`` is its section about the damage."""
    incident = review.incident
    sections = [
        printed.summary(incident),
        *([printed.decisions(review.entries)] if with_timeline else []),
        printed.next_steps(await incident_steps.steps_of(connection, incident["id"])),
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

"""Resolves an incident, reopens it, and completes its review."""

from __future__ import annotations

from uuid import UUID

from threefold_crm.model.errors import Conflict
from threefold_crm.readiness.incidents import tables, timeline
from threefold_crm.readiness.outreach import summary as outreach
from threefold_crm.readiness.plan.export import objectives
from threefold_crm.request_context import Connection, Tx


async def warnings(connection: Connection, incident_id: UUID) -> list[str]:
    """What goes on although the incident is resolved."""
    calls = await timeline.calls(connection)
    found = ["Calls still go to the second centre."] if calls.centre == "second" else []
    if calls.waiting:
        found.append("A request to move calls is not carried out yet.")
    if (await outreach.figures(connection, incident_id)).get("sending"):
        found.append("Messages to customers are still being sent.")
    return found


async def resolve(tx: Tx, incident_id: UUID, note: str = "", *, anyway: bool = False) -> None:
    """Mark an open incident as resolved, and record the plan's objectives for its review.

    Raises Conflict if there are `warnings`, unless ``anyway`` says that the user has seen them. Raises NotFound.
    """
    await tables.lock(tx)
    incident = await tables.leading(tx.connection, incident_id)
    if incident["state"] != "open":
        return
    unfinished = await warnings(tx.connection, incident["id"])
    if unfinished and not anyway:
        raise Conflict(" ".join(unfinished).rstrip("."), hint="finish that first, or choose “Resolve anyway”")
    # The review is measured against today's objectives, also after the plan has changed.
    data = {"objectives": await objectives(tx.connection)}
    await tables.add_entry(tx, incident["id"], "resolved", " ".join(["Resolved.", note, *unfinished]).strip(), data)
    await timeline.mark_resolved(tx, incident["id"], tx.now)


async def reopen(tx: Tx, incident_id: UUID) -> None:
    """The extra seats stay locked. Raises NotFound."""
    await tables.lock(tx)
    incident = await tables.leading(tx.connection, incident_id)
    if incident["state"] != "open":
        await tables.set_state(tx, incident["id"], "open", None)
        await tables.add_entry(tx, incident["id"], "reopened", "Reopened.")


async def complete_review(tx: Tx, incident_id: UUID) -> None:
    """Mark a resolved incident as reviewed.

    Raises Conflict if it is still open, names no cause, or is still sending messages to customers. Raises NotFound.
    """
    await tables.lock(tx)
    incident = await tables.leading(tx.connection, incident_id)
    if incident["state"] == "reviewed":
        return
    if incident["state"] == "open":
        raise Conflict("the incident is still open", hint="resolve it first")
    if not incident["causes"].strip():
        raise Conflict("the review names no cause", hint="write the causes and save them")
    if (await outreach.figures(tx.connection, incident["id"]))["sending"]:
        raise Conflict("messages to customers are still being sent", hint="wait for their end, or stop them")
    await tables.set_state(tx, incident["id"], "reviewed", incident["resolved_at"])
    await tables.add_entry(tx, incident["id"], "reviewed", "The review is complete.")

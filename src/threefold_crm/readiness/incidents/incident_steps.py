"""The next steps of an incident, and the actions of its review."""

from __future__ import annotations

from datetime import date
from uuid import UUID

from threefold.kernel.errors import NotFound
from threefold_crm.readiness.incidents import incident_rows
from threefold_crm.request_context import Connection, Row, Tx


async def steps_of(connection: Connection, incident_id: UUID, *, of_review: bool = False) -> list[Row]:
    query = "SELECT * FROM crm.incident_steps WHERE incident_id = %s AND of_review = %s ORDER BY position, id"
    return await (await connection.execute(query, (incident_id, of_review))).fetchall()


async def add(
    tx: Tx, incident_id: UUID, text: str, owner: str = "", due_on: date | None = None, *, of_review: bool = False
) -> UUID:
    """Add a next step to an incident, or an action to its review, and return its id. Raises NotFound."""
    incident, step_id = await incident_rows.leading(tx.connection, incident_id), tx.new_id()
    await tx.connection.execute(
        """INSERT INTO crm.incident_steps (id, incident_id, of_review, text, owner, due_on)
           VALUES (%s, %s, %s, %s, %s, %s)""",
        (step_id, incident["id"], of_review, text, owner, due_on),
    )
    what = "action" if of_review else "step"
    await incident_rows.add_entry(tx, incident["id"], "step", f"New {what}{f' for {owner}' if owner else ''}: {text}")
    return step_id


async def assign(tx: Tx, incident_id: UUID, step_id: UUID, owner: str) -> None:
    """Change the owner of a step, and note that in the timeline. Raises NotFound."""
    step = await _locked(tx, incident_id, step_id)
    if step["owner"] != owner:
        await tx.connection.execute("UPDATE crm.incident_steps SET owner = %s WHERE id = %s", (owner, step_id))
        change = f"Assigned to {owner}" if owner else "Without an owner"
        await incident_rows.add_entry(tx, step["incident_id"], "step", f"{change}: {step['text']}")


async def finish(tx: Tx, incident_id: UUID, step_id: UUID, *, done: bool = True) -> None:
    """Mark a step as done, or as open again. Raises NotFound."""
    step = await _locked(tx, incident_id, step_id)
    if (step["done_at"] is not None) != done:
        values = (tx.now, tx.actor.name, step_id) if done else (None, "", step_id)
        await tx.connection.execute("UPDATE crm.incident_steps SET done_at = %s, done_by = %s WHERE id = %s", values)
        await incident_rows.add_entry(
            tx, step["incident_id"], "step", f"{'Done' if done else 'Open again'}: {step['text']}"
        )


async def _locked(tx: Tx, incident_id: UUID, step_id: UUID) -> Row:
    incident = await incident_rows.leading(tx.connection, incident_id)
    query = "SELECT * FROM crm.incident_steps WHERE id = %s AND incident_id = %s FOR UPDATE"
    step = await (await tx.connection.execute(query, (step_id, incident["id"]))).fetchone()
    if step is None:
        raise NotFound("step not found", hint="reload the page")
    return step

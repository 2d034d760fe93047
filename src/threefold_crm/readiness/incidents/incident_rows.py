"""The statements on the tables of incidents that several modules share."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg.types.json import Jsonb

from threefold.kernel.errors import NotFound
from threefold_crm.readiness.incidents.timeline_entries import storable
from threefold_crm.request_context import Connection, RecordChange, Row, Tx

_ADVISORY_LOCK_KEY: Final = 0x7EF041  # arbitrary; unique among the advisory locks of this database


async def lock(tx: Tx) -> None:
    """Serialise the transactions that open, join, resolve or file, so that each sees the result of the others."""
    await tx.connection.execute("SELECT pg_advisory_xact_lock(%s)", (_ADVISORY_LOCK_KEY,))


def touch(tx: Tx, incident_id: UUID) -> None:
    """Make the open pages of the incident reload after the commit."""
    tx.changed.add(RecordChange("incidents", incident_id))


async def find(connection: Connection, incident_id: UUID) -> Row | None:
    """Read the row of an incident. ``has_seats`` says whether the plan has extra seats that it could unlock."""
    query = "SELECT *, EXISTS (SELECT FROM crm.plan_seats WHERE deleted_at IS NULL) AS has_seats FROM crm.incidents"
    return await (await connection.execute(f"{query} WHERE id = %s", (incident_id,))).fetchone()


async def get(connection: Connection, incident_id: UUID) -> Row:
    """Read the row of an incident. Raises NotFound if there is none."""
    row = await find(connection, incident_id)
    if row is None:
        raise NotFound("incident not found", hint="choose one in the list of incidents")
    return row


async def leading(connection: Connection, incident_id: UUID) -> Row:
    """The incident, or for a duplicate the incident that it was joined to. Raises NotFound."""
    row = await get(connection, incident_id)
    return await get(connection, row["duplicate_of"]) if row["duplicate_of"] else row


async def add_entry(tx: Tx, incident_id: UUID, kind: str, text: str, data: Mapping[str, Any] | None = None) -> UUID:
    """Add an entry with the time and the user of the transaction. Returns its id."""
    row = {"id": tx.new_id(), "incident_id": incident_id, "at": tx.now, "kind": kind, "author": tx.actor.name}
    await insert_entry(tx, row | {"text": storable(text), "data": storable(data or {})})
    touch(tx, incident_id)
    return UUID(str(row["id"]))


async def insert_entry(tx: Tx, row: Row) -> None:
    await tx.connection.execute(
        """INSERT INTO crm.incident_entries (id, incident_id, at, kind, text, author, data)
           VALUES (%(id)s, %(incident_id)s, %(at)s, %(kind)s, %(text)s, %(author)s, %(data)s)""",
        row | {"data": Jsonb(row["data"])},
    )


async def note_restored(tx: Tx, incident_id: UUID, at: datetime) -> None:
    """The earliest time counts: a later switch is the way back."""
    await tx.connection.execute(
        "UPDATE crm.incidents SET restored_at = least(restored_at, greatest(began_at, %s)) WHERE id = %s",
        (at, incident_id),
    )


async def set_state(tx: Tx, incident_id: UUID, state: str, resolved_at: datetime | None) -> list[UUID]:
    """Set the state of an incident and of its duplicates. Returns their ids."""
    cursor = await tx.connection.execute(
        """UPDATE crm.incidents SET state = %(state)s, resolved_at = %(at)s
           WHERE id = %(id)s OR duplicate_of = %(id)s RETURNING id""",
        {"id": incident_id, "state": state, "at": resolved_at},
    )
    return [row["id"] for row in await cursor.fetchall()]

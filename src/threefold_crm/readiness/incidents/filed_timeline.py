"""The timeline of an incident. Entries are only added, never changed.

`threefold plan serve` records entries in the stores while the database is away, and files them later. They arrive in
any order and more than once. An entry is kept even if its incident is not opened yet, and takes effect when it is.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any
from uuid import UUID

from threefold_crm.readiness.damage import estimates
from threefold_crm.readiness.incidents import incident_rows, incidents
from threefold_crm.readiness.incidents.incident_rows import add_entry
from threefold_crm.readiness.incidents.timeline_entries import CallState, call_state, restores_service, row_of, time_of
from threefold_crm.readiness.plan.seats import lock_seats
from threefold_crm.request_context import Connection, Row, Tx

__all__ = ["add_entry", "calls", "entries_of", "file_entries", "mark_resolved"]


async def entries_of(connection: Connection, incident_id: UUID) -> list[Row]:
    """The entries of an incident and of its duplicates, oldest first."""
    query = """
        SELECT * FROM crm.incident_entries
        WHERE incident_id = ANY (ARRAY(SELECT id FROM crm.incidents WHERE id = %(id)s OR duplicate_of = %(id)s))
        ORDER BY at, position, id"""
    return await (await connection.execute(query, {"id": incident_id})).fetchall()


async def calls(connection: Connection) -> CallState:
    """Where calls go. All timelines count, because calls stay where an earlier incident left them."""
    query = """
        SELECT * FROM crm.incident_entries WHERE kind IN ('calls', 'calls-requested')
        ORDER BY at DESC, position DESC LIMIT 1000"""
    return call_state((await (await connection.execute(query)).fetchall())[::-1])


async def file_entries(tx: Tx, entries: Sequence[Mapping[str, Any]]) -> int:
    """File the entries that are new, and return their number. Invalid entries are skipped."""
    rows = {row["id"]: row for row in map(row_of, entries) if row is not None}
    await incident_rows.lock(tx)
    known = await tx.connection.execute("SELECT id FROM crm.incident_entries WHERE id = ANY (%s)", (list(rows),))
    for each in await known.fetchall():
        del rows[each["id"]]
    by_incident: dict[UUID, list[Row]] = {}
    for row in sorted(rows.values(), key=lambda each: (each["at"], each["kind"] != "opened")):
        await incident_rows.insert_entry(tx, row)
        by_incident.setdefault(row["incident_id"], []).append(row)
    for incident_id, filed in by_incident.items():
        await _apply(tx, incident_id, filed)
    return len(rows)


async def _apply(tx: Tx, incident_id: UUID, filed: list[Row]) -> None:
    """Change the incident as its new entries say."""
    if await incident_rows.find(tx.connection, incident_id) is None:
        opened = next((each for each in filed if each["kind"] == "opened"), None)
        if opened is None:
            return
        await incidents.create(tx, incident_id, _new_incident(opened))
        filed = await entries_of(tx.connection, incident_id)
    incident = await incident_rows.leading(tx.connection, incident_id)
    for entry in filed:
        if restores_service(entry):
            await incident_rows.note_restored(tx, incident["id"], entry["at"])
    if any(each["kind"] in {"resolved", "reopened"} for each in filed):
        await _apply_state(tx, incident)
    incident_rows.touch(tx, incident["id"])


async def _apply_state(tx: Tx, incident: Row) -> None:
    entries = await entries_of(tx.connection, incident["id"])
    last = [each for each in entries if each["kind"] in {"resolved", "reopened"}][-1]
    if last["kind"] == "reopened":
        await incident_rows.set_state(tx, incident["id"], "open", None)
    elif incident["state"] == "open":
        await mark_resolved(tx, incident["id"], last["at"])


async def mark_resolved(tx: Tx, incident_id: UUID, at: datetime) -> None:
    """Set the state, lock the extra seats, and fix the estimate of the damage."""
    for each in await incident_rows.set_state(tx, incident_id, "resolved", at):
        await lock_seats(tx, each)
    await estimates.fix(tx, incident_id)


def _new_incident(opened: Row) -> incidents.NewIncident:
    data = opened["data"]
    return incidents.NewIncident(
        title=" ".join(str(data.get("title") or opened["text"]).split())[:200] or "Incident",
        scenario=str(data.get("scenario") or "other"),
        began_at=time_of(data.get("began_at")) or opened["at"],
        summary=str(data.get("summary") or opened["text"]),
        exercise=data.get("exercise") is True,
    )

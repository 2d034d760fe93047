"""Reads incidents, opens one by hand, and changes its facts. Each change is also an entry of the timeline."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import sql

from threefold_crm.model.errors import Conflict, Invalid
from threefold_crm.readiness.incidents import opening, tables
from threefold_crm.readiness.incidents.entries import CENTRES
from threefold_crm.readiness.incidents.printed import time_text
from threefold_crm.readiness.incidents.tables import get, leading
from threefold_crm.readiness.plan.scenarios import SCENARIOS
from threefold_crm.request_context import Connection, Row, Tx

__all__ = ["change", "duplicates_of", "get", "leading", "listed", "open_by_hand", "request_calls"]

_CLOCK_TOLERANCE: Final = timedelta(minutes=5)
_LABELS: Final = {
    "title": "Title",
    "scenario": "Scenario",
    "summary": "What happened",
    "began_at": "Began",
    "restored_at": "Service restored",
    "next_update_at": "Next update to customers",
    "causes": "Causes",
    "went_well": "What went well",
}


async def listed(connection: Connection, limit: int, offset: int = 0, *, only_open: bool = False) -> list[Row]:
    """The incidents without duplicates: the open ones, then the others, each newest first."""
    query = """
        SELECT *, (SELECT count(*) FROM crm.incident_steps WHERE incident_id = i.id AND done_at IS NULL
                   AND of_review = (i.state <> 'open')) AS open_steps
        FROM crm.incidents i WHERE duplicate_of IS NULL AND (state = 'open' OR NOT %s)
        ORDER BY state <> 'open', began_at DESC, id LIMIT %s OFFSET %s"""
    return await (await connection.execute(query, (only_open, limit, offset))).fetchall()


async def duplicates_of(connection: Connection, incident_id: UUID) -> list[Row]:
    query = "SELECT * FROM crm.incidents WHERE duplicate_of = %s ORDER BY began_at, id"
    return await (await connection.execute(query, (incident_id,))).fetchall()


async def open_by_hand(
    tx: Tx,
    scenario: str,
    *,
    title: str = "",
    summary: str = "",
    began_at: datetime | None = None,
    exercise: bool = False,
) -> Row:
    """Returns the new incident, or the open one that it was joined to. Raises Invalid."""
    began_at = began_at or tx.now
    _check_times(tx, {"began_at": began_at, "restored_at": None}, {"began_at"})
    new = opening.NewIncident(title or SCENARIOS[scenario], scenario, min(began_at, tx.now), summary, exercise, True)
    incident_id = tx.new_id()
    await tables.lock(tx)
    data = {"title": new.title, "scenario": scenario, "began_at": new.began_at, "exercise": exercise, "by_hand": True}
    text = f"Opened {'as an exercise' if exercise else 'by hand'}: {new.title}"
    await tables.add_entry(tx, incident_id, "opened", text, data)
    return await get(tx.connection, await opening.create(tx, incident_id, new))


async def change(tx: Tx, incident_id: UUID, values: Mapping[str, Any]) -> None:
    """Change the fields of `_LABELS`. Another scenario adds its steps. Raises NotFound, Invalid, Conflict."""
    await tables.lock(tx)
    incident = await leading(tx.connection, incident_id)
    changes = {name: values[name] for name in _LABELS if name in values and values[name] != incident[name]}
    if not changes:
        return
    if incident["state"] == "reviewed":
        raise Conflict("the review is complete, so the incident cannot be changed", hint="reopen the incident first")
    _check_times(tx, incident | changes, set(changes))
    assignments = sql.SQL(", ").join(sql.SQL("{} = %s").format(sql.Identifier(name)) for name in changes)
    statement = sql.SQL("UPDATE crm.incidents SET {} WHERE id = %s").format(assignments)
    await tx.connection.execute(statement, (*changes.values(), incident["id"]))
    if "scenario" in changes:
        await opening.add_planned_steps(tx, incident["id"], changes["scenario"])
    text = "\n".join(f"{_LABELS[name]}: {_shown(name, value)}" for name, value in changes.items())
    await tables.add_entry(tx, incident["id"], "changed", text)


def _shown(name: str, value: Any) -> str:
    if isinstance(value, datetime):
        return time_text(value)
    return SCENARIOS[value] if name == "scenario" else str(value or "removed")


def _check_times(tx: Tx, incident: Row, changed: set[str]) -> None:
    wrong = {
        name: "cannot be in the future"
        for name in changed & {"began_at", "restored_at"}
        if incident[name] and incident[name] > tx.now + _CLOCK_TOLERANCE
    }
    if "next_update_at" in changed and (incident["next_update_at"] or tx.now) < tx.now - _CLOCK_TOLERANCE:
        wrong["next_update_at"] = "is in the past"
    if "restored_at" in changed and (incident["restored_at"] or incident["began_at"]) < incident["began_at"]:
        wrong.setdefault("restored_at", "is before the incident began")
    elif "began_at" in changed and any(
        incident.get(end) and incident[end] < incident["began_at"] for end in ("restored_at", "resolved_at")
    ):
        wrong.setdefault("began_at", "is after the end of the outage")
    if wrong:
        raise Invalid("invalid time", wrong, hint="correct the marked fields")


async def request_calls(tx: Tx, incident_id: UUID, to: str) -> None:
    """Ask `threefold plan serve` to move the calls. Raises NotFound, Invalid."""
    if to not in CENTRES:
        raise Invalid("unknown contact centre", {"to": "must be main or second"}, hint="use one of the two buttons")
    incident = await leading(tx.connection, incident_id)
    await tables.add_entry(tx, incident["id"], "calls-requested", f"Asked to move calls to {CENTRES[to]}.", {"to": to})

"""Creates, lists and changes incidents, and joins two that describe the same disaster.

Each change of an incident's facts is also an entry of the timeline.

A duplicate keeps its row and its entries, because `threefold plan serve` may file further entries under its id. The
incident that it was joined to shows the entries of both.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import sql

from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.readiness.incidents import incident_rows
from threefold_crm.readiness.incidents.incident_rows import get, leading
from threefold_crm.readiness.incidents.measures import time_text
from threefold_crm.readiness.incidents.timeline_entries import CENTRES, restores_service
from threefold_crm.readiness.plan.part_types import SCENARIOS
from threefold_crm.request_context import Connection, Row, Tx

# People often cannot tell a lost site from a database that is down.
_SAME_DISASTER: Final = """
    SELECT id FROM crm.incidents
    WHERE state = 'open' AND duplicate_of IS NULL AND by_hand <> %(by_hand)s AND exercise = %(exercise)s
        AND began_at BETWEEN %(began_at)s - interval '1 hour' AND %(began_at)s + interval '1 hour'
        AND (scenario = %(scenario)s OR ARRAY[scenario, %(scenario)s] <@ '{site-lost,database-down}')
    ORDER BY began_at DESC LIMIT 1"""
_TAKE_OVER: Final = """
    UPDATE crm.incidents i SET began_at = least(i.began_at, d.began_at),
        restored_at = least(i.restored_at, d.restored_at),
        next_update_at = least(i.next_update_at, d.next_update_at),
        public_text = CASE WHEN i.public_at IS NULL THEN d.public_text ELSE i.public_text END,
        public_at = coalesce(i.public_at, d.public_at),
        summary = CASE WHEN i.summary = '' THEN d.summary ELSE i.summary END
    FROM crm.incidents d WHERE i.id = %(kept)s AND d.id = %(duplicate)s"""
# A step that both have is done if it is done in one of them.
_MERGE_STEPS: Final = """
    WITH finished AS (
        UPDATE crm.incident_steps k SET done_at = d.done_at, done_by = d.done_by FROM crm.incident_steps d
        WHERE k.incident_id = %(kept)s AND d.incident_id = %(duplicate)s AND k.text = d.text
            AND k.done_at IS NULL AND d.done_at IS NOT NULL)
    UPDATE crm.incident_steps SET incident_id = %(kept)s WHERE incident_id = %(duplicate)s
        AND text NOT IN (SELECT text FROM crm.incident_steps WHERE incident_id = %(kept)s)"""

__all__ = [
    "NewIncident",
    "add_planned_steps",
    "change",
    "create",
    "duplicates_of",
    "get",
    "join",
    "leading",
    "listed",
    "open_by_hand",
    "planned_steps",
    "request_calls",
    "separate",
]

_CLOCK_TOLERANCE: Final = timedelta(minutes=5)
_LABELS: Final = {
    "title": "Title",
    "scenario": "Scenario",
    "summary": "What happened",
    "began_at": "Began",
    "restored_at": "Service restored",
    "next_update_at": "Next update to customers",
    "public_text": "Text on the status page",
    "causes": "Causes",
    "went_well": "What went well",
}


@dataclass(frozen=True, slots=True)
class NewIncident:
    title: str
    scenario: str
    began_at: datetime
    summary: str = ""
    exercise: bool = False
    by_hand: bool = False


async def create(tx: Tx, incident_id: UUID, new: NewIncident) -> UUID:
    """Create the incident with the steps of the plan. The caller holds `tables.lock`.

    If the same disaster is already open, by hand or automatically, the new incident is joined to it. Returns the id of
    the incident that people work on.
    """
    values = asdict(new) | {"id": incident_id, "scenario": new.scenario if new.scenario in SCENARIOS else "other"}
    same = await (await tx.connection.execute(_SAME_DISASTER, values)).fetchone()
    await tx.connection.execute(
        """INSERT INTO crm.incidents (id, title, scenario, summary, began_at, exercise, by_hand)
           VALUES (%(id)s, %(title)s, %(scenario)s, %(summary)s, %(began_at)s, %(exercise)s, %(by_hand)s)""",
        values,
    )
    await add_planned_steps(tx, incident_id, values["scenario"])
    if same is None:
        return incident_id
    await join(tx, incident_id, same["id"])
    return UUID(str(same["id"]))


async def add_planned_steps(tx: Tx, incident_id: UUID, scenario: str) -> None:
    """Add the plan's steps for the scenario that the incident does not have yet."""
    for step in await planned_steps(tx.connection, scenario):
        await tx.connection.execute(
            """INSERT INTO crm.incident_steps (id, incident_id, text, owner) SELECT %(id)s, %(of)s, %(text)s, %(owner)s
               WHERE NOT EXISTS (SELECT FROM crm.incident_steps WHERE incident_id = %(of)s AND text = %(text)s)""",
            {"id": tx.new_id(), "of": incident_id, "text": step["text"], "owner": step["owner"] or ""},
        )


async def planned_steps(connection: Connection, scenario: str) -> list[Row]:
    """Return the plan's steps for a scenario in their order, each with its text and owner."""
    cursor = await connection.execute(
        "SELECT text, owner FROM crm.plan_steps WHERE scenario = %s AND deleted_at IS NULL ORDER BY position, id",
        [scenario],
    )
    return await cursor.fetchall()


async def join(tx: Tx, duplicate_id: UUID, kept_id: UUID) -> None:
    """Mark an incident as a duplicate of another one. Raises NotFound, Conflict."""
    await incident_rows.lock(tx)
    duplicate, kept = (
        await incident_rows.get(tx.connection, duplicate_id),
        await incident_rows.leading(tx.connection, kept_id),
    )
    if duplicate["duplicate_of"] == kept["id"]:
        return
    await _check_join(tx, duplicate, kept)
    ids = {"duplicate": duplicate_id, "kept": kept["id"]}
    await tx.connection.execute(_TAKE_OVER, ids)
    await tx.connection.execute(_MERGE_STEPS, ids)
    await tx.connection.execute(
        "UPDATE crm.incidents SET duplicate_of = %(kept)s WHERE id = %(duplicate)s OR duplicate_of = %(duplicate)s", ids
    )
    text = f"“{duplicate['title']}” describes the same disaster, and was joined to this incident."
    await incident_rows.add_entry(tx, kept["id"], "joined", f"{text}\n{duplicate['summary']}".strip(), ids)
    incident_rows.touch(tx, duplicate_id)


async def _check_join(tx: Tx, duplicate: Row, kept: Row) -> None:
    if duplicate["id"] == kept["id"] or duplicate["duplicate_of"]:
        raise Conflict("the incident is already joined to another one", hint="reload the page")
    if duplicate["state"] != "open" or kept["state"] != "open":
        raise Conflict("only open incidents can be joined", hint="reopen the resolved one first")
    if duplicate["exercise"] != kept["exercise"]:
        raise Conflict("an exercise cannot be joined with a real incident", hint="resolve the exercise")
    query = "SELECT 1 FROM crm.incident_entries WHERE incident_id = %s AND kind = 'outreach' LIMIT 1"
    if await (await tx.connection.execute(query, (duplicate["id"],))).fetchone():
        raise Conflict(
            "customers were told from this incident, so it has to stay",
            hint="mark the other incident as the duplicate, or resolve one of them",
        )


async def separate(tx: Tx, duplicate_id: UUID) -> None:
    """Make a duplicate an incident of its own again. Raises NotFound."""
    await incident_rows.lock(tx)
    duplicate = await incident_rows.get(tx.connection, duplicate_id)
    if duplicate["duplicate_of"] is None:
        return
    await tx.connection.execute("UPDATE crm.incidents SET duplicate_of = NULL WHERE id = %s", (duplicate_id,))
    own = await tx.connection.execute("SELECT * FROM crm.incident_entries WHERE incident_id = %s", (duplicate_id,))
    for entry in filter(restores_service, await own.fetchall()):
        await incident_rows.note_restored(tx, duplicate_id, entry["at"])
    await add_planned_steps(tx, duplicate_id, duplicate["scenario"])
    text = f"“{duplicate['title']}” is a separate incident again. Check the times of this one."
    await incident_rows.add_entry(tx, duplicate["duplicate_of"], "changed", text)
    incident_rows.touch(tx, duplicate_id)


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
    new = NewIncident(title or SCENARIOS[scenario], scenario, min(began_at, tx.now), summary, exercise, True)
    incident_id = tx.new_id()
    await incident_rows.lock(tx)
    data = {"title": new.title, "scenario": scenario, "began_at": new.began_at, "exercise": exercise, "by_hand": True}
    text = f"Opened {'as an exercise' if exercise else 'by hand'}: {new.title}"
    await incident_rows.add_entry(tx, incident_id, "opened", text, data)
    return await get(tx.connection, await create(tx, incident_id, new))


async def change(tx: Tx, incident_id: UUID, values: Mapping[str, Any]) -> None:
    """Change the fields of `_LABELS`. Another scenario adds its steps. Raises NotFound, Invalid, Conflict."""
    await incident_rows.lock(tx)
    incident = await leading(tx.connection, incident_id)
    changes = {name: values[name] for name in _LABELS if name in values and values[name] != incident[name]}
    if not changes:
        return
    if incident["state"] == "reviewed":
        raise Conflict("the review is complete, so the incident cannot be changed", hint="reopen the incident first")
    _check_times(tx, incident | changes, set(changes))
    stored = changes | {"public_at": tx.now} if "public_text" in changes else changes
    assignments = sql.SQL(", ").join(sql.SQL("{} = %s").format(sql.Identifier(name)) for name in stored)
    statement = sql.SQL("UPDATE crm.incidents SET {} WHERE id = %s").format(assignments)
    await tx.connection.execute(statement, (*stored.values(), incident["id"]))
    if "scenario" in changes:
        await add_planned_steps(tx, incident["id"], changes["scenario"])
    text = "\n".join(f"{_LABELS[name]}: {_shown(name, value)}" for name, value in changes.items())
    await incident_rows.add_entry(tx, incident["id"], "changed", text)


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
    await incident_rows.add_entry(
        tx, incident["id"], "calls-requested", f"Asked to move calls to {CENTRES[to]}.", {"to": to}
    )

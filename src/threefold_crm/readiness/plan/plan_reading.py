"""Reads the whole plan in one snapshot, and its history. It only reads, so it works on a standby.

`export_plan` returns the plan as plain data for JSON. The stores keep this form, so its field names are part of a
format.

The history comes from the data log: who changed what, and when.
"""

from __future__ import annotations

import json
from datetime import date
from typing import Any, Final
from zoneinfo import ZoneInfo

from psycopg import sql
from psycopg.pq import TransactionStatus

from threefold.kernel.parsing.time_text import iso
from threefold_crm.model.record_types import Field, FieldType
from threefold_crm.readiness.plan import plan_rows
from threefold_crm.readiness.plan.approved_scripts import approved_scripts
from threefold_crm.readiness.plan.part_types import (
    AGREEMENTS,
    BOARD,
    LABELS,
    PARTS,
    PRIORITIES,
    SCENARIOS,
    SCRIPTS,
    STEPS,
    PlanPart,
    text_of,
)
from threefold_crm.readiness.plan.plan_contents import Entry, Plan, findings_of, objectives_of, substitute_of
from threefold_crm.readiness.plan.printed_plan import document_of
from threefold_crm.request_context import Connection, Row

_APPROVALS: Final = """
    SELECT number, approved_by, created_at, note, digest FROM crm.plan_versions ORDER BY number DESC LIMIT %s
"""
_SEATS: Final = """
    SELECT s.id, s.agreement_id, s.number, s.user_id, s.incident_id, s.updated_at, u.email,
           coalesce(u.full_name, 'Extra seat ' || s.number) AS name
    FROM crm.plan_seats s LEFT JOIN crm.users u ON u.id = s.user_id WHERE s.deleted_at IS NULL ORDER BY s.number
"""

_PARTS: Final = {part.table: part for part in PARTS.values()}
# crm.log has no index on `kind`, so the entries are found by the ids of their rows.
_HISTORY: Final = """
    SELECT l.kind, l.record_id, l.op, l.at, l.changes, e.title, e.scenario, e.number,
           coalesce(e.approved_by, u.full_name) AS who, e.removed AND l.version = e.version AS restorable
    FROM ({}
          UNION ALL SELECT id, version, title, scenario, false, number, approved_by FROM crm.plan_script_versions
          UNION ALL SELECT id, version, note, NULL, false, number, approved_by FROM crm.plan_versions
    ) e (id, version, title, scenario, removed, number, approved_by)
    CROSS JOIN LATERAL (SELECT * FROM crm.log WHERE record_id = e.id OFFSET 0) l
    LEFT JOIN crm.users u ON u.id = l.actor
    ORDER BY l.at DESC, l.position DESC OFFSET %s LIMIT %s
"""
_ENTRIES: Final = "SELECT id, version, {}, {}, deleted_at IS NOT NULL, NULL::integer, NULL::text FROM {}"


async def read_plan(connection: Connection) -> Plan:
    if connection.info.transaction_status != TransactionStatus.IDLE:
        return await _read(connection)
    async with connection.transaction():
        await connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        return await _read(connection)


async def _read(connection: Connection) -> Plan:
    return Plan(
        await today(connection),
        board=await plan_rows.listed(connection, BOARD),
        priorities=await plan_rows.listed(connection, PRIORITIES),
        steps=await plan_rows.listed(connection, STEPS),
        agreements=await plan_rows.listed(connection, AGREEMENTS),
        drafts=await plan_rows.listed(connection, SCRIPTS),
        scripts=await approved_scripts(connection, ""),
        seats=await seats(connection),
        approval=next(iter(await approvals(connection, 1)), None),
    )


async def today(connection: Connection) -> date:
    """The date in the office's time zone, by the database's clock."""
    row = (await (await connection.execute("SELECT zone, now() FROM crm.office")).fetchall())[0]
    day: date = row["now"].astimezone(ZoneInfo(row["zone"])).date()
    return day


async def approvals(connection: Connection, limit: int) -> list[Row]:
    """The approved versions of the plan, newest first, without their documents."""
    return await (await connection.execute(_APPROVALS, [limit])).fetchall()


async def seats(connection: Connection) -> list[Row]:
    """All extra seats, with the names of their logins."""
    return await (await connection.execute(_SEATS)).fetchall()


async def export_plan(connection: Connection) -> dict[str, Any]:
    """The current plan, including changes since its approval. The same data gives the same result.

    ``steps`` and ``scripts`` have a list for each key of ``scenarios``. ``scripts`` has approved versions only.
    """
    plan = await read_plan(connection)
    return {
        **summary_of(plan),
        "board": [_member(row) for row in plan.board],
        "steps": {
            key: [_pick(row, "text", "owner") for row in plan.steps if row["scenario"] == key] for key in SCENARIOS
        },
        "scripts": {key: [_script(row) for row in plan.scripts if row["scenario"] == key] for key in SCENARIOS},
        "document": json.loads(json.dumps(document_of(plan).as_record())),  # with lists, as a reader gets it back
    }


async def board(connection: Connection) -> list[dict[str, Any]]:
    """The board as in `export_plan`, in one query."""
    return [_member(row) for row in await plan_rows.listed(connection, BOARD)]


async def objectives(connection: Connection) -> dict[str, int | None]:
    """The objectives as in `export_plan`, in one query."""
    return objectives_of(await plan_rows.listed(connection, PRIORITIES))


def summary_of(plan: Plan) -> dict[str, Any]:
    """The approval, the objectives and the findings. A plan that was never approved has version 0."""
    approval = plan.approval
    return {
        "version": approval["number"] if approval else 0,
        "approved_by": approval["approved_by"] if approval else None,
        "approved_at": iso(approval["created_at"]) if approval else None,
        "changed_since_approval": plan.changed_since_approval,
        "objectives": plan.objectives,
        "findings": [finding.text for finding in findings_of(plan)],
        "scenarios": dict(SCENARIOS),
    }


def _pick(row: Entry, *names: str) -> dict[str, Any]:
    return {name: row[name] for name in names}


def _member(row: Entry) -> dict[str, Any]:
    first, second = (row["phone"], row["other_phone"]) if row["phone"] else (row["other_phone"], "")
    numbers = {"phone": first, "other_phone": second}
    return {**_pick(row, "name", "role", "email"), **numbers, "substitute": substitute_of(row)}


def _script(row: Entry) -> dict[str, Any]:
    return {"id": str(row["id"]), **_pick(row, "title", "channel", "language", "subject", "body", "version")}


async def history(connection: Connection, *, offset: int, limit: int) -> list[Row]:
    """The changes, newest first, each with at, who, what, title and changes (label, old, new).

    ``restore``: for a removed entry, its part and its id as a path; else empty.
    """
    entries = sql.SQL(" UNION ALL ").join(
        sql.SQL(_ENTRIES).format(
            sql.Identifier(part.title),
            sql.SQL("scenario" if part in (STEPS, SCRIPTS) else "NULL::text"),
            sql.Identifier("crm", part.table),
        )
        for part in PARTS.values()
    )
    cursor = await connection.execute(sql.SQL(_HISTORY).format(entries), [offset, limit])
    return [_described(row) for row in await cursor.fetchall()]


def _described(row: Row) -> Row:
    title = f"{LABELS['scenario'].get(row['scenario'], '')}: {row['title']}" if row["scenario"] else row["title"]
    entry = {"at": row["at"], "who": row["who"] or "The system", "title": title, "changes": [], "restore": ""}
    part = _PARTS.get(row["kind"])
    if part is None:
        of = "the plan" if row["kind"] == "plan_versions" else "a script"
        return entry | {"what": f"approved version {row['number']} of {of}"}
    changed = row["changes"] or {}
    article = "an" if part.one[0] in "aeiou" else "a"
    return entry | {
        "what": f"{_verb(row['op'], changed)} {article} {part.one}",
        "changes": _field_changes(part, changed),
        "restore": f"{part.name}/{row['record_id']}" if row["restorable"] else "",
    }


def _verb(op: str, changed: Row) -> str:
    if op == "create":
        return "added"
    if "deleted_at" in changed:
        return "removed" if changed["deleted_at"][1] else "restored"
    return "moved" if "position" in changed else "changed"


def _field_changes(part: PlanPart, changed: Row) -> list[tuple[str, ...]]:
    return [
        (field.title, *(_shown(field, value) for value in changed[field.name]))
        for field in part.fields
        if field.name in changed
    ]


def _shown(field: Field, value: Any) -> str:
    if field.type is FieldType.BOOLEAN:
        return "yes" if value else "no"
    return LABELS.get(field.name, {}).get(value) or text_of(field, value)

"""Reads the whole plan in one snapshot. It only reads, so it works on a standby.

`export_plan` returns the plan as plain data for JSON. The stores keep this form, so its field names are part of a
format.
"""

from __future__ import annotations

import json
from datetime import date
from typing import Any, Final
from zoneinfo import ZoneInfo

from psycopg.pq import TransactionStatus

from threefold.kernel.parsing.time_text import iso
from threefold_crm.readiness.plan import plan_rows
from threefold_crm.readiness.plan.approved_scripts import approved_scripts
from threefold_crm.readiness.plan.part_types import AGREEMENTS, BOARD, PRIORITIES, SCENARIOS, SCRIPTS, STEPS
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

"""Reads the whole plan in one snapshot. It only reads, so it works on a standby."""

from __future__ import annotations

from datetime import date
from typing import Final
from zoneinfo import ZoneInfo

from psycopg.pq import TransactionStatus

from threefold_crm.readiness.plan import tables
from threefold_crm.readiness.plan.contents import Plan
from threefold_crm.readiness.plan.parts import AGREEMENTS, BOARD, PRIORITIES, SCRIPTS, STEPS
from threefold_crm.readiness.plan.scripts import approved_scripts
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
        board=await tables.listed(connection, BOARD),
        priorities=await tables.listed(connection, PRIORITIES),
        steps=await tables.listed(connection, STEPS),
        agreements=await tables.listed(connection, AGREEMENTS),
        drafts=await tables.listed(connection, SCRIPTS),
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

"""The approved versions of scripts.

An edit changes only the script's own row. An approval copies that row into a new version, and people use the newest
version. So the approved text stays in use while a draft is written.
"""

from __future__ import annotations

from typing import Final
from uuid import UUID

from threefold_crm.readiness.plan import plan_rows
from threefold_crm.readiness.plan.part_types import SCRIPTS
from threefold_crm.readiness.plan.plan_contents import is_draft, values_of
from threefold_crm.request_context import Connection, Row, Tx

_APPROVED: Final = """
    SELECT s.id, v.scenario, v.channel, v.language, v.title, v.subject, v.body, v.number AS version, v.approved_by,
           v.created_at AS approved_at
    FROM crm.plan_scripts s,
         LATERAL (SELECT * FROM crm.plan_script_versions WHERE script_id = s.id ORDER BY number DESC LIMIT 1) v
    WHERE s.deleted_at IS NULL AND %(scenario)s IN ('', v.scenario) AND %(channel)s IN ('', v.channel)
    ORDER BY v.scenario, v.channel, v.language, v.title, s.id
"""


async def approved_scripts(connection: Connection, scenario: str, channel: str = "") -> list[Row]:
    """The newest approved version of each script. ``id`` is that of the script. An empty argument matches all."""
    return await (await connection.execute(_APPROVED, {"scenario": scenario, "channel": channel})).fetchall()


async def versions(connection: Connection, script: UUID, limit: int = 50) -> list[Row]:
    """The approved versions of a script, newest first."""
    cursor = await connection.execute(
        "SELECT * FROM crm.plan_script_versions WHERE script_id = %s ORDER BY number DESC LIMIT %s", [script, limit]
    )
    return await cursor.fetchall()


async def approve(tx: Tx, script: UUID, version: int) -> Row:
    """Approve the draft, and return the version in use. ``version``: of the row that the administrator has read.

    Raises Forbidden, NotFound, Stale.
    """
    await plan_rows.begin_change(tx)
    row = await plan_rows.get(tx.connection, SCRIPTS, script)
    plan_rows.check_version(SCRIPTS, row, version)
    newest = next(iter(await versions(tx.connection, script, 1)), None)
    if newest is not None and not is_draft(row, newest):
        return newest
    own = {"script_id": script, "number": newest["number"] + 1 if newest else 1, "approved_by": tx.actor.name}
    return await plan_rows.insert(tx, "plan_script_versions", values_of(SCRIPTS, row) | own)


async def discard_draft(tx: Tx, script: UUID, version: int) -> None:
    """Set the script back to its approved version, if it has one. Raises Forbidden, NotFound, Stale."""
    await plan_rows.begin_change(tx)
    row = await plan_rows.get(tx.connection, SCRIPTS, script)
    plan_rows.check_version(SCRIPTS, row, version)
    for newest in await versions(tx.connection, script, 1):
        await plan_rows.update(tx, SCRIPTS.table, row, values_of(SCRIPTS, newest))

"""The planned steps of a scenario."""

from __future__ import annotations

from threefold_crm.request_context import Connection, Row


async def planned_steps(connection: Connection, scenario: str) -> list[Row]:
    """The steps in their order, each with text and owner."""
    cursor = await connection.execute(
        "SELECT text, owner FROM crm.plan_steps WHERE scenario = %s AND deleted_at IS NULL ORDER BY position, id",
        [scenario],
    )
    return await cursor.fetchall()

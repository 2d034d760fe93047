"""Reads and writes the rows of the plan's tables. The database writes their history (040-plan.sql)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import NotFound
from threefold_crm.model.crm_errors import Forbidden, Stale
from threefold_crm.readiness.plan.part_types import PlanPart
from threefold_crm.request_context import Connection, Row, Tx


async def lock(tx: Tx) -> None:
    """Changes of the plan run one after the other, so that an approval covers exactly what it has read."""
    await tx.connection.execute("SELECT pg_advisory_xact_lock(hashtext('threefold plan'))")


async def begin_change(tx: Tx) -> None:
    """Check the permission and take the lock. Raises Forbidden."""
    if not tx.actor.is_administrator:
        raise Forbidden("only administrators can change the plan", hint="ask an administrator")
    await lock(tx)


async def listed(connection: Connection, part: PlanPart) -> list[Row]:
    order = sql.Identifier("position" if part.ordered else part.title)
    statement = sql.SQL("SELECT * FROM {} WHERE deleted_at IS NULL ORDER BY {}, id")
    return await (await connection.execute(statement.format(sql.Identifier("crm", part.table), order))).fetchall()


async def get(connection: Connection, part: PlanPart, id_: UUID, *, deleted: bool = False) -> Row:
    """One entry. ``deleted``: also a removed one. Raises NotFound."""
    statement = sql.SQL("SELECT * FROM {} WHERE id = %s").format(sql.Identifier("crm", part.table))
    row = await (await connection.execute(statement, [id_])).fetchone()
    if row is None or (row["deleted_at"] is not None and not deleted):
        raise NotFound(f"{part.one} not found", hint="if it was removed, the plan's history can restore it")
    return row


def check_version(part: PlanPart, row: Row, version: int) -> None:
    """Check that an entry has not changed since its form was loaded. Raises Stale otherwise."""
    if row["version"] != version:
        raise Stale(
            f"the {part.one} has changed since you opened it", hint="reload the page and check the current text"
        )


async def insert(tx: Tx, table: str, values: Mapping[str, Any]) -> Row:
    values = {"id": tx.new_id(), **values}
    return (await (await tx.connection.execute(insert_statement(table, values), values)).fetchall())[0]


def insert_statement(table: str, values: Mapping[str, Any]) -> sql.Composed:
    return sql.SQL("INSERT INTO {} ({}) VALUES ({}) RETURNING *").format(
        sql.Identifier("crm", table),
        sql.SQL(", ").join(map(sql.Identifier, values)),
        sql.SQL(", ").join(map(sql.Placeholder, values)),
    )


async def update(tx: Tx, table: str, row: Row, values: Mapping[str, Any]) -> Row:
    """Write the values that differ from ``row``. Without any, the row keeps its version."""
    changes = {name: value for name, value in values.items() if row[name] != value}
    if not changes:
        return row
    statement = sql.SQL("UPDATE {} SET {} WHERE id = %(id)s RETURNING *").format(
        sql.Identifier("crm", table),
        sql.SQL(", ").join(sql.SQL("{} = {}").format(sql.Identifier(name), sql.Placeholder(name)) for name in changes),
    )
    return (await (await tx.connection.execute(statement, {**changes, "id": row["id"]})).fetchall())[0]

"""Keeps the conversation of a case whole: with the cases that were merged into it, and when its customer changes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from psycopg import sql

from threefold_crm.model.record_types import RecordType
from threefold_crm.request_context import Connection, Row, Tx
from threefold_crm.sql import repository

_MERGED: Final = """
    WITH RECURSIVE merged (id) AS (
        SELECT id FROM {cases} WHERE merged_into_id = %(id)s
        UNION SELECT c.id FROM {cases} c JOIN merged m ON c.merged_into_id = m.id)"""
_DESCRIPTIONS: Final = f"""{_MERGED}
    SELECT id, contact_id, created_at, concat_ws(E'\\n\\n', '#' || number || ' ' || subject, nullif(body, '')) AS body,
           'chat' AS channel, 'in' AS direction, false AS internal, NULL AS author
    FROM {{cases}} WHERE id = ANY(ARRAY(TABLE merged)) AND deleted_at IS NULL
      AND contact_id = (SELECT contact_id FROM {{cases}} WHERE id = %(id)s)"""  # noqa: S608 - constants
_FOLLOW: Final = f"""{_MERGED},
    kept AS (SELECT contact_id, account_id FROM {{cases}} WHERE id = %(id)s),
    moved AS (UPDATE {{cases}} SET (contact_id, account_id) = (TABLE kept)
              WHERE id = ANY(ARRAY(TABLE merged)) AND contact_id = %(former)s)
    UPDATE crm.interactions SET (contact_id, account_id) = (TABLE kept)
    WHERE {{column}} = %(id)s AND contact_id = %(former)s"""  # noqa: S608 - constants


async def with_merged(connection: Connection, kind: RecordType, id_: UUID, messages: Sequence[Row]) -> list[Row]:
    """Add the descriptions of the cases that were merged into this one to its messages, and sort all by time."""
    statement = sql.SQL(_DESCRIPTIONS).format(cases=repository.table(kind.name))
    descriptions = await (await connection.execute(statement, {"id": id_})).fetchall()
    return sorted([*descriptions, *messages], key=lambda message: (message["created_at"], message["id"]))


async def follow_customer(tx: Tx, kind: RecordType, id_: UUID, former: UUID) -> None:
    """Give the messages and merged cases of the ``former`` customer to the one that the case has now."""
    names = {"cases": repository.table(kind.name), "column": sql.Identifier(f"{kind.one}_id")}
    await tx.connection.execute(sql.SQL(_FOLLOW).format(**names), {"id": id_, "former": former})

"""Answers what deleting a customer affects, whether a customer is deleted, and whether a contact has a duplicate.

These functions check no permissions: the caller does.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from psycopg import sql

from threefold_crm.clocks import case_states
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES, RecordType
from threefold_crm.request_context import Connection, Row
from threefold_crm.sql import repository

_CASE_COLUMNS: Final = {"contacts": "contact_id", "accounts": "account_id"}
_OPEN_ISSUES: Final = """
    (SELECT count(*) FROM {table} WHERE {column} = c.id AND deleted_at IS NULL AND status <> ALL({ended}))"""
_ACTIVE: Final = """
    SELECT * FROM (
        SELECT {title} AS name, {issues} AS open_issues,
               EXISTS (SELECT FROM crm.users WHERE contact_id = c.id AND active AND deleted_at IS NULL) AS has_login
        FROM {table} c WHERE id = ANY(%s) AND deleted_at IS NULL) customers
    WHERE open_issues > 0 OR has_login ORDER BY name"""
_SAME_ADDRESS: Final = """
    SELECT id, full_name FROM crm.contacts
    WHERE crm.email_key(email) = crm.email_key(%(email)s) AND lower(email) = lower(%(email)s)
      AND deleted_at IS NULL AND id <> %(id)s
      AND NOT EXISTS (SELECT FROM crm.erasures WHERE contact_id = %(id)s)
    ORDER BY id LIMIT 1"""


async def still_active(connection: Connection, kind: RecordType, ids: Sequence[UUID]) -> list[Row]:
    """Find the customers among these records that have open issues or a login.

    Each row has ``name``, ``open_issues`` and ``has_login``. Only contacts and accounts are customers.
    """
    if kind.name not in _CASE_COLUMNS:
        return []
    column = sql.Identifier(_CASE_COLUMNS[kind.name])
    counts = [
        sql.SQL(_OPEN_ISSUES).format(table=repository.table(name), column=column, ended=list(case_states.ENDED[name]))
        for name in CASES
    ]
    statement = sql.SQL(_ACTIVE).format(
        title=sql.Identifier(kind.title), issues=sql.SQL(" + ").join(counts), table=repository.table(kind.name)
    )
    return await (await connection.execute(statement, [list(ids)])).fetchall()


async def is_deleted(connection: Connection, actor: Actor) -> bool:
    """Return whether the actor is a customer whose contact is in the recycle bin."""
    if not actor.is_customer or actor.contact is None:
        return False
    return bool(await repository.missing(connection, [("contact", "contacts", actor.contact)]))


async def duplicate_of(connection: Connection, contact: Row) -> Row | None:
    """Find another contact with the same e-mail address, such as one that was entered while this one was deleted."""
    if not contact["email"] or contact["deleted_at"]:
        return None
    return await (await connection.execute(_SAME_ADDRESS, contact)).fetchone()

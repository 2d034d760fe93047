"""Saved views: named lists with filters, sort order and columns, either private or shared with all employees."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final
from urllib.parse import parse_qsl, urlencode
from uuid import UUID

from psycopg.errors import UniqueViolation

from threefold.kernel.errors import NotFound
from threefold_crm.model import list_query, permissions
from threefold_crm.model.crm_errors import Conflict, Forbidden, Invalid
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import RecordType
from threefold_crm.request_context import Connection, RecordChange, Row, Tx

MAX_NAME_LENGTH: Final = 80
MAX_VIEWS: Final = 200  # limit for the private views of one user, and for the shared views, of one record type
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")
_PAGE_PARAMETERS: Final = ("after", "limit")  # belong to one request and are not saved


async def views(connection: Connection, actor: Actor, kind: RecordType) -> list[Row]:
    """The shared views and the actor's private ones, ordered by name. ``mine``: the actor may change the view."""
    permissions.check(actor, permissions.Permission.VIEW)
    cursor = await connection.execute(
        """
        SELECT id, kind, name, asked, columns, user_id IS NULL AS shared, created_by, created_at, updated_at,
               (user_id = %(user)s OR created_by = %(user)s OR %(all)s) IS TRUE AS mine
        FROM crm.views WHERE kind = %(kind)s AND (user_id IS NULL OR user_id = %(user)s)
        ORDER BY user_id IS NULL, lower(name), id
        """,
        {"user": actor.user, "all": actor.is_administrator, "kind": kind.name},
    )
    return await cursor.fetchall()


async def save(
    tx: Tx,
    kind: RecordType,
    name: str,
    asked: str = "",
    columns: Sequence[str] = (),
    *,
    shared: bool = False,
) -> Row:
    """Save a view, or replace the one with the same name if the actor may change it.

    ``asked``: the query string of the list.
    """
    permissions.check(tx.actor, permissions.Permission.VIEW)
    name = " ".join(name.split())
    problems = {}
    if not 0 < len(name) <= MAX_NAME_LENGTH or _CONTROL.search(name):
        problems["name"] = f"must have from 1 to {MAX_NAME_LENGTH} characters and no control characters"
    if unknown := [column for column in columns if kind.field(column) is None]:
        problems["columns"] = f"unknown column: {unknown[0][:60]}"
    elif len(set(columns)) < len(columns):
        problems["columns"] = "must contain each column once"
    if problems:
        raise Invalid("invalid view", problems)
    pairs = [
        pair for pair in parse_qsl(asked.removeprefix("?"), keep_blank_values=True) if pair[0] not in _PAGE_PARAMETERS
    ]
    list_query.parse(kind, pairs)
    owner = None if shared else tx.actor.user
    same = "kind = %s AND user_id IS NOT DISTINCT FROM %s"
    cursor = await tx.connection.execute(
        f"SELECT id, created_by, count(*) OVER () AS many, lower(name) = lower(%s) AS this"  # noqa: S608 - constants
        f" FROM crm.views WHERE {same} ORDER BY this DESC LIMIT 1",
        [name, kind.name, owner],
    )
    existing = await cursor.fetchone()
    if existing is not None and not existing["this"]:
        if existing["many"] >= MAX_VIEWS:
            raise Conflict(f"the limit of {MAX_VIEWS} views is reached", hint="remove a view that is no longer needed")
        existing = None
    if existing is not None and not _may_change(tx.actor, owner, existing["created_by"]):
        raise Conflict("another user has shared a view with this name", hint="choose another name")
    values = {"kind": kind.name, "name": name, "asked": urlencode(pairs), "columns": list(columns), "owner": owner}
    if existing is None:
        view = tx.new_id()
        statement = """INSERT INTO crm.views (id, user_id, kind, name, asked, columns)
            VALUES (%(id)s, %(owner)s, %(kind)s, %(name)s, %(asked)s, %(columns)s)"""
    else:
        view = existing["id"]
        statement = """UPDATE crm.views SET name = %(name)s, asked = %(asked)s, columns = %(columns)s,
            updated_at = now() WHERE id = %(id)s"""
    returned = (
        "RETURNING id, kind, name, asked, columns, user_id IS NULL AS shared, created_by, created_at,"
        " updated_at, true AS mine"
    )
    try:
        saved = await tx.connection.execute(f"{statement} {returned}".encode(), {**values, "id": view})
    except UniqueViolation:
        raise Conflict("a view with this name was created at the same time", hint="try again") from None
    tx.changed.add(RecordChange("views", view))
    return (await saved.fetchall())[0]


async def remove(tx: Tx, view: UUID) -> None:
    """Remove a view of the actor. A shared view can be removed by its creator and by administrators."""
    permissions.check(tx.actor, permissions.Permission.VIEW)
    cursor = await tx.connection.execute("SELECT user_id, created_by FROM crm.views WHERE id = %s FOR UPDATE", [view])
    row = await cursor.fetchone()
    if row is None or row["user_id"] not in (None, tx.actor.user):
        raise NotFound("view not found")
    if not _may_change(tx.actor, row["user_id"], row["created_by"]):
        raise Forbidden("another user created this shared view", hint="ask that user or an administrator to remove it")
    await tx.connection.execute("DELETE FROM crm.views WHERE id = %s", [view])


def _may_change(actor: Actor, owner: UUID | None, creator: UUID | None) -> bool:
    return owner is not None or actor.is_administrator or (creator is not None and creator == actor.user)

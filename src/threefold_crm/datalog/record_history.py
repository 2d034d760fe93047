"""Reads the history of records: a record's changes, newest first, its state at a past time, and bulk changes.

For bulk changes (records/batches.py), the caller checks the permissions. A bulk change and its entries in the data log
are written by one transaction, so they have the same time and user.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import Damaged, NotFound
from threefold_crm.datalog import record_versions
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import RecordType
from threefold_crm.request_context import Connection, Row
from threefold_crm.sql import repository


async def timeline(
    connection: Connection, actor: Actor, kind: RecordType, id_: UUID, *, after: int | None = None, limit: int = 50
) -> list[Row]:
    """The log entries of one record, newest first. ``after``: the version of the last entry of the previous page.

    Each row has version, op, at, actor, actor_name, device, reason, changes and erased. ``actor`` is null for a direct
    database change. ``changes`` is {field: [old, new]}, or null if the contents were erased.
    """
    _employees_only(actor, kind)
    cursor = await connection.execute(
        "SELECT l.version, l.op, l.at, l.actor, u.full_name AS actor_name, l.device, l.reason, l.changes,"
        " l.salt IS NULL AS erased FROM crm.log l LEFT JOIN crm.users u ON u.id = l.actor"
        " WHERE l.record_id = %s AND l.kind = %s AND l.version < %s ORDER BY l.version DESC LIMIT %s",
        (id_, kind.name, 2**31 - 1 if after is None else after, limit),
    )
    entries = await cursor.fetchall()
    if not entries and after is None:
        raise NotFound(f"{kind.word} not found")
    created = None
    if entries and entries[-1]["op"] == "create" and not entries[-1]["erased"]:
        try:
            created = await state(connection, kind, id_, entries[-1]["version"])
        except NotFound:
            created = None  # a later version was erased, so the first state is unknown
    for entry in entries:
        entry["changes"] = record_versions.readable_changes(kind, entry, created)
    return entries


async def as_of(connection: Connection, actor: Actor, kind: RecordType, id_: UUID, at: datetime) -> Row:
    """The record at a past time, even if it is deleted now.

    Raises NotFound if the record did not exist at that time, or if its contents were erased.
    """
    _employees_only(actor, kind)
    cursor = await connection.execute(
        "SELECT version, op FROM crm.log WHERE record_id = %s AND kind = %s AND at <= %s ORDER BY version DESC LIMIT 1",
        (id_, kind.name, at),
    )
    found = await cursor.fetchone()
    if found is None or found["op"] == "delete":
        raise NotFound(f"this {kind.word} did not exist at that time")
    return record_versions.python_values(kind, await state(connection, kind, id_, found["version"]))


async def state(connection: Connection, kind: RecordType, id_: UUID, version: int) -> record_versions.Values:
    """The record at one version, in JSON form. One statement reads the row and the log, so that they are consistent."""
    statement = sql.SQL(
        "SELECT (SELECT row_to_json(t) FROM {} t WHERE id = %(id)s) AS row,"
        " (SELECT coalesce(jsonb_agg(jsonb_build_object('version', version, 'op', op, 'changes', changes)"
        " ORDER BY version DESC), '[]') FROM crm.log WHERE record_id = %(id)s AND version > %(version)s) AS entries,"
        " (SELECT array_agg(attname::text ORDER BY attnum) FROM pg_attribute"
        " WHERE attrelid = %(table)s::regclass AND attnum > 0 AND NOT attisdropped) AS columns"
    ).format(repository.table(kind.name))
    params: dict[str, Any] = {"id": id_, "version": version, "table": f"crm.{kind.name}"}
    row = (await (await connection.execute(statement, params)).fetchall())[0]
    try:
        now = record_versions.last_state(row["columns"], row["row"], row["entries"])
        return record_versions.at_version(now, row["entries"], version)
    except Damaged as error:
        raise Damaged(
            f"the data log of the {kind.word} {id_} is broken: {error}", hint="run threefold crm verify-log"
        ) from None


def _employees_only(actor: Actor, kind: RecordType) -> None:
    """Customers have no access to the history, because it shows the employees' actions."""
    if actor.is_customer:
        raise NotFound(f"{kind.word} not found")


async def recent_bulk_changes(connection: Connection, limit: int, before: UUID | None = None) -> list[Row]:
    """Bulk changes, newest first. ``before``: the last one of the previous page."""
    older = " WHERE (b.at, b.id) < (SELECT at, id FROM crm.batches WHERE id = %(before)s)" if before else ""
    statement = _BATCHES + older + " ORDER BY b.at DESC, b.id DESC LIMIT %(limit)s"
    return await (await connection.execute(statement, {"before": before, "limit": limit})).fetchall()


async def bulk_change(connection: Connection, id_: UUID) -> Row:
    row = await (await connection.execute(_BATCHES + " WHERE b.id = %s", [id_])).fetchone()
    if row is None:
        raise NotFound("bulk change not found", hint="choose one in the list of bulk changes")
    return row


async def changed_records(connection: Connection, id_: UUID) -> list[Row]:
    """The records that a bulk change changed. ``item``: the record's id, or that of its tagging."""
    return await (await connection.execute(_CHANGED_RECORDS, [id_])).fetchall()


async def bulk_changes_at(connection: Connection, times: Sequence[datetime]) -> list[Row]:
    """The bulk changes that were made at one of these times."""
    return await (await connection.execute(_BATCHES + " WHERE b.at = ANY(%s)", [list(times)])).fetchall()


async def tagging_times(connection: Connection, record: UUID, since: datetime | None, below: int | None) -> list[Row]:
    """When (``at``) and by which user (``actor``) the record's tags were changed.

    The period begins at ``since`` and ends at the record's version ``below``. None leaves that end open.
    """
    params = {"record": record, "since": since, "below": below}
    return await (await connection.execute(_TAGGING_TIMES, params)).fetchall()


_BATCHES: Final = """
    SELECT b.id, b.kind, b.what, b.changes, b.records, b.at, b.by, b.undone_at, b.left_over,
           u.full_name AS who, v.full_name AS undone_by_name, b.undone_at IS NULL AND b.items IS NOT NULL AS undoable
    FROM crm.batches b LEFT JOIN crm.users u ON u.id = b.by LEFT JOIN crm.users v ON v.id = b.undone_by
"""
_CHANGED_RECORDS: Final = """
    SELECT i.id AS item, coalesce((SELECT record_id FROM crm.taggings t WHERE t.id = i.id), i.id) AS id
    FROM crm.batches b, jsonb_to_recordset(b.items) AS i (id uuid) WHERE b.id = %s
"""
_TAGGING_TIMES: Final = """
    SELECT l.at, l.actor
    FROM (SELECT id FROM crm.taggings WHERE record_id = %(record)s AND deleted_at IS NULL
          UNION ALL SELECT id FROM crm.taggings WHERE record_id = %(record)s AND deleted_at IS NOT NULL LIMIT 100) t,
         LATERAL (SELECT at, actor FROM crm.log WHERE record_id = t.id ORDER BY version DESC LIMIT 10) l
    WHERE l.at >= coalesce(%(since)s::timestamptz, '-infinity')
      AND l.at < coalesce((SELECT at FROM crm.log WHERE record_id = %(record)s AND version = %(below)s), 'infinity')
"""

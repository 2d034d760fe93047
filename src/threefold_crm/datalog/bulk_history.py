"""Reads bulk changes (records/batches.py) for the history pages. The caller checks the permissions.

A bulk change and its entries in the data log are written by one transaction, so they have the same time and user.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Final
from uuid import UUID

from threefold.kernel.errors import NotFound
from threefold_crm.request_context import Connection, Row


async def recent(connection: Connection, limit: int, before: UUID | None = None) -> list[Row]:
    """Bulk changes, newest first. ``before``: the last one of the previous page."""
    older = " WHERE (b.at, b.id) < (SELECT at, id FROM crm.batches WHERE id = %(before)s)" if before else ""
    statement = _BATCHES + older + " ORDER BY b.at DESC, b.id DESC LIMIT %(limit)s"
    return await (await connection.execute(statement, {"before": before, "limit": limit})).fetchall()


async def one(connection: Connection, id_: UUID) -> Row:
    row = await (await connection.execute(_BATCHES + " WHERE b.id = %s", [id_])).fetchone()
    if row is None:
        raise NotFound("bulk change not found", hint="choose one in the list of bulk changes")
    return row


async def changed_records(connection: Connection, id_: UUID) -> list[Row]:
    """The records that a bulk change changed. ``item``: the record's id, or that of its tagging."""
    return await (await connection.execute(_CHANGED_RECORDS, [id_])).fetchall()


async def at_times(connection: Connection, times: Sequence[datetime]) -> list[Row]:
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

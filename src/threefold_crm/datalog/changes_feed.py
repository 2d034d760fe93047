"""The changes feed: all changes after a cursor, in order, for integrations and webhooks.

The feed never skips a change. PostgreSQL assigns positions before the commit, so an entry can become visible after
entries with higher positions. Therefore the feed ends before the oldest running transaction: no new entry can appear
before that point. A long transaction delays the feed.
"""

from __future__ import annotations

import base64
import binascii

from threefold.kernel.errors import BadInput
from threefold_crm.model import permissions
from threefold_crm.model.permissions import Actor
from threefold_crm.request_context import Connection, Row

MAX_CHANGES = 1000
_START = (0, 0)

_SINCE = """
    SELECT kind, record_id, version, op, at, actor, device, reason, changes, tx::text AS xid, position
    FROM crm.log
    WHERE (tx, position) > (%s::text::xid8, %s) AND tx < pg_snapshot_xmin(pg_current_snapshot())
    ORDER BY tx, position LIMIT %s
"""


async def changes(connection: Connection, actor: Actor, cursor: str | None, limit: int = 100) -> tuple[list[Row], str]:
    """The changes after ``cursor``, oldest first, and the next cursor. None: start at the beginning.

    Each row has kind, record_id, version, op, at, actor, device, reason and changes. Each change appears once, and the
    changes of a record are in order.
    """
    permissions.check(actor, permissions.Permission.FEED)
    found = await connection.execute(_SINCE, (*_parse_cursor(cursor), min(max(limit, 1), MAX_CHANGES)))
    rows = await found.fetchall()
    last = (rows[-1]["xid"], rows[-1]["position"]) if rows else None
    for row in rows:
        del row["xid"], row["position"]
    return rows, cursor_of(*last) if last is not None else cursor or cursor_of(*_START)


async def latest_cursor(connection: Connection) -> str:
    """The cursor after the newest available change, for readers that want only later changes."""
    found = await connection.execute(
        "SELECT tx::text AS xid, position FROM crm.log WHERE tx < pg_snapshot_xmin(pg_current_snapshot())"
        " ORDER BY tx DESC, position DESC LIMIT 1"
    )
    row = await found.fetchone()
    return cursor_of(row["xid"], row["position"]) if row is not None else cursor_of(*_START)


def cursor_of(tx: int | str, position: int) -> str:
    return base64.urlsafe_b64encode(f"{tx}.{position}".encode()).decode().rstrip("=")


def _parse_cursor(cursor: str | None) -> tuple[str, int]:
    if cursor is None:
        return str(_START[0]), _START[1]
    try:
        text = base64.b64decode(cursor + "=" * (-len(cursor) % 4), altchars=b"-_", validate=True).decode("ascii")
        tx, position = text.split(".")
        if not (tx.isdigit() and position.isdigit() and int(tx) < 2**64 and int(position) < 2**63):
            raise ValueError
    except (ValueError, binascii.Error):
        raise BadInput(
            "invalid cursor of the changes feed", hint="use the cursor of the previous response without changes"
        ) from None
    return tx, int(position)

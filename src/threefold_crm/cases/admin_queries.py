"""Queries for the administration pages: counts, customers with access, erasures and recent changes.

Each statement reads one index range, or stops counting at `COUNT_LIMIT`. The functions do not check permissions: the
caller must do that.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final, LiteralString, NamedTuple
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import BadInput
from threefold_crm.model.list_query import PagePosition, cut, page_request
from threefold_crm.request_context import Connection, Row

COUNT_LIMIT: Final = 1000
SEARCHED_ENTRIES: Final = 2000  # log entries that are searched for one page of changes
_MAX_TX_DELAY: Final = timedelta(hours=1)
_BY_NAME: Final = "full_name"
_BY_TIME: Final = "-at"


class AdminPage(NamedTuple):
    """One page of rows. ``prev`` and ``next`` are the cursors of the previous and the next page."""

    rows: list[Row]
    prev: str | None
    next: str | None


async def figures(connection: Connection) -> Row:
    """The counts for the administrators' start page. Counts of long tables stop at `COUNT_LIMIT`."""
    return (await (await connection.execute(_FIGURES, {"many": COUNT_LIMIT})).fetchall())[0]


async def customers(
    connection: Connection, text: str = "", after: str | None = None, limit: int = 50, *, before: str | None = None
) -> AdminPage:
    """Customers with access, by name. ``text``: the beginning of the name."""
    turned = page_request(after, before, _BY_NAME)
    way, sign = turned.walk(_BY_NAME)
    cursor = await connection.execute(
        sql.SQL(_CUSTOMERS).format(way=sql.SQL(way), sign=sql.SQL(sign)),
        {
            "text": text.replace("\\", "\\\\").replace("%", r"\%").replace("_", r"\_") + "%",
            "name": turned.place.value if turned.place else None,
            "id": turned.place.id if turned.place else None,
            "limit": limit + 1,
        },
    )
    return AdminPage(
        *cut(await cursor.fetchall(), limit, turned, lambda row: PagePosition(_BY_NAME, row["full_name"], row["id"]))
    )


async def erasures(
    connection: Connection, after: str | None = None, limit: int = 50, *, before: str | None = None
) -> AdminPage:
    """The erasures, newest first: ids, times and the users who ran them."""
    turned = page_request(after, before, _BY_TIME)
    way, sign = turned.walk(_BY_TIME)
    cursor = await connection.execute(
        sql.SQL(_ERASURES).format(way=sql.SQL(way), sign=sql.SQL(sign)),
        {
            "at": turned.place.value if turned.place else None,
            "id": turned.place.id if turned.place else None,
            "limit": limit + 1,
        },
    )
    return AdminPage(
        *cut(
            await cursor.fetchall(), limit, turned, lambda row: PagePosition(_BY_TIME, row["_value"], row["contact_id"])
        )
    )


async def changes(
    connection: Connection,
    *,
    kind: str = "",
    user: UUID | None = None,
    did: str = "",
    since: datetime | None = None,
    until: datetime | None = None,
    before: str | None = None,
    limit: int = 50,
) -> tuple[list[Row], str | None]:
    """Changes to all records, newest first, with the cursor of the next page.

    ``did``: create, update, binned, restored or delete.

    The log has no index for the filters, so each page searches `SEARCHED_ENTRIES` entries. A page may therefore be
    short or empty although more pages follow.
    """
    tx, position = _parse_cursor(before)
    filters = {"kind": kind, "user": user, "did": did, "since": since, "until": until}
    bounds = {
        "from_tx": await _tx_at(connection, since - _MAX_TX_DELAY) if since else None,
        "to_tx": await _tx_at(connection, until + _MAX_TX_DELAY) if until else None,
    }
    cursor = await connection.execute(
        _CHANGES, {"tx": tx, "position": position, "looked": SEARCHED_ENTRIES, "most": limit, **filters, **bounds}
    )
    rows = await cursor.fetchall()
    entries = [row for row in rows if row["record_id"] is not None]
    if not rows:
        return [], None
    looked = rows[-1]
    last = entries[-1] if len(entries) == limit else looked
    if looked["end_of_log"] and last["position"] == looked["position"]:
        return entries, None
    return entries, f"{last['tx']}.{last['position']}"


async def authors(connection: Connection, commits: Sequence[tuple[int, str]]) -> list[Row]:
    """The ``actor``, its name (``who``) and the ``reason`` of transactions, if the data log has an entry of them.

    ``commits``: the 32-bit number of each transaction as in the WAL, and the time of its commit. The time excludes the
    entries of another server with the same number, which a logical copy keeps.
    """
    params = {"numbers": [number for number, _ in commits], "times": [at for _, at in commits]}
    return await (await connection.execute(_AUTHORS, params)).fetchall()


async def files(connection: Connection, ids: Collection[UUID]) -> Mapping[UUID, Row]:
    """The names of files and the records that they belong to. Deleted files are left out."""
    if not ids:
        return {}
    cursor = await connection.execute(
        "SELECT id, name, record_kind, record_id FROM crm.attachments WHERE id = ANY(%s)", [list(ids)]
    )
    return {row["id"]: row for row in await cursor.fetchall()}


async def waiting(connection: Connection) -> Mapping[UUID, Row]:
    """The numbers of waiting deliveries and dead letters of each webhook."""
    rows = await (await connection.execute(_WAITING)).fetchall()
    return {row["webhook_id"]: row for row in rows}


async def _tx_at(connection: Connection, moment: datetime) -> str | None:
    """The first transaction in the log that began at ``moment`` or later.

    The log has no index by time, because it would slow down every import. The log is ordered by transaction id, which
    is almost the order of time: a transaction gets its id within `_MAX_TX_DELAY` of its start. One statement finds the
    position by binary search. The caller must extend its time range by `_MAX_TX_DELAY`.
    """
    row = (await (await connection.execute(_TX_AT, {"moment": moment})).fetchall())[0]
    return None if row["tx"] is None else str(row["tx"])


def _parse_cursor(before: str | None) -> tuple[str | None, int | None]:
    if not before:
        return None, None
    tx, _, position = before.partition(".")
    good = all(part.isascii() and part.isdigit() and len(part) < 19 for part in (tx, position))
    if not good:
        raise BadInput("invalid cursor", hint="start with the newest changes")
    return tx, int(position)


_FIGURES: Final = """
    SELECT
        (SELECT count(*) FROM crm.users WHERE role <> 'customer' AND active AND deleted_at IS NULL) AS staff,
        (SELECT count(*) FROM crm.users WHERE role = 'administrator' AND active AND deleted_at IS NULL)
            AS administrators,
        (SELECT count(*) FROM (SELECT FROM crm.users WHERE role = 'customer' AND deleted_at IS NULL LIMIT %(many)s) s)
            AS customers,
        (SELECT count(*) FROM crm.teams WHERE deleted_at IS NULL) AS teams,
        (SELECT count(*) FROM (SELECT FROM crm.products WHERE deleted_at IS NULL LIMIT %(many)s) s) AS products,
        (SELECT count(*) FROM crm.policies WHERE deleted_at IS NULL) AS policies,
        (SELECT count(*) FROM crm.webhooks) AS webhooks,
        (SELECT count(*) FROM crm.webhooks WHERE NOT active) AS paused,
        (SELECT count(*) FROM (SELECT FROM crm.deliveries WHERE status = 'dead' LIMIT %(many)s) s) AS dead,
        (SELECT count(*) FROM (SELECT FROM crm.erasures LIMIT %(many)s) s) AS erasures
"""
_CUSTOMERS: Final[LiteralString] = """
    SELECT id, full_name, email, active, contact_id, version FROM crm.users
    WHERE role = 'customer' AND deleted_at IS NULL AND full_name ILIKE %(text)s
      AND (%(name)s::text IS NULL OR (full_name, id) {sign} (%(name)s::text, %(id)s::uuid))
    ORDER BY full_name {way}, id {way} LIMIT %(limit)s
"""
_ERASURES: Final[LiteralString] = """
    SELECT e.contact_id, e.at, e.at::text AS _value, e.reason, e.records, e.remaining, u.full_name AS who
    FROM crm.erasures e LEFT JOIN crm.users u ON u.id = e.by
    WHERE %(at)s::timestamptz IS NULL OR (e.at, e.contact_id) {sign} (%(at)s::timestamptz, %(id)s::uuid)
    ORDER BY e.at {way}, e.contact_id {way} LIMIT %(limit)s
"""
# The result also contains the last searched row, without its record, because the next page continues from there.
_CHANGES: Final = """
    WITH looked AS MATERIALIZED (
        SELECT kind, record_id, version, op, at, actor, reason, changes, salt IS NULL AS erased,
               CASE WHEN op <> 'update' OR NOT coalesce(changes ? 'deleted_at', false) THEN op
                    WHEN changes -> 'deleted_at' ->> 1 IS NULL THEN 'restored' ELSE 'binned' END AS did,
               tx::text AS tx, position, row_number() OVER (ORDER BY l.tx DESC, position DESC) AS number
        FROM crm.log l
        WHERE (%(tx)s::text IS NULL OR (l.tx, position) < (%(tx)s::text::xid8, %(position)s::bigint))
          AND (%(from_tx)s::text IS NULL OR l.tx >= %(from_tx)s::text::xid8)
          AND (%(to_tx)s::text IS NULL OR l.tx < %(to_tx)s::text::xid8)
        ORDER BY l.tx DESC, position DESC LIMIT %(looked)s
    ), wanted AS (
        SELECT * FROM looked
        WHERE (%(kind)s = '' OR kind = %(kind)s) AND (%(user)s::uuid IS NULL OR actor = %(user)s)
          AND (%(did)s = '' OR did = %(did)s)
          AND (%(since)s::timestamptz IS NULL OR at >= %(since)s)
          AND (%(until)s::timestamptz IS NULL OR at < %(until)s)
        ORDER BY number LIMIT %(most)s
    ), shown AS (
        SELECT * FROM wanted
        UNION ALL
        SELECT NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, tx, position, number FROM looked
        WHERE number = (SELECT max(number) FROM looked)
    )
    SELECT s.*, u.full_name AS who, (SELECT count(*) FROM looked) < %(looked)s AS end_of_log
    FROM shown s LEFT JOIN crm.users u ON u.id = s.actor ORDER BY s.number, s.record_id NULLS LAST
"""
_AUTHORS: Final = """
    SELECT c.transaction, l.actor, l.reason, u.full_name AS who
    FROM unnest(%(numbers)s::bigint[], %(times)s::timestamptz[]) AS c (transaction, at),
         (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS newest) n,
         LATERAL (SELECT at, actor, reason FROM crm.log
                  WHERE tx = greatest(newest - ((newest - c.transaction) & 4294967295), 0)::text::xid8
                  ORDER BY position DESC LIMIT 1) l
         LEFT JOIN crm.users u ON u.id = l.actor
    WHERE l.at BETWEEN c.at - interval '1 day' AND c.at + interval '1 second'
"""
_TX_AT: Final = """
    WITH RECURSIVE search (low, high) AS (
        SELECT (SELECT l.tx::text::bigint FROM crm.log l ORDER BY l.tx, position LIMIT 1),
               (SELECT l.tx::text::bigint + 1 FROM crm.log l ORDER BY l.tx DESC, position DESC LIMIT 1)
        UNION ALL
        SELECT CASE WHEN reached THEN low ELSE middle + 1 END, CASE WHEN reached THEN middle ELSE high END
        FROM search, LATERAL (SELECT (low + high) / 2 AS middle) m, LATERAL (
            SELECT coalesce((SELECT at >= %(moment)s FROM crm.log WHERE tx >= middle::text::xid8
                             ORDER BY tx, position LIMIT 1), true) AS reached) r
        WHERE low < high
    ) SELECT high AS tx FROM search ORDER BY high - low LIMIT 1
"""
_WAITING: Final = """
    SELECT webhook_id, count(*) FILTER (WHERE status = 'waiting') AS waiting,
           count(*) FILTER (WHERE status = 'dead') AS dead
    FROM (SELECT webhook_id, status FROM crm.deliveries WHERE status = 'waiting'
          UNION ALL SELECT webhook_id, status FROM crm.deliveries WHERE status = 'dead') d GROUP BY webhook_id
"""

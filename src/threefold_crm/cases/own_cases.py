"""A customer's view of their cases: one list of all cases, and the conversation of one case.

Queries and requests are two tables, but customers see them as one list. Both statements return only rows of the
customer's own contact, and leave out internal notes.
"""

from __future__ import annotations

from typing import Final, LiteralString, NamedTuple
from uuid import UUID

from psycopg import sql

from threefold_crm.model.list_query import PagePosition, cut, page_request
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import RecordType
from threefold_crm.records import conversations
from threefold_crm.request_context import Connection, Row
from threefold_crm.sql.repository import PUBLIC_MESSAGE

_MAX_MESSAGES: Final = 500


_SORT: Final = "-updated_at"


class CustomerCasesPage(NamedTuple):
    """One page of cases. ``prev`` and ``next``: the cursors of the previous and the next page, or None."""

    rows: list[Row]
    prev: str | None
    next: str | None


# Each branch of the UNION reads only its newest rows, with the index on (contact_id, updated_at, id).
_BRANCH: Final[LiteralString] = """
    (SELECT '{kind}' AS kind_name, id, number, subject, status, product_id, created_at, updated_at,
            first_response_due_at, first_responded_at, resolution_due_at, resolved_at, satisfaction
     FROM crm.{kind}
     WHERE contact_id = %(contact)s AND deleted_at IS NULL AND merged_into_id IS NULL
       AND (%(at)s::timestamptz IS NULL OR (updated_at, id) {sign} (%(at)s, %(id)s::uuid))
     ORDER BY updated_at {way}, id {way} LIMIT %(limit)s)
"""
_PAGE: Final[LiteralString] = """
    SELECT own.*, products.name AS product FROM ({queries} UNION ALL {requests}) own
    LEFT JOIN crm.products ON products.id = own.product_id
    ORDER BY own.updated_at {way}, own.id {way} LIMIT %(limit)s
""".replace("{queries}", _BRANCH.replace("{kind}", "queries")).replace(
    "{requests}", _BRANCH.replace("{kind}", "requests")
)
# Messages of the customer have the direction "in": written by the customer's user, or logged by an employee.
# Those of a person in Cc or of the case's former customer have a ``sender``.
_CONVERSATION: Final = sql.SQL(
    "SELECT said.id, said.body, said.channel, said.direction, said.created_at, users.full_name AS who, users.role,"
    " (SELECT coalesce(nullif(m.sender, ''), 'Another person') FROM crm.incoming_mail m"
    "  WHERE m.interaction_id = said.id AND m.contact_id <> said.contact_id"
    "  UNION ALL SELECT 'Another person' WHERE users.contact_id <> said.contact_id LIMIT 1) AS sender"
    " FROM (SELECT * FROM crm.interactions WHERE {column} = %(id)s AND contact_id = %(contact)s AND deleted_at IS NULL"
    "       AND {public}) said LEFT JOIN crm.users ON users.id = said.created_by"
    " ORDER BY said.created_at DESC, said.id DESC LIMIT %(limit)s"
)
_OTHER_REPORTER: Final = "SELECT FROM crm.users WHERE id = %(created_by)s AND contact_id <> %(contact_id)s"


async def page(
    connection: Connection, actor: Actor, *, after: str | None = None, before: str | None = None, limit: int = 30
) -> CustomerCasesPage:
    """The customer's cases, newest first."""
    turned = page_request(after, before, _SORT)
    way, sign = turned.walk(_SORT)
    params = {
        "contact": actor.contact,
        "at": turned.place.value if turned.place else None,
        "id": turned.place.id if turned.place else None,
        "limit": limit + 1,
    }
    statement = sql.SQL(_PAGE).format(way=sql.SQL(way), sign=sql.SQL(sign))
    rows = await (await connection.execute(statement, params)).fetchall()
    return CustomerCasesPage(
        *cut(rows, limit, turned, lambda row: PagePosition(_SORT, row["updated_at"].isoformat(), row["id"]))
    )


async def reporter(connection: Connection, case: Row) -> str:
    """What the customer's page calls the author of a case's description, who can be its former customer."""
    cursor = await connection.execute(_OTHER_REPORTER, case)
    return "Another person" if cursor.rowcount else "You"


async def conversation(connection: Connection, actor: Actor, kind: RecordType, id_: UUID) -> list[Row]:
    """The newest `_MAX_MESSAGES` messages of a case, oldest first."""
    statement = _CONVERSATION.format(column=sql.Identifier(f"{kind.one}_id"), public=sql.SQL(PUBLIC_MESSAGE))
    params = {"id": id_, "contact": actor.contact, "limit": _MAX_MESSAGES}
    rows = await (await connection.execute(statement, params)).fetchall()
    return await conversations.with_merged(connection, kind, id_, rows)

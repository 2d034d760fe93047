"""Reads the list of incoming messages, for the pages."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final
from uuid import UUID

from threefold.kernel.errors import NotFound
from threefold_crm.model.list_query import PagePosition, cut, page_request
from threefold_crm.request_context import Connection, Row

PAGE_SIZE: Final = 50
MAX_COUNT: Final = 1000
NO_TEXT: Final = "(no text)"  # the text of an answer that has none
_PIECE_SIZE: Final = 2**20
_SORT: Final = "-filed_at"

_DETAILS: Final = """
    SELECT coalesce(interaction_id, record_id) AS id, sender, sender_name, quoted, warning, mailer, cc,
           contact_id, coalesce(reply_to, '{}') AS reply_to, id AS mail_id, raw IS NOT NULL AS has_source,
           html_digest, forwarded_by, via
    FROM crm.incoming_mail
    WHERE (interaction_id = ANY(%(ids)s) AND outcome IN ('answer', 'note'))
       OR (record_id = ANY(%(ids)s) AND outcome = 'issue')
"""
_PAGE: Final = """
    SELECT id, arrived_at, filed_at, outcome, category, reason, sender, sender_name, subject, preview, record_kind,
           record_id, raw IS NOT NULL AND outcome IN ('set aside', 'dismissed') AS can_be_filed, list_name,
           EXISTS (SELECT FROM crm.users u WHERE lower(u.email) = sender AND role <> 'customer' AND active
                   AND deleted_at IS NULL)
               OR forwarded_by <> '' AND forwarded_by = sender AS is_from_employee
    FROM crm.incoming_mail
    WHERE {which} AND (%(at)s::timestamptz IS NULL OR (filed_at, id) {operator} (%(at)s::timestamptz, %(id)s))
    ORDER BY filed_at {direction}, id {direction} LIMIT %(limit)s
"""
# In pieces, because libpq keeps a buffer of the largest row for as long as the connection lives.
_SOURCE: Final = """
    SELECT substring(raw FROM start FOR %(piece)s) AS piece
    FROM crm.incoming_mail, generate_series(1, octet_length(raw), %(piece)s::integer) start
    WHERE id = %(id)s ORDER BY start
"""
_FORWARDED: Final = "SELECT sender FROM crm.incoming_mail WHERE id = %s AND forwarded_by NOT IN ('', sender)"
_MAILBOX: Final = """
    SELECT *, extract(epoch FROM now() - greatest(checked_at, failed_at))::float8 AS silent_s FROM crm.mailboxes
    ORDER BY coalesce(greatest(checked_at, failed_at), now()) DESC LIMIT 1
"""


def digest_of(text: str) -> bytes:
    """A hash of the words of a text. It shows whether a record still has the text of its message."""
    return hashlib.sha256(" ".join((text or NO_TEXT).split()).encode()).digest()


async def details_of(connection: Connection, ids: Iterable[UUID]) -> dict[UUID, Row]:
    """The addresses, quoted text and warning of the messages that came by e-mail. Only employees may see them.

    ``ids``: of interactions, and of cases for their first message.
    """
    cursor = await connection.execute(_DETAILS, {"ids": list(ids)})
    return {row["id"]: row for row in await cursor.fetchall()}


async def page(
    connection: Connection, after: str | None, before: str | None, *, set_aside: bool
) -> tuple[list[Row], str | None, str | None]:
    """One page of messages, newest first, and the cursors of the previous and the next page."""
    wanted = page_request(after, before, _SORT)
    direction, operator = wanted.walk(_SORT)
    which = "outcome = 'set aside'" if set_aside else "outcome <> 'erased'"
    at, id_ = (wanted.place.value, wanted.place.id) if wanted.place else (None, None)
    statement = _PAGE.format(which=which, operator=operator, direction=direction).encode()
    rows = await (await connection.execute(statement, {"at": at, "id": id_, "limit": PAGE_SIZE + 1})).fetchall()
    return cut(rows, PAGE_SIZE, wanted, lambda row: PagePosition(_SORT, row["filed_at"].isoformat(), row["id"]))


async def count_set_aside(connection: Connection) -> int:
    """The number of messages that are set aside, up to MAX_COUNT."""
    cursor = await connection.execute("SELECT FROM crm.incoming_mail WHERE outcome = 'set aside' LIMIT %s", [MAX_COUNT])
    return cursor.rowcount


async def mailbox_state(connection: Connection) -> Row | None:
    """The mailbox that was read last. ``silent_s``: the time since a reader reported on it."""
    return await (await connection.execute(_MAILBOX)).fetchone()


async def source_of(connection: Connection, id_: UUID) -> bytes:
    """The message as it arrived. Raises NotFound."""
    rows = await (await connection.execute(_SOURCE, {"id": id_, "piece": _PIECE_SIZE}, binary=True)).fetchall()
    if not rows:
        raise NotFound("the CRM has no copy of this message", hint="open it in the mailbox")
    return b"".join(row["piece"] for row in rows)


async def forwarded_author(connection: Connection, id_: UUID) -> str:
    """The address of the author, if the source of the message is an employee's forward; otherwise empty."""
    row = await (await connection.execute(_FORWARDED, [id_])).fetchone()
    return row["sender"] if row else ""

"""Full-text search over all record types.

A record matches if each word of the query is a word, or the beginning of a word, in the record. Case and accents are
ignored. Each record type has its own full-text index. At most `_MAX_CANDIDATES` matches of each type are ranked, so a
frequent word costs no more than a rare one. An issue also matches by its number, and a contact by a telephone number in
any spelling. Records with exactly that number come first, then those whose title starts with the query, then the most
recently changed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, LiteralString
from uuid import UUID

from psycopg import sql

from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES, CUSTOMER_READABLE, RECORD_TYPES, RecordType
from threefold_crm.request_context import Connection
from threefold_crm.sql import matching, repository
from threefold_crm.sql.matching import SqlCondition

_MAX_CANDIDATES = 200  # for each record type
_DETAILS: Final[dict[str, LiteralString]] = {
    "accounts": "concat_ws(', ', nullif(city, ''), nullif(country, ''))",
    "contacts": "coalesce(nullif(email, ''), phone)",
    "products": "sku",
    "queries": "status",
    "requests": "status",
    "tasks": "CASE WHEN done_at IS NULL THEN 'to do' ELSE 'done' END",
    "deals": "stage",
}


@dataclass(frozen=True, slots=True)
class Hit:
    kind: str
    id: UUID
    title: str
    detail: str
    number: int | None  # of an issue


async def search(connection: Connection, actor: Actor, text: str, limit: int = 20) -> list[Hit]:
    """The best matches first. Text without a letter or digit matches nothing."""
    text = text.replace("\0", " ")
    parts = [
        _select_for(kind, text, matching.some_ids(kind, text, repository.scope(actor, kind), _MAX_CANDIDATES))
        for kind in RECORD_TYPES.values()
        if kind.searched and (not actor.is_customer or kind.owner or kind.name in CUSTOMER_READABLE)
    ]
    return await _best(connection, parts, text, limit)


async def search_deleted(connection: Connection, text: str, limit: int) -> list[Hit]:
    """Search the recently deleted records. The caller checks that the user is an employee."""
    text = text.replace("\0", " ")
    kinds = [kind for kind in RECORD_TYPES.values() if kind.searched]
    parts = [_select_for(kind, text, matching.deleted_ids(kind, text, _MAX_CANDIDATES)) for kind in kinds]
    return await _best(connection, parts, text, limit)


async def _best(connection: Connection, parts: list[SqlCondition], text: str, limit: int) -> list[Hit]:
    statement = matching.filled(
        "SELECT kind, id, title, detail, number FROM ({parts}) found"
        " ORDER BY is_number DESC, starts_with(crm.plain(title), crm.plain({text})) DESC, updated_at DESC, id"
        " LIMIT {limit}",
        parts=matching.joined_by(" UNION ALL ", parts),
        text=matching.parameter(text),
        limit=matching.parameter(limit),
    )
    cursor = await connection.execute(statement.text, statement.params)
    return [Hit(**row) for row in await cursor.fetchall()]


def _select_for(kind: RecordType, text: str, ids: SqlCondition) -> SqlCondition:
    return matching.filled(
        "(SELECT {kind} AS kind, id, {title} AS title, {detail}::text AS detail, updated_at, {is_number} AS is_number,"
        " {number} AS number FROM {table} WHERE id = ANY(ARRAY({ids})))",
        kind=sql.Literal(kind.name),
        title=sql.Identifier(kind.title),
        detail=sql.SQL(_DETAILS[kind.name]),
        is_number=matching.whole_number(kind, text),
        number=sql.SQL("number" if kind.name in CASES else "NULL::integer"),
        table=repository.table(kind.name),
        ids=ids,
    )

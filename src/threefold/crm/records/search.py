"""Full-text search over all record types.

A record matches if each word of the query is a word, or the beginning of a word, in the record. Case and accents are
ignored. Each record type has its own full-text index. At most `_MAX_CANDIDATES` matches of each type are ranked, so a
frequent word costs no more than a rare one. Records whose title starts with the query come first, then the most
recently changed ones.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any
from uuid import UUID

from psycopg import sql

from threefold.crm.model.actor import Actor
from threefold.crm.model.record_types import CUSTOMER_READABLE, RECORD_TYPES, RecordType
from threefold.crm.request_context import Connection
from threefold.crm.sql import repository

_MAX_CANDIDATES = 200  # for each record type


@dataclass(frozen=True, slots=True)
class Hit:
    kind: str
    id: UUID
    title: str
    detail: str


async def search(connection: Connection, actor: Actor, text: str, limit: int = 20) -> list[Hit]:
    """The best matches first. Text without a letter or digit matches nothing."""
    parts, params = [], []
    for kind in RECORD_TYPES.values():
        if not kind.searched or (actor.is_customer and not kind.owner and kind.name not in CUSTOMER_READABLE):
            continue
        scope = repository.scope(actor, kind)
        parts.append(_select_for(kind).format(scope=scope.text))
        params += [text, *scope.params, _MAX_CANDIDATES]
    statement = sql.SQL(
        "SELECT kind, id, title, detail FROM ({}) found"
        " ORDER BY starts_with(crm.plain(title), crm.plain(%s)) DESC, updated_at DESC, id LIMIT %s"
    ).format(sql.SQL(" UNION ALL ").join(parts))
    # Not prepared: the best plan depends on how frequent the words are.
    cursor = await connection.execute(statement, [*params, text, limit], prepare=False)
    return [Hit(row["kind"], row["id"], row["title"], row["detail"]) for row in await cursor.fetchall()]


@lru_cache
def _select_for(kind: RecordType) -> Any:
    details = {
        "accounts": "concat_ws(', ', nullif(city, ''), nullif(country, ''))",
        "contacts": "concat_ws(' · ', nullif(email, ''), nullif(phone, ''))",
        "products": "sku",
        "queries": "status",
        "requests": "status",
        "tasks": "CASE WHEN done_at IS NULL THEN 'to do' ELSE 'done' END",
        "deals": "stage",
    }
    return _Template(
        f"(SELECT '{kind.name}' AS kind, id, {kind.title} AS title, {details[kind.name]}::text AS detail, updated_at"  # noqa: S608 - constants
        f" FROM crm.{kind.name} WHERE {{words}} @@ crm.asked_words(%s) AND deleted_at IS NULL AND {{scope}} LIMIT %s)",
        repository.words(kind),
    )


@dataclass(frozen=True, slots=True)
class _Template:
    text: str
    words: sql.Composable

    def format(self, *, scope: sql.Composable) -> sql.Composable:
        return sql.SQL(self.text).format(words=self.words, scope=scope)

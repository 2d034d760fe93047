"""Queries for the pages: titles of referenced records, related records, conversations and board columns.

They complement the lists and single records of records/service.py. Each statement scans one index (003-indexes.sql,
020-pages.sql), so its cost does not depend on the size of the database. These functions check no permissions: the
caller does so with model/permissions.py, and does not call them for customers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import NotFound
from threefold_crm.clocks import case_states
from threefold_crm.model.list_query import Filter, ListQuery
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES, COMMON_FIELDS, LINKABLE, RECORD_TYPES, FieldType, RecordType
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, Row
from threefold_crm.sql.repository import flat, table

Titles = dict[UUID, str]

# The related records on the page of a record: (record type, column that refers to the record).
RELATED_TYPES: Final[Mapping[str, tuple[tuple[str, str], ...]]] = {
    "accounts": (
        ("contacts", "account_id"),
        ("queries", "account_id"),
        ("requests", "account_id"),
        ("deals", "account_id"),
    ),
    "contacts": (("queries", "contact_id"), ("requests", "contact_id"), ("deals", "contact_id")),
    "products": (("prices", "product_id"), ("queries", "product_id"), ("requests", "product_id")),
    "queries": (("queries", "merged_into_id"),),
    "requests": (("requests", "merged_into_id"),),
    "teams": (("users", "team_id"), ("queries", "team_id"), ("requests", "team_id")),
    "tags": (("taggings", "tag_id"),),
}
# Affiliations are shown at the account and at the contact: (column of this record, column of the other one).
_AFFILIATION_COLUMNS: Final = {"accounts": ("account_id", "contact_id"), "contacts": ("contact_id", "account_id")}
MAX_COUNT: Final = 1000


@dataclass(frozen=True, slots=True)
class RelatedRecords:
    """Related records of one type. ``more``: there are further ones."""

    kind: RecordType
    column: str
    rows: Sequence[Row]
    more: bool


@dataclass(frozen=True, slots=True)
class Customer:
    """The customer of a case. ``others``: further open cases, each with its type. ``more``: that list is cut."""

    contact: Row
    erased: bool
    others: Sequence[tuple[str, Row]]
    more: bool


@dataclass(frozen=True, slots=True)
class BoardColumn:
    """One column of a board. ``count`` stops at `MAX_COUNT`."""

    value: str
    count: int
    rows: Sequence[Row]


async def titles(connection: Connection, wanted: Mapping[str, Iterable[UUID]]) -> Titles:
    """The titles of records, by id, including deleted ones. ``wanted``: ids by record type. Runs one statement."""
    parts, params = [], list[Any]()
    for name, ids in sorted(wanted.items()):  # sorted, so that the same types give the same prepared statement
        kind = RECORD_TYPES.get(name)
        found = None if kind is None else kind.field(kind.title)
        if kind is None or found is None or found.type is FieldType.ID or not (several := list(set(ids))):
            continue
        parts.append(
            sql.SQL("SELECT id, {}left({}, 200) AS title FROM {} WHERE id = ANY(%s)").format(
                sql.SQL("'#' || number || ' ' || " if name in CASES else ""),
                sql.Identifier(kind.title),
                table(kind.name),
            )
        )
        params.append(several)
    if not parts:
        return {}
    rows = await (await connection.execute(sql.SQL(" UNION ALL ").join(parts), params)).fetchall()
    return {row["id"]: row["title"] for row in rows}


def referred(kind: RecordType, rows: Iterable[Mapping[str, Any]]) -> dict[str, set[UUID]]:
    """The ids that the rows refer to, by record type."""
    found: dict[str, set[UUID]] = {}
    for row in rows:
        for field in (*kind.fields, *COMMON_FIELDS):
            value = row.get(field.name)
            if value is None or field.name == "id":
                continue
            if field.type is FieldType.IDS:
                found.setdefault(field.refers, set()).update(value)
            elif field.name == "record_id":
                found.setdefault(str(row.get("record_kind")), set()).add(value)
            elif field.name == "merged_into_id":
                found.setdefault(kind.name, set()).add(value)
            elif field.type is FieldType.ID and field.refers in RECORD_TYPES:
                found.setdefault(field.refers, set()).add(value)
    return found


async def titles_in(connection: Connection, kind: RecordType, rows: Iterable[Mapping[str, Any]]) -> Titles:
    """The titles of all records that the rows refer to."""
    return await titles(connection, referred(kind, rows))


async def staff(connection: Connection) -> list[Row]:
    """The active employees and administrators, to choose an assignee from."""
    query = (
        "SELECT id, full_name, email, team_id, role, active FROM crm.users WHERE role <> 'customer'"
        " AND deleted_at IS NULL ORDER BY full_name, id LIMIT 1000"
    )
    return [row for row in await (await connection.execute(query)).fetchall() if row["active"]]


async def small(connection: Connection, kind: RecordType) -> list[tuple[UUID, str]]:
    """All records of a type with few records (teams, tags), for a selection list."""
    return [
        (row["id"], row["title"]) for row in await (await connection.execute(_title_list_statement(kind))).fetchall()
    ]


@lru_cache
def _title_list_statement(kind: RecordType) -> sql.SQL:
    statement = sql.SQL("SELECT id, {0} AS title FROM {1} WHERE deleted_at IS NULL ORDER BY {0}, id LIMIT 500")
    return flat(statement.format(sql.Identifier(kind.title), table(kind.name)))


async def related_records(
    connection: Connection, actor: Actor, kind: RecordType, id_: UUID, limit: int = 6
) -> list[RelatedRecords]:
    """The related records of a record, the newest ones of each type."""
    wanted = list(RELATED_TYPES.get(kind.name, ()))
    if kind.name in _AFFILIATION_COLUMNS:
        wanted.append(("affiliations", _AFFILIATION_COLUMNS[kind.name][0]))
    if kind.name in LINKABLE and kind.name != "tasks":
        wanted.append(("tasks", "record_id"))
    several = []
    for name, column in wanted:
        query = ListQuery((Filter(column, "eq", id_),), RECORD_TYPES[name].sort, None, limit)
        several.append((RECORD_TYPES[name], query))
    found = await records.pages(connection, actor, several)
    return [
        RelatedRecords(RECORD_TYPES[name], column, each.rows, each.next is not None)
        for (name, column), each in zip(wanted, found, strict=True)
    ]


async def contact_of(connection: Connection, actor: Actor, case: Row) -> Row | None:
    """The contact of a case, also from the recycle bin. None if it does not exist."""
    try:
        return await records.get(connection, actor, RECORD_TYPES["contacts"], case["contact_id"], deleted=True)
    except NotFound:
        return None


async def customer_of(connection: Connection, actor: Actor, case: Row, limit: int = 3) -> Customer | None:
    """The customer of a case, with the other open cases that changed last."""
    contact = await contact_of(connection, actor, case)
    if contact is None:
        return None
    erasure = await connection.execute("SELECT FROM crm.erasures WHERE contact_id = %s", [contact["id"]])
    several = []
    for name in CASES:
        is_open = Filter("status", "in", (*case_states.running(name), case_states.WAITING))
        filters = (Filter("contact_id", "eq", contact["id"]), Filter("id", "ne", case["id"]), is_open)
        several.append((RECORD_TYPES[name], ListQuery(filters, "-updated_at", None, limit + 1)))
    found = await records.pages(connection, actor, several)
    others = [(name, row) for name, page in zip(CASES, found, strict=True) for row in page.rows]
    others.sort(key=lambda other: other[1]["updated_at"], reverse=True)
    return Customer(contact, erasure.rowcount > 0, others[:limit], len(others) > limit)


def other_end(kind: RecordType) -> str:
    """The column of an affiliation that refers to the other side, as seen from ``kind``."""
    return _AFFILIATION_COLUMNS.get(kind.name, ("", ""))[1]


async def conversation(connection: Connection, kind: RecordType, id_: UUID, limit: int = 200) -> list[Row]:
    """The latest interactions of a case or contact, in chronological order, with the names of their authors."""
    column = {"queries": "query_id", "requests": "request_id", "contacts": "contact_id"}[kind.name]
    statement = sql.SQL(
        "SELECT * FROM (SELECT i.id, i.channel, i.direction, i.internal OR i.channel = 'note' AS internal, i.body,"
        " i.created_at, i.query_id, i.request_id, i.contact_id, u.full_name AS author FROM crm.interactions i"
        " LEFT JOIN crm.users u ON u.id = i.created_by"
        " WHERE i.{} = %s AND i.deleted_at IS NULL ORDER BY i.created_at DESC, i.id DESC LIMIT %s) AS last"
        " ORDER BY created_at, id"
    ).format(sql.Identifier(column))
    return await (await connection.execute(statement, [id_, limit])).fetchall()


async def tags_of(connection: Connection, id_: UUID) -> tuple[list[Row], list[tuple[UUID, str]]]:
    """The tags of a record, and all existing tags, in one round trip."""
    query = (
        "SELECT g.id, g.version, t.id AS tag_id, t.name, t.colour FROM crm.taggings g"
        " JOIN crm.tags t ON t.id = g.tag_id"
        " WHERE g.record_id = %s AND g.deleted_at IS NULL AND t.deleted_at IS NULL ORDER BY t.name"
    )
    async with connection.pipeline():
        assigned = await connection.execute(query, [id_])
        available = await connection.execute(_title_list_statement(RECORD_TYPES["tags"]))
    return await assigned.fetchall(), [(row["id"], row["title"]) for row in await available.fetchall()]


async def find_tag(connection: Connection, name: str) -> UUID | None:
    query = "SELECT id FROM crm.tags WHERE lower(name) = lower(%s) AND deleted_at IS NULL"
    rows = await (await connection.execute(query, [name])).fetchall()
    return rows[0]["id"] if rows else None


async def last_merge(connection: Connection, kept: UUID, dropped: UUID) -> UUID | None:
    """The id of the latest merge of these two records, to undo it."""
    query = "SELECT id FROM crm.merges WHERE kept_id = %s AND dropped_id = %s ORDER BY at DESC, id DESC LIMIT 1"
    rows = await (await connection.execute(query, [kept, dropped])).fetchall()
    return rows[0]["id"] if rows else None


async def board_column(
    connection: Connection, actor: Actor, kind: RecordType, value: str, *, mine: bool, limit: int = 30
) -> BoardColumn:
    """One column of a board: its newest records and their total number."""
    column = "stage" if kind.name == "deals" else "status"
    filters = [Filter(column, "eq", value)]
    if mine and actor.user is not None:
        filters.append(Filter("owner_id" if kind.name == "deals" else "assignee_id", "eq", actor.user))
    found = await records.page(connection, actor, kind, ListQuery(tuple(filters), "-updated_at", None, limit))
    if found.next is None:
        return BoardColumn(value, len(found.rows), found.rows)
    assigned = sql.SQL(" AND {} = %s").format(sql.Identifier(filters[1].field)) if len(filters) > 1 else sql.SQL("")
    statement = sql.SQL(
        "SELECT count(*) AS number FROM (SELECT FROM {} WHERE deleted_at IS NULL AND {} = %s{} LIMIT %s) AS found"
    ).format(table(kind.name), sql.Identifier(column), assigned)
    params = [value, *(one.value for one in filters[1:]), MAX_COUNT]
    counted = await (await connection.execute(statement, params)).fetchone()
    return BoardColumn(value, counted["number"] if counted else len(found.rows), found.rows)


async def users(connection: Connection) -> list[Row]:
    """All employees and administrators, active or not, with the names of their teams."""
    query = (
        "SELECT u.id, u.full_name, u.email, u.role, u.active, u.version, t.name AS team FROM crm.users u"
        " LEFT JOIN crm.teams t ON t.id = u.team_id WHERE u.role <> 'customer' AND u.deleted_at IS NULL"
        " ORDER BY u.full_name, u.id LIMIT 1000"
    )
    return await (await connection.execute(query)).fetchall()

"""The SQL statements for records, generated from the table of record types.

User input is passed as parameters only, never as statement text; table and column names come from
model/record_types.py. Each statement that reads or changes records for an actor contains the condition of `scope`, so
that customers reach only their own rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final, LiteralString
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import NotFound
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.field_validation import nullable
from threefold_crm.model.list_query import Filter, ListQuery, PagePosition
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import (
    COMMON_FIELDS,
    CUSTOMER_READABLE,
    LINKABLE,
    MERGEABLE,
    RECORD_TYPES,
    Field,
    FieldType,
    RecordType,
)
from threefold_crm.request_context import Connection, RecordChange, Row, Tx
from threefold_crm.sql import matching
from threefold_crm.sql.locks import RANK
from threefold_crm.sql.matching import SqlCondition

# Records that are deleted and restored together with their parent: (record type, column that refers to the parent).
CHILDREN: Final[Mapping[str, tuple[tuple[str, str], ...]]] = {
    "accounts": (("affiliations", "account_id"), ("deals", "account_id"), ("notes", "account_id")),
    "contacts": (("affiliations", "contact_id"),),
    "products": (("prices", "product_id"),),
    "queries": (("interactions", "query_id"),),
    "requests": (("interactions", "request_id"),),
    "tags": (("taggings", "tag_id"),),
}
# The interactions that their contact may read: the messages of its own cases, without notes. What employees log about
# a contact belongs to no case. A note is private even if it is not marked as internal.
PUBLIC_MESSAGE: Final = """NOT internal AND channel <> 'note' AND contact_id = coalesce(
    (SELECT q.contact_id FROM crm.queries q WHERE q.id = query_id),
    (SELECT s.contact_id FROM crm.requests s WHERE s.id = request_id))"""
_SQL_OPERATORS: Final[dict[str, LiteralString]] = {
    "eq": "=",
    "ne": "IS DISTINCT FROM",
    "lt": "<",
    "le": "<=",
    "gt": ">",
    "ge": ">=",
}


def children(kind: RecordType) -> Iterable[tuple[RecordType, str]]:
    """The record types that are deleted with a record of this type, each with the column that refers to it.

    These include the tags and tasks of every record type that can have them.
    """
    for name, column in CHILDREN.get(kind.name, ()):
        yield RECORD_TYPES[name], column
    if kind.name in LINKABLE:
        yield RECORD_TYPES["taggings"], "record_id"
        if kind.name != "tasks":
            yield RECORD_TYPES["tasks"], "record_id"


@lru_cache
def table(name: str) -> sql.Identifier:
    return sql.Identifier("crm", name)


@lru_cache
def columns(kind: RecordType) -> tuple[Field, ...]:
    return (*COMMON_FIELDS, *kind.fields)


def flat(composed: sql.Composed) -> sql.SQL:
    """Render a composed statement as one string, so that later statements can include it without composing it again."""
    return sql.SQL(composed.as_string(None))


@lru_cache
def selected(kind: RecordType) -> sql.SQL:
    return flat(sql.SQL(", ").join(sql.Identifier(field.name) for field in columns(kind)))


@lru_cache
def as_json(kind: RecordType) -> sql.SQL:
    """Like `selected`, for JSON that PostgreSQL generates: times are in UTC and end with Z."""
    columns_as_json = sql.SQL(", ").join(
        sql.SQL("""to_char({0} AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') AS {0}""").format(
            sql.Identifier(field.name)
        )
        if field.type is FieldType.TIME
        else sql.Identifier(field.name)
        for field in columns(kind)
    )
    return flat(columns_as_json)


def scope(actor: Actor, kind: RecordType) -> SqlCondition:
    """The condition for the rows that the actor may see. Raises NotFound if it may not see this record type at all."""
    if not actor.is_customer:
        return SqlCondition(sql.SQL("true"), [])
    if kind.name in CUSTOMER_READABLE:
        return SqlCondition(sql.SQL("true"), [])
    if not kind.owner or actor.contact is None:
        raise NotFound("not found")
    public = sql.SQL(f" AND {PUBLIC_MESSAGE}" if kind.name == "interactions" else "")
    return SqlCondition(sql.SQL("{} = %s{}").format(sql.Identifier(kind.owner), public), [actor.contact])


def where(actor: Actor, kind: RecordType, query: ListQuery) -> SqlCondition:
    if query.deleted and actor.is_customer:
        raise NotFound("not found")
    conditions = [scope(actor, kind)]
    conditions.append(SqlCondition(sql.SQL("deleted_at IS NOT NULL" if query.deleted else "deleted_at IS NULL"), []))
    if query.deleted and not actor.is_administrator:
        conditions.append(SqlCondition(sql.SQL("id NOT IN (SELECT record_id FROM crm.hidden_records)"), []))
    conditions += [_filter(kind, one) for one in query.filters]
    if query.text:
        conditions.append(matching.condition(kind, query.text))
    return joined(conditions)


def joined(conditions: Sequence[SqlCondition]) -> SqlCondition:
    return matching.joined_by(" AND ", list(conditions))


_EMPTY_CONDITIONS: Final[dict[FieldType, LiteralString]] = {
    FieldType.TEXT: "{} = ''",
    FieldType.LONG: "{} = ''",
    FieldType.EMAIL: "{} = ''",
    FieldType.IDS: "{} = '{{}}'",
    FieldType.PHONES: "{} = '{{}}'",
}


def _field(kind: RecordType, name: str) -> Field:
    field = kind.field(name)
    if field is None:
        raise Invalid("invalid parameters", {name: "unknown field"})
    return field


def _filter(kind: RecordType, one: Filter) -> SqlCondition:
    name = sql.Identifier(one.field)
    field = _field(kind, one.field)
    if one.op == "empty":
        text = sql.SQL(_EMPTY_CONDITIONS.get(field.type, "{} IS NULL")).format(name)
        return SqlCondition(text if one.value else sql.SQL("NOT ({})").format(text), [])
    if field.type is FieldType.IDS:
        return SqlCondition(sql.SQL("{} @> ARRAY[%s]::uuid[]").format(name), [one.value])
    if one.op == "in":
        return SqlCondition(sql.SQL("{} = ANY(%s)").format(name), [list(one.value)])
    if one.op in ("contains", "starts"):
        escaped = one.value.replace("\\", "\\\\").replace("%", "\\%").replace("_", "\\_")
        pattern = f"%{escaped}%" if one.op == "contains" else f"{escaped}%"
        return SqlCondition(sql.SQL("{} ILIKE %s").format(name), [pattern])
    return SqlCondition(sql.SQL("{} {} %s").format(name, sql.SQL(_SQL_OPERATORS[one.op])), [one.value])


def page(actor: Actor, kind: RecordType, query: ListQuery, shown: sql.Composable) -> SqlCondition:
    """A SELECT of one page, in scan order, with one extra row if there are more records.

    The columns ``_value`` and ``_id`` give each row's place in the list. Records with a null sort value come last, so
    the statement has two parts, in reverse order when paging backwards. Each part scans one index, and PostgreSQL does
    not start the second part if the first one fills the page.
    """
    order = query.sort or kind.sort
    name = order.removeprefix("-")
    field = _field(kind, name)
    paging_request = query.page_request(kind.sort)
    start = paging_request.place
    column = sql.Identifier(name)
    searches = bool(query.text) and not query.deleted  # the word indexes have no deleted records
    basis = where(actor, kind, replace(query, text="") if searches else query)
    direction_sql, operator_sql = paging_request.walk(order)
    direction, operator = sql.SQL(" " + direction_sql), sql.SQL(operator_sql)

    def part(ordered: sql.Composable, *conditions: SqlCondition) -> SqlCondition:
        all_of = joined([basis, *conditions])
        if searches:
            ids = matching.first_ids(kind, query.text, all_of, name, ordered, query.limit + 1)
            all_of = matching.filled("id = ANY(ARRAY({ids}))", ids=ids)
        return SqlCondition(
            sql.SQL("(SELECT {}, r.{}::text AS _value, id AS _id FROM {} r WHERE {} ORDER BY {} LIMIT %s)").format(
                shown, column, table(kind.name), all_of.text, ordered
            ),
            [*all_of.params, query.limit + 1],
        )

    # ORDER BY uses the table's columns (r.name). A bare name would mean the output column, which can be text.
    by_id = sql.SQL("r.id{}").format(direction)
    if name == "id":
        beyond = [SqlCondition(sql.SQL("id {} %s").format(operator), [start.id])] if start else []
        return part(by_id, *beyond)
    by_value = sql.SQL("r.{0}{1}, r.id{1}").format(column, direction)
    parts = []
    if start is None or start.value is not None or paging_request.back:
        beyond = [] if start is None or start.value is None else [_after_place(column, operator, field, start)]
        has_value = [SqlCondition(sql.SQL("{} IS NOT NULL").format(column), [])] if nullable(field) else []
        parts.append(part(by_value, *has_value, *beyond))
    if nullable(field) and not (paging_request.back and start is not None and start.value is not None):
        no_value = SqlCondition(sql.SQL("{} IS NULL").format(column), [])
        beyond = [] if start is None or start.value is not None else [SqlCondition(_id(operator), [start.id])]
        parts.append(part(by_id, no_value, *beyond))
    if not parts or (start is not None and start.value is None and not nullable(field)):
        raise NotFound("the cursor is not a position in this list")  # the API never returns such a cursor
    if paging_request.back:
        parts.reverse()
    if len(parts) == 1:
        return parts[0]
    text = sql.SQL(" UNION ALL ").join(each.text for each in parts) + sql.SQL(" LIMIT %s")
    return SqlCondition(text, [*(param for each in parts for param in each.params), query.limit + 1])


def _id(operator: sql.SQL) -> sql.Composed:
    return sql.SQL("id {} %s").format(operator)


_CASTS: Final[dict[FieldType, LiteralString]] = {
    FieldType.TIME: "timestamptz",
    FieldType.DATE: "date",
    FieldType.INTEGER: "bigint",
    FieldType.CENTS: "bigint",
    FieldType.BOOLEAN: "boolean",
    FieldType.ID: "uuid",
}


def _after_place(column: sql.Identifier, operator: sql.SQL, field: Field, place: PagePosition) -> SqlCondition:
    cast_to = sql.SQL(_CASTS.get(field.type, "text"))
    text = sql.SQL("({}, id) {} (%s::{}, %s)").format(column, operator, cast_to)
    return SqlCondition(text, [place.value, place.id])


async def one(connection: Connection, actor: Actor, kind: RecordType, id_: UUID, *, deleted: bool) -> Row:
    """One record. Raises NotFound if it does not exist for the actor. ``deleted``: also search the recycle bin."""
    which = scope(actor, kind)
    key = (kind.name, actor.is_customer, deleted)  # the statement text depends on these only
    statement = _STATEMENTS_OF_ONE.get(key)
    if statement is None:
        statement = _STATEMENTS_OF_ONE[key] = flat(
            sql.SQL("SELECT {} FROM {} WHERE id = %s AND {}{}").format(
                selected(kind), table(kind.name), which.text, sql.SQL("" if deleted else " AND deleted_at IS NULL")
            )
        )
    row = await (await connection.execute(statement, [id_, *which.params])).fetchone()
    if row is None or (row["deleted_at"] and not actor.is_administrator and await _is_hidden(connection, id_)):
        raise NotFound(f"{kind.word} not found")
    return row


async def _is_hidden(connection: Connection, id_: UUID) -> bool:
    """Whether a deleted record waits for an administrator's decision (erasing/doubted_erasures.py)."""
    return (await connection.execute("SELECT FROM crm.hidden_records WHERE record_id = %s", [id_])).rowcount > 0


_STATEMENTS_OF_ONE: Final[dict[tuple[str, bool, bool], sql.SQL]] = {}


async def insert(tx: Tx, kind: RecordType, values: Mapping[str, Any]) -> Row:
    """Insert a record. The caller has validated ``values``. A missing id is generated."""
    given = {"id": values.get("id") or tx.new_id(), **{name: value for name, value in values.items() if name != "id"}}
    statement = sql.SQL("INSERT INTO {} ({}) VALUES ({}) RETURNING {}").format(
        table(kind.name),
        sql.SQL(", ").join(map(sql.Identifier, given)),
        sql.SQL(", ").join(sql.Placeholder() * len(given)),
        selected(kind),
    )
    row = (await (await tx.connection.execute(statement, list(given.values()))).fetchall())[0]
    note(tx, kind, row)
    return row


async def change(tx: Tx, kind: RecordType, id_: UUID, changes: Mapping[str, Any], version: int | None) -> Row | None:
    """Update a record if the actor may see it, it is not deleted, and it has the given version.

    Returns None otherwise. The caller can find the reason by reading the record with `one`.
    """
    which = scope(tx.actor, kind)
    statement = sql.SQL("UPDATE {} SET {} WHERE id = %s AND deleted_at IS NULL AND {}{} RETURNING {}").format(
        table(kind.name),
        sql.SQL(", ").join(sql.SQL("{} = %s").format(sql.Identifier(name)) for name in changes),
        which.text,
        sql.SQL("" if version is None else " AND version = %s"),
        selected(kind),
    )
    params = [*changes.values(), id_, *which.params, *([] if version is None else [version])]
    row = await (await tx.connection.execute(statement, params)).fetchone()
    if row is not None:
        note(tx, kind, row)
    return row


def note(tx: Tx, kind: RecordType, row: Mapping[str, Any]) -> None:
    """Record the change for the callbacks after the commit. Internal records do not notify the customer."""
    contact = row[kind.owner] if kind.owner and not row.get("internal") else None
    tx.changed.add(RecordChange(kind.name, row["id"], contact))


async def missing(connection: Connection, wanted: Sequence[tuple[str, str, UUID]], *, held: bool = False) -> set[str]:
    """Check references in one round trip: the names of those whose record does not exist or is deleted.

    ``wanted``: (name, record type, id). ``held``: lock contacts and accounts until the transaction ends, so that a
    concurrent merge cannot remove them.
    """
    if not wanted:
        return set()
    wanted = sorted(wanted, key=lambda each: (RANK.get(each[1], len(RANK)), each[2]))
    parts = [
        sql.SQL("SELECT %s AS name WHERE NOT EXISTS (SELECT FROM {} WHERE id = %s AND deleted_at IS NULL{})").format(
            table(kind), sql.SQL(" FOR KEY SHARE" if held and kind in MERGEABLE else "")
        )
        for _, kind, _ in wanted
    ]
    params = [param for name, _, id_ in wanted for param in (name, id_)]
    rows = await (await connection.execute(sql.SQL(" UNION ALL ").join(parts), params)).fetchall()
    return {row["name"] for row in rows}

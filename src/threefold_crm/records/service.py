"""Create, read, list, change, delete and restore records of every type, within the permissions of the actor.

The API, the pages and the services all use these functions. A change that is based on an old version is refused with
`Stale`. The UPDATE statement itself checks the version, so that no concurrent update is lost. datalog/record_history.py
has the history of a record, text_search.py the search.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import NotFound
from threefold_crm.clocks import case_clocks
from threefold_crm.datalog.record_history import as_of, timeline
from threefold_crm.model import opt_outs, permissions
from threefold_crm.model.crm_errors import Forbidden, Invalid, Stale
from threefold_crm.model.field_validation import validate_change, validate_new
from threefold_crm.model.list_query import ListQuery, PagePosition, cut, ends
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES, RECORD_TYPES, FieldType, RecordType
from threefold_crm.notifications import events
from threefold_crm.records import conversations
from threefold_crm.records.recycle_bin import delete, restore
from threefold_crm.records.text_search import Hit, search
from threefold_crm.request_context import Connection, Row, Tx
from threefold_crm.sql import locks, repository

__all__ = [
    "Hit",
    "RecordPage",
    "as_of",
    "create",
    "delete",
    "get",
    "page",
    "page_json",
    "pages",
    "restore",
    "search",
    "timeline",
    "update",
]


@dataclass(frozen=True, slots=True)
class RecordPage:
    """One page of a list. ``next``: the cursor for `after`. ``prev``: the cursor for `before`. None: no such page."""

    rows: list[Row]
    next: str | None
    prev: str | None = None


async def create(tx: Tx, kind: RecordType, values: Mapping[str, Any]) -> Row:
    """Create a record. Raises Invalid with a message for each invalid field, and Conflict if the record exists."""
    permissions.check(tx.actor, permissions.Permission.CREATE, kind.name)
    return await make(tx, kind, customers_values(tx.actor, kind, values))


async def make(tx: Tx, kind: RecordType, values: Mapping[str, Any]) -> Row:
    """Create a record without a permission check: the caller has checked the permission."""
    clean = validate_new(kind, values)
    await check_references(tx.connection, kind, clean, tx.actor)
    row = await repository.insert(tx, kind, await case_clocks.before_create(tx, kind, clean))
    await case_clocks.after_create(tx, kind, row)
    await events.after_create(tx, kind.name, row)
    return row


async def get(connection: Connection, actor: Actor, kind: RecordType, id_: UUID, *, deleted: bool = False) -> Row:
    """One record. ``deleted``: also find it in the recycle bin, except for customers.

    Raises the same NotFound if the record does not exist and if the actor may not see it.
    """
    return await repository.one(connection, actor, kind, id_, deleted=deleted and not actor.is_customer)


async def page(connection: Connection, actor: Actor, kind: RecordType, query: ListQuery) -> RecordPage:
    built = repository.page(actor, kind, query, repository.selected(kind))
    return _page_of(kind, query, await (await connection.execute(built.text, built.params)).fetchall())


async def pages(
    connection: Connection, actor: Actor, several: Sequence[tuple[RecordType, ListQuery]]
) -> list[RecordPage]:
    """Several lists in one round trip, because separate round trips would take longer than the queries themselves."""
    built = [repository.page(actor, kind, query, repository.selected(kind)) for kind, query in several]
    async with connection.pipeline():
        cursors = [await connection.execute(each.text, each.params) for each in built]
    return [
        _page_of(kind, query, await cursor.fetchall()) for (kind, query), cursor in zip(several, cursors, strict=True)
    ]


def _page_of(kind: RecordType, query: ListQuery, rows: list[Row]) -> RecordPage:
    sort = query.sort or kind.sort
    rows, before, following = cut(
        rows, query.limit, query.page_request(kind.sort), lambda row: PagePosition(sort, row["_value"], row["_id"])
    )
    for row in rows:
        del row["_value"], row["_id"]
    return RecordPage(rows, following, before)


async def page_json(
    connection: Connection, actor: Actor, kind: RecordType, query: ListQuery
) -> tuple[bytes, str | None, str | None]:
    """One page as a JSON array, with the cursors `prev` and `next`.

    PostgreSQL generates the JSON, which avoids a Python object for each value.
    """
    built = repository.page(actor, kind, query, repository.as_json(kind))
    names = repository.selected(kind)
    paging_request, sort, limit = query.page_request(kind.sort), query.sort or kind.sort, query.limit
    statement = sql.SQL(
        "WITH found AS MATERIALIZED (SELECT *, row_number() OVER () AS _number FROM ({}) page)"
        " SELECT convert_to(coalesce(json_agg((SELECT shown FROM (SELECT {}) shown) ORDER BY _number{})"
        " FILTER (WHERE _number <= %s), '[]')::text, 'UTF8') AS rows, count(*) AS many,"
        " max(_value) FILTER (WHERE _number = 1) AS near, (array_agg(_id) FILTER (WHERE _number = 1))[1] AS near_id,"
        " max(_value) FILTER (WHERE _number = last) AS far, (array_agg(_id) FILTER (WHERE _number = last))[1] AS far_id"
        " FROM found, (SELECT least(count(*), %s) AS last FROM found) l"
    ).format(built.text, names, sql.SQL(" DESC" if paging_request.back else ""))
    cursor = await connection.execute(statement, [*built.params, limit, limit], binary=True)
    row = (await cursor.fetchall())[0]
    near, far = (
        PagePosition(sort, row[end], row[f"{end}_id"]) if row["many"] else None
        for end in (("far", "near") if paging_request.back else ("near", "far"))
    )
    return (bytes(row["rows"]), *ends(paging_request, near, far, more=row["many"] > limit))


async def update(tx: Tx, kind: RecordType, id_: UUID, changes: Mapping[str, Any], version: int | None) -> Row:
    """Change a record. ``version``: the version that the change is based on; None skips the version check."""
    permissions.check(tx.actor, permissions.Permission.CHANGE, kind.name)
    return await change(tx, kind, id_, changes, version)


async def change(tx: Tx, kind: RecordType, id_: UUID, changes: Mapping[str, Any], version: int | None) -> Row:
    """Change a record without a permission check: the caller has checked the permission."""
    is_case = kind.name in CASES
    if is_case and (references := locks.referenced_records(kind.name, changes)):
        await locks.take(tx, [], shared=references)
    row = await (case_clocks.lock_case(tx, kind, id_) if is_case else get(tx.connection, tx.actor, kind, id_))
    if version is not None and row["version"] != version:
        raise stale(kind, row["version"], version)
    clean = validate_change(kind, changes, row)
    await check_references(tx.connection, kind, clean, tx.actor)
    clean = await case_clocks.before_update(tx, kind, clean, row) | opt_outs.confirmed_sources(changes, row)
    if not clean:
        return row
    changed = await repository.change(tx, kind, id_, clean, version)
    if changed is None:
        row = await get(tx.connection, tx.actor, kind, id_)
        raise stale(kind, row["version"], version or 0)
    if is_case and changed["contact_id"] != row["contact_id"]:
        await conversations.follow_customer(tx, kind, id_, row["contact_id"])
    await events.after_update(tx, kind.name, row, changed)
    return changed


def stale(kind: RecordType, is_at: int, based_on: int) -> Stale:
    return Stale(
        f"the {kind.word} has changed: it is now at version {is_at}, but your change is based on version {based_on}",
        hint="read it again and check whether your change still applies",
    )


def customers_values(actor: Actor, kind: RecordType, values: Mapping[str, Any]) -> dict[str, Any]:
    """Check the values that a customer sends for a new record, and add those that a customer cannot choose.

    The values of other actors are returned unchanged.
    """
    given = dict(values)
    if not actor.is_customer:
        return given
    contact = given.pop("contact_id", actor.contact)
    if str(contact) != str(actor.contact):
        raise NotFound("contact not found", hint="omit contact_id: the default is your own contact")
    forbidden = sorted(
        given.keys() - permissions.CUSTOMER_FIELDS[kind.name] - {"id"} - _CUSTOMER_VALUES.get(kind.name, {}).keys()
    )
    if forbidden:
        raise Forbidden(f"customers cannot set these fields: {', '.join(forbidden)}", hint="omit them")
    return {**given, **_CUSTOMER_VALUES.get(kind.name, {}), "contact_id": actor.contact}


_CUSTOMER_VALUES = {"interactions": {"direction": "in", "channel": "chat", "internal": False}}


async def check_references(connection: Connection, kind: RecordType, values: Mapping[str, Any], actor: Actor) -> None:
    """Check that the records that ``values`` refer to exist. An interaction of a customer must belong to its own case.

    The check locks referenced contacts and accounts against a concurrent merge, which would otherwise miss the new
    reference. Interactions of a case are the exception: the lock on their case protects them. An additional lock on the
    contact could deadlock with a merge, which locks contacts before cases.
    """
    if actor.is_customer and kind.name == "interactions":
        await _check_own_case(connection, actor, values)
    wanted = []
    for field in kind.fields:
        value = values.get(field.name)
        if not field.refers or value is None or field.refers not in RECORD_TYPES:
            continue
        wanted += [(field.name, field.refers, each) for each in (value if field.type is FieldType.IDS else (value,))]
    if values.get("record_kind") in RECORD_TYPES and values.get("record_id") is not None:
        wanted.append(("record_id", values["record_kind"], values["record_id"]))
    if missing := await repository.missing(connection, wanted, held=case_clocks.case_of(values) is None):
        fields = dict.fromkeys(sorted(missing), "record not found")
        if "contact_id" in missing and not actor.is_customer:
            raise Invalid("contact not found", fields, hint="if it is in the recycle bin, restore it first")
        raise Invalid("a referenced record does not exist", fields)


async def _check_own_case(connection: Connection, actor: Actor, values: Mapping[str, Any]) -> None:
    cases = [(name, values.get(column)) for name, column in (("queries", "query_id"), ("requests", "request_id"))]
    about = [(name, id_) for name, id_ in cases if id_ is not None]
    if not about:
        raise Invalid("an interaction needs an issue", {"query_id": "query_id or request_id is required"})
    for name, id_ in about:
        await get(connection, actor, RECORD_TYPES[name], id_)

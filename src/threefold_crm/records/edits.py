"""Reversible edits: each stores the ids of the records and the old and new values of the changed fields.

A merge is a list of edits. An edit can be undone only while its fields still have the new values. If a later change
replaced one of them, the undo raises Conflict and does not overwrite that change. Values are stored as the JSON that
PostgreSQL generates from them, and compared as PostgreSQL values.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from psycopg import errors, sql
from psycopg.types.json import Jsonb

from threefold_crm.model import opt_outs
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.record_types import CASES, RECORD_TYPES, list_name
from threefold_crm.records import conversations
from threefold_crm.request_context import Tx
from threefold_crm.sql import locks
from threefold_crm.sql.repository import table

# The session's time zone is UTC (database.py), so each time has exactly one representation in JSON.


@dataclass(frozen=True, slots=True)
class Edit:
    """One edit. ``kind``: the record type. ``old`` and ``new`` have the same fields."""

    kind: str
    ids: tuple[UUID, ...]
    old: Mapping[str, Any]
    new: Mapping[str, Any]

    def stored(self) -> dict[str, Any]:
        return {"kind": self.kind, "ids": [str(id_) for id_ in self.ids], "old": self.old, "new": self.new}


def loaded(stored: Iterable[Mapping[str, Any]]) -> list[Edit]:
    return [Edit(each["kind"], tuple(map(UUID, each["ids"])), each["old"], each["new"]) for each in stored]


async def move(tx: Tx, kind: str, column: str, old: UUID, new: UUID) -> list[Edit]:
    """Change all references to the record ``old`` into references to ``new``, in deleted records too."""
    statement = sql.SQL("UPDATE {} SET {} = %s WHERE {} = %s RETURNING id").format(
        table(kind), sql.Identifier(column), sql.Identifier(column)
    )
    rows = await (await tx.connection.execute(statement, [new, old])).fetchall()
    if not rows:
        return []
    return [Edit(kind, tuple(row["id"] for row in rows), {column: str(old)}, {column: str(new)})]


async def put(
    tx: Tx, kind: str, id_: UUID, new: Mapping[str, Any], untracked: Mapping[str, Any] | None = None
) -> list[Edit]:
    """Change fields of one record, which the caller has locked.

    ``new``: the values as JSON types. The edit contains only the fields whose value changes. ``untracked``: further
    values that are not part of the edit, so that a later change of them does not prevent its undo.
    """
    if not new and not untracked:
        return []
    statement = sql.SQL("SELECT to_jsonb(t) AS row, to_jsonb(r) AS wanted FROM {} t, {} r WHERE t.id = %s").format(
        table(kind), _populated(kind)
    )
    row = (await (await tx.connection.execute(statement, [Jsonb(dict(new)), id_])).fetchall())[0]
    changed = [name for name in new if row["row"][name] != row["wanted"][name]]
    edit = Edit(
        kind, (id_,), {name: row["row"][name] for name in changed}, {name: row["wanted"][name] for name in changed}
    )
    if changed or untracked:
        await _write(tx, kind, edit.ids, {**edit.new, **(untracked or {})})
    return [edit] if changed else []


async def undo_one(tx: Tx, edit: Edit) -> None:
    """Undo one edit. The caller has locked its records and checked that they are unchanged."""
    try:
        await _set_back(tx, edit)
    except errors.UniqueViolation:
        raise Conflict("a new record has the same unique value as the restored one") from None


async def _set_back(tx: Tx, edit: Edit) -> None:
    await _write(tx, edit.kind, edit.ids, edit.old, is_undo=True)
    if edit.kind in CASES and "contact_id" in edit.new:
        for id_ in edit.ids:
            await conversations.follow_customer(tx, RECORD_TYPES[edit.kind], id_, UUID(edit.new["contact_id"]))


async def hold(tx: Tx, edits: Sequence[Edit]) -> None:
    """Lock all records that undoing the edits may change."""
    wanted = [(edit.kind, id_) for edit in edits for id_ in edit.ids]
    await locks.take(
        tx, wanted, shared=[one for edit in edits for one in locks.referenced_records(edit.kind, edit.old)]
    )


async def undo(tx: Tx, edits: Sequence[Edit]) -> None:
    """Undo all edits in reverse order. The caller has locked the records with `hold`.

    Raises Conflict, and undoes nothing, if one of the fields has changed since.
    """
    changed = [field for edit in edits for field in await _changed_since(tx, edit)]
    if changed:
        more = f", and {len(changed) - 3} more" if len(changed) > 3 else ""
        raise Conflict(
            f"it cannot be undone, because these fields have changed since: {'; '.join(changed[:3])}{more}",
            hint="set them back to their earlier values, then undo again",
        )
    try:
        for edit in reversed(edits):
            await _set_back(tx, edit)
    except errors.UniqueViolation:
        raise Conflict(
            "it cannot be undone: a new record has the same unique value as a restored one",
            hint="delete the new record first",
        ) from None


async def _changed_since(tx: Tx, edit: Edit) -> list[str]:
    """The fields that no longer have the new value. Records that no longer exist (a person was erased) are skipped."""
    names = list(edit.new)
    statement = sql.SQL("SELECT t.id, {} FROM {} t, {} r WHERE t.id = ANY(%s) AND ({}) ORDER BY t.id LIMIT 100").format(
        sql.SQL(", ").join(
            sql.SQL("t.{0} IS DISTINCT FROM r.{0} AS {0}").format(sql.Identifier(name)) for name in names
        ),
        table(edit.kind),
        _populated(edit.kind),
        sql.SQL(" OR ").join(sql.SQL("t.{0} IS DISTINCT FROM r.{0}").format(sql.Identifier(name)) for name in names),
    )
    rows = await (await tx.connection.execute(statement, [Jsonb(dict(edit.new)), list(edit.ids)])).fetchall()
    fields = RECORD_TYPES[edit.kind].fields if edit.kind in RECORD_TYPES else ()
    titles = {"deleted_at": "the deletion"} | {field.name: field.title for field in fields}
    return [
        f"{', '.join(titles.get(name, name) for name in names if row[name])} of {list_name(edit.kind)} {row['id']}"
        for row in rows
    ]


async def _write(tx: Tx, kind: str, ids: Sequence[UUID], values: Mapping[str, Any], *, is_undo: bool = False) -> None:
    """Store values in records. An undo keeps an opt-out that the customer has also asked for in the meantime."""
    assignments = {name: sql.SQL("{0} = r.{0}").format(sql.Identifier(name)) for name in values}
    if is_undo and opt_outs.NO_CONTACT in values:
        assignments[opt_outs.NO_CONTACT] += sql.SQL(" OR t.do_not_contact_source IS NOT DISTINCT FROM {}").format(
            opt_outs.CUSTOMER
        )
    statement = sql.SQL("UPDATE {} t SET {} FROM {} r WHERE t.id = ANY(%s)").format(
        table(kind),
        sql.SQL(", ").join(assignments.values()),
        _populated(kind),
    )
    await tx.connection.execute(statement, [Jsonb(dict(values)), list(ids)])


def _populated(kind: str) -> sql.Composed:
    return sql.SQL("jsonb_populate_record(NULL::{}, %s)").format(table(kind))

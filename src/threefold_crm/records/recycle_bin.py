"""The recycle bin: a record is deleted together with its dependent records, and restored together with them.

Each deletion has an id in crm.deletions. A dependent record that was already deleted before its parent belongs to
another deletion, so it stays deleted when the parent is restored. Cases are not dependent records of their contact or
account: they stay when the contact or account is deleted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import NotFound
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Stale
from threefold_crm.model.record_types import MERGEABLE, RECORD_TYPES, RecordType
from threefold_crm.request_context import Row, Tx
from threefold_crm.sql import locks, repository


async def delete(tx: Tx, kind: RecordType, id_: UUID, version: int | None, *, held: bool = False) -> None:
    """Move a record and its dependent records to the recycle bin.

    Raises Stale if the record has another version, and NotFound if it is already deleted. ``held``: the caller has
    locked the records that `with_dependents` returns.
    """
    permissions.check(tx.actor, permissions.Permission.DELETE, kind.name)
    if not held:
        await locks.take(tx, await with_dependents(tx, kind, [id_]))
    deleted = await _mark_deleted(tx, kind, "id", [id_], version)
    if not deleted:
        row = await repository.one(tx.connection, tx.actor, kind, id_, deleted=False)
        raise Stale(
            f"the {kind.word} has changed: it is now at version {row['version']}",
            hint="read it again and check whether you still want to delete it",
        )
    deletion = tx.new_id()
    dependents: list[tuple[str, UUID]] = []
    level = [(kind, [id_])]
    while level:
        below: list[tuple[RecordType, list[UUID]]] = []
        for parent, ids in level:
            for child, column in repository.children(parent):
                if found := await _mark_deleted(tx, child, column, ids, None):
                    below.append((child, found))
                    dependents += [(child.name, each) for each in found]
        level = below
    async with tx.connection.cursor() as cursor:
        await cursor.executemany(
            "INSERT INTO crm.deletions (id, kind, record_id, root) VALUES (%s, %s, %s, %s)",
            [(deletion, kind.name, id_, True), *((deletion, name, each, False) for name, each in dependents)],
        )


async def with_dependents(tx: Tx, kind: RecordType, ids: Sequence[UUID]) -> list[locks.RecordRef]:
    """The records and all their dependent records, which are deleted with them."""
    found = [(kind.name, id_) for id_ in ids]
    level: list[tuple[RecordType, Sequence[UUID]]] = [(kind, ids)]
    while level:
        below: list[tuple[RecordType, Sequence[UUID]]] = []
        for parent, of in level:
            for child, column in repository.children(parent):
                statement = sql.SQL("SELECT id FROM {} WHERE {} = ANY(%s) AND deleted_at IS NULL").format(
                    repository.table(child.name), sql.Identifier(column)
                )
                rows = await (await tx.connection.execute(statement, [list(of)])).fetchall()
                if rows:
                    below.append((child, [row["id"] for row in rows]))
                    found += [(child.name, row["id"]) for row in rows]
        level = below
    return found


async def with_deleted_dependents(tx: Tx, kind: RecordType, ids: Sequence[UUID]) -> list[locks.RecordRef]:
    """The records and all records that were deleted with them, which are restored with them."""
    cursor = await tx.connection.execute(
        "SELECT kind, record_id FROM crm.deletions WHERE id IN"
        " (SELECT id FROM crm.deletions WHERE record_id = ANY(%s) AND root)",
        [list(ids)],
    )
    return [(kind.name, id_) for id_ in ids] + [(row["kind"], row["record_id"]) for row in await cursor.fetchall()]


async def _mark_deleted(tx: Tx, kind: RecordType, column: str, ids: list[UUID], version: int | None) -> list[UUID]:
    statement = sql.SQL(
        "UPDATE {} SET deleted_at = now() WHERE {} = ANY(%s) AND deleted_at IS NULL{} RETURNING {}"
    ).format(
        repository.table(kind.name),
        sql.Identifier(column),
        sql.SQL("" if version is None else " AND version = %s"),
        repository.selected(kind),
    )
    params: list[Any] = [ids] if version is None else [ids, version]
    rows = await (await tx.connection.execute(statement, params)).fetchall()
    for row in rows:
        repository.note(tx, kind, row)
    return [row["id"] for row in rows]


async def restore(tx: Tx, kind: RecordType, id_: UUID, *, held: bool = False) -> Row:
    """Restore a record and all records that were deleted with it. If a merge has dropped it, that merge is reversed.

    Raises Conflict if its parent is deleted, or if a new record has the same unique value. ``held``: the caller has
    locked the records that `with_deleted_dependents` returns.
    """
    permissions.check(tx.actor, permissions.Permission.DELETE, kind.name)
    if not held:
        await locks.take(tx, await with_deleted_dependents(tx, kind, [id_]))
    row = await repository.one(tx.connection, tx.actor, kind, id_, deleted=True)
    if row["deleted_at"] is None:
        raise NotFound(f"the {kind.word} is not in the recycle bin")
    await _check_parents(tx, kind, row)
    found = await tx.connection.execute("SELECT id, root FROM crm.deletions WHERE record_id = %s FOR UPDATE", [id_])
    deletion = await found.fetchone()
    together: dict[str, list[UUID]] = {kind.name: [id_]}
    if deletion is not None and deletion["root"]:
        rows = await tx.connection.execute(
            "DELETE FROM crm.deletions WHERE id = %s RETURNING kind, record_id, root", [deletion["id"]]
        )
        for each in await rows.fetchall():
            if not each["root"]:
                together.setdefault(each["kind"], []).append(each["record_id"])
    else:
        await tx.connection.execute("DELETE FROM crm.deletions WHERE record_id = %s", [id_])
    restored: Row | None = None
    for name, ids in together.items():
        statement = sql.SQL(
            "UPDATE {} SET deleted_at = NULL WHERE id = ANY(%s) AND deleted_at IS NOT NULL RETURNING {}"
        ).format(repository.table(name), repository.selected(RECORD_TYPES[name]))
        for back in await (await tx.connection.execute(statement, [ids])).fetchall():
            repository.note(tx, RECORD_TYPES[name], back)
            restored = back if back["id"] == id_ else restored
    if restored is None:
        raise NotFound(f"the {kind.word} is not in the recycle bin")
    if kind.name in MERGEABLE:
        await tx.connection.execute("SELECT crm.end_merges(%s)", [id_])
    return restored


async def _check_parents(tx: Tx, kind: RecordType, row: Row) -> None:
    wanted = []
    for parent in RECORD_TYPES.values():
        for child, column in repository.children(parent):
            about = row.get("record_kind", parent.name) if column == "record_id" else parent.name
            if child is kind and about == parent.name and row.get(column) is not None:
                wanted.append((parent.word, parent.name, row[column]))
    if missing := await repository.missing(tx.connection, wanted):
        parent_name = min(missing)
        raise Conflict(
            f"its {parent_name} is in the recycle bin",
            hint=f"restore the {parent_name}; this record is then restored with it",
        )

"""Batch changes: one change to many records, in one transaction, that can be undone.

Each record is processed like a single change, with its clocks, checks, data log and version check. Undo restores the
records that have not changed since.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import sql
from psycopg.types.json import Jsonb

from threefold.kernel.errors import NotFound, ThreefoldError
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Invalid, Stale
from threefold_crm.model.record_types import CASES, LINKABLE, MERGEABLE, RECORD_TYPES, RecordType
from threefold_crm.notifications import events, inbox
from threefold_crm.records import service as records
from threefold_crm.records.edits import Edit, undo_one
from threefold_crm.records.recycle_bin import with_deleted_dependents, with_dependents
from threefold_crm.request_context import Connection, Row, Tx
from threefold_crm.sql import locks, repository

MAX_RECORDS: Final = 1_000
Items = Sequence[tuple[UUID, int | None]]
_COLUMNS: Final = "id, kind, what, changes, records, at, by, undone_at, undone_by, left_over"
_SERVICE_COLUMNS: Final = ("version", "updated_at", "updated_by", "updated_on")
_ChangeOne = Callable[[UUID, int | None], Coroutine[Any, Any, dict[str, Any] | None]]


async def apply(tx: Tx, kind: RecordType, items: Items, changes: Mapping[str, Any]) -> Row:
    """Set the same fields of all records and return the batch.

    Raises Invalid, Conflict or Stale with the reason for each record that failed; then no record is changed.
    """
    permissions.check(tx.actor, permissions.Permission.BULK, kind.name)
    if not changes:
        raise Invalid("there are no changes", hint="set at least one field")

    async def one(id_: UUID, version: int | None) -> dict[str, Any] | None:
        before = await _row_as_json(tx, kind, id_)
        await records.update(tx, kind, id_, changes, version)
        return _batch_item(kind.name, before, await _row_as_json(tx, kind, id_))

    await locks.take(tx, _as_locks(kind, items), shared=locks.referenced_records(kind.name, changes))
    async with inbox.notify_together(tx):
        return await _apply_to_all(tx, kind, "set", items, changes, one)


async def tag(tx: Tx, kind: RecordType, items: Items, tag_id: UUID, *, remove: bool = False) -> Row:
    """Add a tag to all records, or remove it. Records that already have (or lack) the tag stay unchanged."""
    permissions.check(tx.actor, permissions.Permission.BULK, kind.name)
    if kind.name not in LINKABLE:
        raise Invalid(f"{kind.name} cannot have tags", {"kind": f"must be one of {', '.join(LINKABLE)}"})
    taggings = RECORD_TYPES["taggings"]

    async def one(id_: UUID, version: int | None) -> dict[str, Any] | None:
        row = await records.get(tx.connection, tx.actor, kind, id_)
        if version is not None and row["version"] != version:
            raise records.stale(kind, row["version"], version)
        cursor = await tx.connection.execute(
            "SELECT id FROM crm.taggings WHERE record_id = %s AND tag_id = %s AND deleted_at IS NULL", [id_, tag_id]
        )
        tagging = await cursor.fetchone()
        if (tagging is None) == remove:
            return None
        if tagging is not None:
            before = await _row_as_json(tx, taggings, tagging["id"])
            await repository.change(tx, taggings, tagging["id"], {"deleted_at": tx.now}, None)
            return _batch_item("taggings", before, await _row_as_json(tx, taggings, tagging["id"]))
        created = await records.create(tx, taggings, {"tag_id": tag_id, "record_kind": kind.name, "record_id": id_})
        after = await _row_as_json(tx, taggings, created["id"])
        return _batch_item("taggings", {**after, "deleted_at": tx.now.isoformat()}, after)

    found = await tx.connection.execute(
        "SELECT id FROM crm.taggings WHERE record_id = ANY(%s) AND tag_id = %s", [[id_ for id_, _ in items], tag_id]
    )
    existing = [("taggings", row["id"]) for row in await found.fetchall()]
    await locks.take(tx, existing, shared=[one for one in _as_locks(kind, items) if kind.name in MERGEABLE])
    return await _apply_to_all(tx, kind, "untag" if remove else "tag", items, {"tag_id": str(tag_id)}, one)


async def delete(tx: Tx, kind: RecordType, items: Items) -> Row:
    """Move all records to the recycle bin, each with its dependent records."""
    permissions.check(tx.actor, permissions.Permission.BULK, kind.name)

    async def one(id_: UUID, version: int | None) -> dict[str, Any] | None:
        before = await _row_as_json(tx, kind, id_)
        await records.delete(tx, kind, id_, version, held=True)
        return _batch_item(kind.name, before, await _row_as_json(tx, kind, id_))

    await locks.take(tx, await with_dependents(tx, kind, [id_ for id_, _ in items]))
    return await _apply_to_all(tx, kind, "delete", items, {}, one)


async def undo(tx: Tx, batch_id: UUID) -> Row:
    """Restore the records that have not changed since. ``left_over`` gives the reason for each of the others."""
    found = await tx.connection.execute("SELECT kind, what, items FROM crm.batches WHERE id = %s", [batch_id])
    batch = await found.fetchone()
    if batch is None:
        raise NotFound("batch not found")
    permissions.check(tx.actor, permissions.Permission.BULK, batch["kind"])
    await _lock_for_undo(tx, batch)
    found = await tx.connection.execute("SELECT * FROM crm.batches WHERE id = %s FOR UPDATE", [batch_id])
    batch = (await found.fetchall())[0]
    if batch["undone_at"]:
        raise Conflict("this batch was undone already")
    if batch["items"] is None:
        raise Conflict("a person in this batch was erased, so the earlier values are no longer stored")
    async with inbox.notify_together(tx):
        left_over = [
            {"kind": item["kind"], "id": item["id"], "why": why}
            for item in reversed(batch["items"])
            if (why := await _undo_one(tx, batch["what"], item))
        ]
    done = await tx.connection.execute(
        f"UPDATE crm.batches SET undone_at = now(), undone_by = crm.acting('user'), left_over = %s"  # noqa: S608 - constants
        f" WHERE id = %s RETURNING {_COLUMNS}",
        [Jsonb(left_over), batch_id],
    )
    return (await done.fetchall())[0]


async def _lock_for_undo(tx: Tx, batch: Row) -> None:
    """Lock all records that the undo may change.

    The batch itself is locked after them (locks.py), so another request may have undone it by then.
    """
    items = batch["items"] or ()
    wanted: list[locks.RecordRef] = [(item["kind"], UUID(item["id"])) for item in items]
    if batch["what"] == "delete":
        wanted += await with_deleted_dependents(tx, RECORD_TYPES[batch["kind"]], [id_ for _, id_ in wanted])
    shared = [one for item in items for one in locks.referenced_records(item["kind"], item["old"])]
    await locks.take(tx, wanted, shared=shared)


def _as_locks(kind: RecordType, items: Items) -> list[locks.RecordRef]:
    return [(kind.name, id_) for id_, _ in items]


async def batches(connection: Connection, limit: int = 50) -> list[Row]:
    """The batches, newest first, with the name of the user who made each."""
    cursor = await connection.execute(
        """
        SELECT b.id, kind, what, changes, records, at, by, undone_at, undone_by, left_over, u.full_name AS who,
               undone_at IS NULL AND items IS NOT NULL AS undoable
        FROM crm.batches b LEFT JOIN crm.users u ON u.id = b.by ORDER BY at DESC, b.id DESC LIMIT %s
        """,
        [limit],
    )
    return await cursor.fetchall()


async def _apply_to_all(
    tx: Tx, kind: RecordType, what: str, items: Items, changes: Mapping[str, Any], one: _ChangeOne
) -> Row:
    if not 0 < len(items) <= MAX_RECORDS:
        raise Invalid(f"a batch must have from 1 to {MAX_RECORDS} records", {"items": f"has {len(items)}"})
    if len({id_ for id_, _ in items}) < len(items):
        raise Invalid("the batch contains a record twice", {"items": "must contain each record once"})
    done: list[dict[str, Any]] = []
    failures: dict[str, ThreefoldError] = {}
    for id_, version in sorted(items, key=lambda item: item[0]):
        try:
            item = await one(id_, version)
            if item:
                done.append(item)
        except (Invalid, Stale, Conflict, NotFound) as error:
            failures[str(id_)] = error
    if failures:
        raise _batch_error(failures, len(items))
    cursor = await tx.connection.execute(
        f"INSERT INTO crm.batches (id, kind, what, changes, records, items)"  # noqa: S608 - constants
        f" VALUES (%s, %s, %s, %s, %s, %s) RETURNING {_COLUMNS}",
        [tx.new_id(), kind.name, what, Jsonb(_json_value(changes)), len(items), Jsonb(done)],
    )
    return (await cursor.fetchall())[0]


def _batch_error(failures: Mapping[str, ThreefoldError], total: int) -> ThreefoldError:
    """One error for the whole batch. Its class is that of the failures if they agree, otherwise Invalid."""
    reasons = {id_: _reason(error) for id_, error in failures.items()}
    message = f"{len(failures)} of {total} records cannot be changed, so no record was changed"
    hint = "see `fields` for each record; omit these records, or read them again"
    if all(isinstance(error, Stale) for error in failures.values()):
        newer = f"{message}: they have changed since they were read ({', '.join(list(reasons)[:5])})"
        return Stale(newer, reasons, hint=hint)
    if all(isinstance(error, (Conflict, NotFound)) for error in failures.values()):
        return Conflict(message, reasons, hint=hint)
    return Invalid(message, reasons, hint=hint)


def _reason(error: ThreefoldError) -> str:
    fields = error.fields if isinstance(error, Invalid) else {}
    return "; ".join(f"{name}: {what}" for name, what in fields.items()) or error.message


async def _undo_one(tx: Tx, what: str, item: Mapping[str, Any]) -> str:
    """Undo the change to one record. Returns the reason if that is not possible, otherwise an empty string."""
    kind, id_ = RECORD_TYPES[item["kind"]], UUID(item["id"])
    statement = sql.SQL("SELECT {} FROM {} WHERE id = %s").format(
        repository.selected(kind), repository.table(kind.name)
    )
    row = await (await tx.connection.execute(statement, [id_])).fetchone()
    if row is None:
        return "the record was permanently deleted"
    if row["version"] != item["version"]:
        return f"the record has changed since, to version {row['version']}"
    try:
        async with tx.connection.transaction():
            if what == "delete":
                await records.restore(tx, kind, id_, held=True)
            else:
                await undo_one(tx, Edit(kind.name, (id_,), item["old"], item["new"]))
    except (Conflict, NotFound) as error:
        return error.message
    restored = await repository.one(tx.connection, tx.actor, kind, id_, deleted=True)
    repository.note(tx, kind, restored)
    if kind.name in CASES:
        await events.after_update(tx, kind.name, row, restored)
    return ""


async def _row_as_json(tx: Tx, kind: RecordType, id_: UUID) -> dict[str, Any]:
    statement = sql.SQL("SELECT to_jsonb(t) AS row FROM {} t WHERE id = %s").format(repository.table(kind.name))
    row = await (await tx.connection.execute(statement, [id_])).fetchone()
    if row is None:
        raise NotFound(f"{kind.word} not found")
    values: dict[str, Any] = row["row"]
    return values


def _batch_item(kind: str, before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any] | None:
    changed = [name for name in after if name not in _SERVICE_COLUMNS and before[name] != after[name]]
    if not changed:
        return None
    return {
        "kind": kind,
        "id": after["id"],
        "version": after["version"],
        "old": {name: before[name] for name in changed},
        "new": {name: after[name] for name in changed},
    }


def _json_value(value: Any) -> Any:
    """Convert a value for JSON."""
    if isinstance(value, Mapping):
        return {name: _json_value(each) for name, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [_json_value(each) for each in value]
    return value if isinstance(value, (int, type(None))) else str(value)

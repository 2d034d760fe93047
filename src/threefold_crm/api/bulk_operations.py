"""Bulk requests: create, change and delete many records of one type in one transaction.

Each item runs in its own savepoint, so the errors of all items are found. If any item fails, the whole transaction is
rolled back, and the response has the reason for each failed item.
"""

from __future__ import annotations

from typing import Any, Final

import psycopg
from fastapi import Response

from threefold.kernel.errors import BadInput, NotFound
from threefold_crm.api import models, replies
from threefold_crm.api.operation_types import Body, Call, Operation, SuccessResponse, operation
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Forbidden, Invalid, Stale
from threefold_crm.model.record_types import RECORD_TYPES, RecordType
from threefold_crm.notifications import inbox
from threefold_crm.records import service as records
from threefold_crm.records.recycle_bin import with_dependents
from threefold_crm.request_context import Reply, Tx
from threefold_crm.sql import locks
from threefold_crm.sql.crm_database import translate_error

_ITEM_ERRORS: Final = (BadInput, Forbidden, Conflict, Stale, NotFound)


async def _run_item(tx: Tx, kind: RecordType, item: Any) -> dict[str, Any]:
    """Create, change or delete the record of one item, and return the item's entry in the response."""
    if item.do == "create":
        row = await records.create(tx, kind, models.provided_fields(item.record))
        return {"do": "create", "id": row["id"], "version": row["version"]}
    if item.do == "change":
        row = await records.update(tx, kind, item.id, models.provided_fields(item.changes), item.version)
        return {"do": "change", "id": row["id"], "version": row["version"]}
    await records.delete(tx, kind, item.id, item.version, held=True)
    return {"do": "delete", "id": item.id, "version": item.version + 1}


async def _lock_records(tx: Tx, kind: RecordType, items: list[Any]) -> None:
    """Lock all records that the items affect, in the common lock order (sql/locks.py)."""
    deleted = [item.id for item in items if item.do == "delete"]
    wanted = await with_dependents(tx, kind, deleted) if deleted else []
    shared: list[locks.RecordRef] = []
    for item in items:
        if item.do == "change":
            wanted.append((kind.name, item.id))
        if item.do != "delete":
            values = models.provided_fields(item.record if item.do == "create" else item.changes)
            shared += locks.referenced_records(kind.name, values)
            wanted += locks.changed_cases(kind.name, values) if item.do == "create" else []
    await locks.take(tx, wanted, shared=shared)


def _add_problems(error: Exception, number: int, problems: dict[str, str]) -> None:
    """Add the reasons why an item failed to ``problems``, under keys such as ``items.3.email``."""
    item = f"items.{number}"
    if isinstance(error, Invalid) and error.fields:
        problems.update({f"{item}.{name}": reason for name, reason in error.fields.items()})
    else:
        problems[item] = str(error)


async def all_or_nothing(tx: Tx, kind: RecordType, items: list[Any]) -> list[dict[str, Any]]:
    """Run all items. Raises Stale, Conflict or Invalid with the reason for each failed item.

    After an error the caller must roll back the transaction.
    """
    await _lock_records(tx, kind, items)
    done: list[dict[str, Any]] = []
    problems: dict[str, str] = {}
    error_classes: set[type[Exception]] = set()
    for number, item in enumerate(items):
        try:
            async with tx.connection.transaction():
                done.append(await _run_item(tx, kind, item))
        except psycopg.Error as error:
            refused = translate_error(error)
            if not isinstance(refused, _ITEM_ERRORS):
                raise refused from error
            error_classes.add(type(refused))
            _add_problems(refused, number, problems)
        except _ITEM_ERRORS as error:
            error_classes.add(type(error))
            _add_problems(error, number, problems)
    if not problems:
        return done
    message = f"{len(items) - len(done)} of {len(items)} items failed, so nothing was changed"
    if Stale in error_classes:
        raise Stale(message, problems, hint="see `fields`; read the changed records again")
    if error_classes <= {Conflict, NotFound}:
        raise Conflict(message, problems, hint="see `fields`; omit these items")
    raise Invalid(message, problems, hint="see `fields`; correct or omit these items")


def _bulk_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/bulk",
        name=f"bulk{kind.one.capitalize()}",
        summary=f"Create, change and delete many {kind.name}, all or none",
        about=f"Runs up to {models.MAX_BULK_ITEMS} items in one transaction. If an item fails, nothing is "
        "changed, and `fields` gives the reason for each failed item (`items.3.email`).",
        tag=kind.name,
        needs=permissions.Permission.BULK,
        kind=kind.name,
        request_body=Body(models.BULK[kind.name]),
        responses=(SuccessResponse(200, "All changes are saved.", models.BulkDone),),
        error_statuses=(412,),
        writes=True,
    )
    async def run_items(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            async with inbox.notify_together(tx):
                return replies.value({"items": await all_or_nothing(tx, kind, call.body.items)})

        return replies.response(await call.ctx.write(work))

    return run_items


OPERATIONS: Final = tuple(_bulk_operation(kind) for kind in RECORD_TYPES.values())

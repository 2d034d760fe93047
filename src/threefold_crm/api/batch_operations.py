"""Batch changes: one change to many records, with undo for the records that have not changed since."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import ConfigDict, Discriminator, RootModel, create_model
from pydantic import Field as Constraint

from threefold_crm.api import models, params, replies
from threefold_crm.api.models import CHANGE, Id, RequestModel, ResponseModel, Version
from threefold_crm.api.operation_types import Body, Call, Operation, SuccessResponse, operation
from threefold_crm.model import permissions
from threefold_crm.model.record_types import LINKABLE, RECORD_TYPES, RecordType
from threefold_crm.records import batches
from threefold_crm.request_context import Reply, Row, Tx


class One(RequestModel):
    """A record. With `version`, the batch fails if the record has another version."""

    id: Id
    version: Annotated[Version | None, Constraint(default=None)]


class Left(ResponseModel):
    kind: str
    id: UUID
    why: str


class BatchResult(ResponseModel):
    """A batch change. `left_over`: the records that the undo did not restore, with the reasons."""

    id: UUID
    kind: str
    what: Literal["set", "tag", "untag", "delete"]
    changes: dict[str, Any]
    records: int
    at: datetime
    by: UUID | None
    undone_at: datetime | None
    undone_by: UUID | None
    left_over: list[Left] | None


class ListedBatch(BatchResult):
    who: str | None
    undoable: bool


class Batches(ResponseModel):
    items: list[ListedBatch]


_ITEMS: Final = (
    list[One],
    Constraint(min_length=1, max_length=batches.MAX_RECORDS, description="The records, each once."),
)


_AT_LEAST_ONE_FIELD: Final = ConfigDict(json_schema_extra={"minProperties": 1})


def _model(kind: RecordType) -> Any:
    """Generate the request model of a batch: set fields, delete, or tag if the record type can have tags."""
    title = kind.one.capitalize()
    changes = type(f"{title}BatchChanges", (CHANGE[kind.name],), {"model_config": _AT_LEAST_ONE_FIELD})
    set_: dict[str, Any] = {"what": (Literal["set"], ...), "items": _ITEMS, "changes": (changes, ...)}
    delete: dict[str, Any] = {"what": (Literal["delete"], ...), "items": _ITEMS}
    one: Any = create_model(f"{title}BatchSet", __base__=RequestModel, **set_)
    one |= create_model(f"{title}BatchDelete", __base__=RequestModel, **delete)
    if kind.name in LINKABLE:
        tag: dict[str, Any] = {"what": (Literal["tag", "untag"], ...), "items": _ITEMS, "tag_id": (Id, ...)}
        one |= create_model(f"{title}BatchTag", __base__=RequestModel, **tag)
    root: Any = Annotated[one, Discriminator("what")]
    fields: dict[str, Any] = {"root": (root, ...)}
    return create_model(f"{title}Batch", __base__=RootModel, **fields)


async def _apply(tx: Tx, kind: RecordType, batch: Any) -> Row:
    """Make the change that a batch request asks for, and return the saved batch."""
    items = [(item.id, item.version) for item in batch.items]
    if batch.what == "set":
        return await batches.apply(tx, kind, items, models.provided_fields(batch.changes))
    if batch.what == "delete":
        return await batches.delete(tx, kind, items)
    return await batches.tag(tx, kind, items, batch.tag_id, remove=batch.what == "untag")


def _apply_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/batches",
        name=f"batch{kind.one.capitalize()}",
        summary=f"Apply one change to many {kind.name}, all or none",
        tag=kind.name,
        needs=permissions.Permission.BULK,
        kind=kind.name,
        request_body=Body(_model(kind)),
        responses=(SuccessResponse(201, "The changes are saved. The batch can be undone.", BatchResult),),
        error_statuses=(412,),
        writes=True,
    )
    async def apply_batch(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.value(await _apply(tx, kind, call.body.root), status=201)

        return replies.response(await call.ctx.write(work))

    return apply_batch


@operation(
    "GET",
    "/batches",
    name="listBatches",
    summary="List batches, newest first",
    tag="batches",
    needs=permissions.Permission.BULK,
    params=(params.LIMIT,),
    responses=(SuccessResponse(200, "The batches.", Batches),),
)
async def _list_batches(call: Call) -> Response:
    async with call.ctx.read() as connection:
        rows = await batches.batches(connection, call.query["limit"])
    return replies.response(replies.value({"items": rows}))


@operation(
    "POST",
    "/batches/{id}/undo",
    name="undoBatch",
    summary="Undo a batch",
    tag="batches",
    needs=permissions.Permission.BULK,
    responses=(SuccessResponse(200, "The unchanged records are restored; `left_over` lists the others.", BatchResult),),
    writes=True,
)
async def _undo_batch(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        return replies.value(await batches.undo(tx, call.id))

    return replies.response(await call.ctx.write(work))


OPERATIONS: Final = (*(_apply_operation(kind) for kind in RECORD_TYPES.values()), _list_batches, _undo_batch)

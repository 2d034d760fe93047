"""Finds duplicates, merges records, and undoes merges."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint
from pydantic import create_model

from threefold_crm.api import models, params, replies
from threefold_crm.api.models import READ, Id, RequestModel, ResponseModel, list_of
from threefold_crm.api.operation_types import Body, Call, Operation, SuccessResponse, operation
from threefold_crm.model import permissions
from threefold_crm.model.record_types import CASES, MERGEABLE, RECORD_TYPES, RecordType
from threefold_crm.records import merging
from threefold_crm.request_context import Reply, Tx

Side = Literal["keep", "drop"]


class Merge(ResponseModel):
    """A merge of two records. `undoable`: it is not undone yet, and no person in it was erased."""

    id: UUID
    kind: str
    kept_id: UUID
    dropped_id: UUID
    kept: str | None
    dropped: str | None
    at: datetime
    by: UUID | None
    who: str | None
    undone_at: datetime | None
    undone_by: UUID | None
    undoable: bool


class Merges(ResponseModel):
    items: list[Merge]


class Merged(ResponseModel):
    id: Annotated[UUID, Constraint(description="The id of the merge, to undo it.")]
    kept_id: UUID
    dropped_id: UUID


def _merge_model(kind: RecordType) -> type[RequestModel]:
    sides: dict[str, Any] = {
        field.name: (Side, Constraint(default="keep", description=field.title))
        for field in kind.fields
        if not field.kept
    }
    choices = create_model(f"{kind.one.capitalize()}Choices", __base__=RequestModel, **sides)
    about = "For each field, which record's value to keep. Default: that of the kept record, unless it is empty."
    fields: dict[str, Any] = {
        "keep": (Id, Constraint(description="The record that stays.")),
        "drop": (Id, Constraint(description="The record to merge into it.")),
        "choices": (choices, Constraint(default=None, json_schema_extra=models.no_default, description=about)),
    }
    return create_model(f"{kind.one.capitalize()}Merge", __base__=RequestModel, **fields)


def _duplicates_model(kind: RecordType) -> type[ResponseModel]:
    title = kind.one.capitalize()
    rows = list_of(READ[kind.name])
    group: dict[str, Any] = {"why": (str, ...), "rows": (rows, Constraint(description="The records, oldest first."))}
    fields: dict[str, Any] = {
        "items": (list_of(create_model(f"{title}Duplicates", __base__=ResponseModel, **group)), ...)
    }
    return create_model(f"{title}DuplicatesPage", __base__=ResponseModel, **fields)


def _duplicates_operation(kind: RecordType) -> Operation:
    @operation(
        "GET",
        f"/{kind.name}/duplicates",
        name=f"duplicatesOf{kind.one.capitalize()}",
        summary=f"Find probable duplicates of {kind.name}",
        tag=kind.name,
        needs=permissions.Permission.MERGE,
        kind=kind.name,
        params=(params.LIMIT,),
        responses=(SuccessResponse(200, "Groups of duplicates, with the reason for each.", _duplicates_model(kind)),),
    )
    async def find_duplicates(call: Call) -> Response:
        async with call.ctx.read() as connection:
            groups = await merging.duplicates(connection, kind, call.query["limit"])
        items = [{"why": group.why, "rows": group.rows} for group in groups]
        return replies.response(replies.value({"items": items}))

    return find_duplicates


def _merge_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/merge",
        name=f"merge{kind.one.capitalize()}",
        summary=f"Merge two {kind.name}",
        tag=kind.name,
        needs=permissions.Permission.MERGE,
        kind=kind.name,
        request_body=Body(_merge_model(kind)),
        responses=(SuccessResponse(201, "The records are merged.", Merged),),
        writes=True,
    )
    async def merge_records(call: Call) -> Response:
        sent = call.body
        choices = models.provided_fields(sent.choices) if sent.choices is not None else {}

        async def work(tx: Tx) -> Reply:
            merge_id = await merging.merge(tx, kind, sent.keep, sent.drop, choices)
            return replies.value({"id": merge_id, "kept_id": sent.keep, "dropped_id": sent.drop}, status=201)

        return replies.response(await call.ctx.write(work))

    return merge_records


def _list_operation(kind: RecordType) -> Operation:
    @operation(
        "GET",
        f"/{kind.name}/merges",
        name=f"mergesOf{kind.one.capitalize()}",
        summary=f"List the merges of {kind.name}, newest first",
        tag=kind.name,
        needs=permissions.Permission.HISTORY,
        kind=kind.name,
        params=(params.LIMIT,),
        responses=(SuccessResponse(200, "The merges.", Merges),),
    )
    async def list_merges(call: Call) -> Response:
        async with call.ctx.read() as connection:
            rows = await merging.merges(connection, kind, call.query["limit"])
        return replies.response(replies.value({"items": rows}))

    return list_merges


@operation(
    "POST",
    "/merges/{id}/undo",
    name="undoMerge",
    summary="Undo a merge",
    about="409 if a value that the merge set has changed since; the message names these values.",
    tag="merges",
    needs=permissions.Permission.MERGE,
    responses=(SuccessResponse(200, "The merge is undone.", Merged),),
    writes=True,
)
async def _undo_merge(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        row = await merging.undo(tx, call.id)
        return replies.value({name: row[name] for name in ("id", "kept_id", "dropped_id")})

    return replies.response(await call.ctx.write(work))


def _operations_of(kind: RecordType) -> list[Operation]:
    """Return the merge operations of one record type, in the order of the OpenAPI document."""
    if kind.name in CASES:  # case_operations.py has their merge operation: POST /{name}/{id}/merge
        return [_list_operation(kind)]
    return [_list_operation(kind), _duplicates_operation(kind), _merge_operation(kind)]


OPERATIONS: Final = (
    *(each for name in (*MERGEABLE, *CASES) for each in _operations_of(RECORD_TYPES[name])),
    _undo_merge,
)

"""Finds duplicates, merges records, and undoes merges."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Literal
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint
from pydantic import create_model

from threefold_crm.api import models, params, replies
from threefold_crm.api.models import READ, Id, RequestModel, ResponseModel
from threefold_crm.api.operations import Body, Call, Handler, Operation, SuccessResponse, add
from threefold_crm.api.shapes import list_of
from threefold_crm.model import permissions
from threefold_crm.model.record_types import CASES, MERGEABLE, RECORD_TYPES, RecordType
from threefold_crm.records import merge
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


def _duplicates_handler(kind: RecordType) -> Handler:
    async def finding(call: Call) -> Response:
        async with call.ctx.read() as connection:
            groups = await merge.duplicates(connection, kind, call.query["limit"])
        items = [{"why": group.why, "rows": group.rows} for group in groups]
        return replies.response(replies.value({"items": items}))

    return finding


def _merge_handler(kind: RecordType) -> Handler:
    async def merging(call: Call) -> Response:
        sent = call.body
        choices = models.provided_fields(sent.choices) if sent.choices is not None else {}

        async def work(tx: Tx) -> Reply:
            merge_id = await merge.merge(tx, kind, sent.keep, sent.drop, choices)
            return replies.value({"id": merge_id, "kept_id": sent.keep, "dropped_id": sent.drop}, status=201)

        return replies.response(await call.ctx.write(work))

    return merging


def _list_handler(kind: RecordType) -> Handler:
    async def listing(call: Call) -> Response:
        async with call.ctx.read() as connection:
            rows = await merge.merges(connection, kind, call.query["limit"])
        return replies.response(replies.value({"items": rows}))

    return listing


async def _undo_merge(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        row = await merge.undo(tx, call.id)
        return replies.value({name: row[name] for name in ("id", "kept_id", "dropped_id")})

    return replies.response(await call.ctx.write(work))


def describe() -> None:
    for name in (*MERGEABLE, *CASES):
        kind = RECORD_TYPES[name]
        title = kind.one.capitalize()
        common: dict[str, Any] = {"tag": name, "kind": name}
        add(
            Operation(
                "GET",
                f"/{name}/merges",
                f"mergesOf{title}",
                f"List the merges of {name}, newest first",
                handler=_list_handler(kind),
                needs=permissions.Permission.HISTORY,
                params=(params.LIMIT,),
                responses=(SuccessResponse(200, "The merges.", Merges),),
                **common,
            )
        )
        if name in CASES:  # cases.py has their merge operation: POST /{name}/{id}/merge
            continue
        common["needs"] = permissions.Permission.MERGE
        add(
            Operation(
                "GET",
                f"/{name}/duplicates",
                f"duplicatesOf{title}",
                f"Find probable duplicates of {name}",
                handler=_duplicates_handler(kind),
                params=(params.LIMIT,),
                responses=(
                    SuccessResponse(200, "Groups of duplicates, with the reason for each.", _duplicates_model(kind)),
                ),
                **common,
            )
        )
        add(
            Operation(
                "POST",
                f"/{name}/merge",
                f"merge{title}",
                f"Merge two {name}",
                handler=_merge_handler(kind),
                request_body=Body(_merge_model(kind)),
                responses=(SuccessResponse(201, "The records are merged.", Merged),),
                writes=True,
                **common,
            )
        )
    add(
        Operation(
            "POST",
            "/merges/{id}/undo",
            "undoMerge",
            "Undo a merge",
            tag="merges",
            handler=_undo_merge,
            needs=permissions.Permission.MERGE,
            responses=(SuccessResponse(200, "The merge is undone.", Merged),),
            writes=True,
            about="409 if a value that the merge set has changed since; the message names these values.",
        )
    )

"""Saved views: named lists with their filters, sort order and columns."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Final
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold_crm.api import params, replies
from threefold_crm.api.models import PATTERNS, KindName, RequestModel, ResponseModel
from threefold_crm.api.operation_types import Body, Call, Param, SuccessResponse, operation
from threefold_crm.model import permissions
from threefold_crm.model.record_types import RECORD_TYPES, FieldType
from threefold_crm.records import views
from threefold_crm.request_context import Reply, Tx

_Name = Annotated[
    str,
    Constraint(
        min_length=1,
        max_length=views.MAX_NAME_LENGTH,
        pattern=PATTERNS[FieldType.TEXT, True],
        examples=["Urgent, mine"],
    ),
]
_QueryString = Annotated[
    str,
    Constraint(
        max_length=2000,
        pattern=r"^[!-~]*$",
        description="The query string of the list, with its filters and sort order.",
        examples=["priority.le=2&sort=-updated_at"],
    ),
]
_Columns = Annotated[
    list[Annotated[str, Constraint(max_length=60, pattern="^[a-z_]+$")]],
    Constraint(max_length=30, description="The fields to show, in order. Empty: the default columns."),
]
_KIND_PARAMETER: Final = Param("kind", "The record type of the lists.", params.choice(*RECORD_TYPES), required=True)


class ViewSave(RequestModel):
    """A view to save. It replaces the view with the same record type and name."""

    kind: KindName
    name: _Name
    asked: _QueryString = ""
    columns: _Columns = Constraint(default_factory=list)
    shared: Annotated[bool, Constraint(description="Whether all employees can use it.")] = False


class SavedView(ResponseModel):
    id: UUID
    kind: str
    name: str
    asked: str
    columns: list[str]
    shared: bool
    mine: Annotated[bool, Constraint(description="Whether the user can change it.")]
    created_by: UUID | None
    created_at: datetime
    updated_at: datetime


class Views(ResponseModel):
    items: list[SavedView]


@operation(
    "GET",
    "/views",
    name="listViews",
    summary="List saved views",
    tag="views",
    needs=permissions.Permission.VIEW,
    params=(_KIND_PARAMETER,),
    responses=(SuccessResponse(200, "The shared views and the user's own ones, ordered by name.", Views),),
)
async def _list_views(call: Call) -> Response:
    async with call.ctx.read() as connection:
        rows = await views.views(connection, call.ctx.actor, RECORD_TYPES[call.query["kind"]])
    return replies.response(replies.value({"items": rows}))


@operation(
    "POST",
    "/views",
    name="saveView",
    summary="Save a view, or replace the one with the same name",
    tag="views",
    needs=permissions.Permission.VIEW,
    request_body=Body(ViewSave),
    responses=(SuccessResponse(200, "The saved view.", SavedView),),
    writes=True,
)
async def _save_view(call: Call) -> Response:
    sent = call.body

    async def work(tx: Tx) -> Reply:
        row = await views.save(tx, RECORD_TYPES[sent.kind], sent.name, sent.asked, sent.columns, shared=sent.shared)
        return replies.value(row)

    return replies.response(await call.ctx.write(work))


@operation(
    "DELETE",
    "/views/{id}",
    name="removeView",
    summary="Remove a view",
    about="Only its creator or an administrator can remove a shared view.",
    tag="views",
    needs=permissions.Permission.VIEW,
    responses=(SuccessResponse(204, "Removed."),),
    writes=True,
)
async def _delete_view(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        await views.remove(tx, call.id)
        return replies.NOTHING

    return replies.response(await call.ctx.write(work))


OPERATIONS: Final = (_list_views, _save_view, _delete_view)

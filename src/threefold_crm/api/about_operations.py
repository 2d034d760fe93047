"""Operations on no single record type: the user's identity, the full-text search, and the feed of changes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold_crm.api import params, replies
from threefold_crm.api.models import KIND, ResponseModel
from threefold_crm.api.operation_types import Call, Param, SuccessResponse, operation
from threefold_crm.crm_services import services_of
from threefold_crm.datalog import changes_feed
from threefold_crm.model import permissions
from threefold_crm.model.permissions import UserRole
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.request_context import Row


class Me(ResponseModel):
    """The authenticated user. `may`: for each permitted operation, the record types that it applies to."""

    user: UUID | None
    name: str
    role: UserRole
    contact: UUID | None
    device: UUID | None
    may: dict[str, list[str]]


class Found(ResponseModel):
    kind: Annotated[str, Constraint(pattern=KIND)]
    id: UUID
    title: str
    detail: str
    number: Annotated[int | None, Constraint(description="The number of an issue.")]


class Search(ResponseModel):
    items: list[Found]


class Changed(ResponseModel):
    """One change to one record, from the data log."""

    record_id: UUID
    version: int
    kind: str
    op: Literal["create", "update", "delete"]
    at: datetime
    actor: UUID | None
    device: UUID | None
    reason: str | None
    changes: Annotated[
        dict[str, tuple[Any, Any]] | None,
        Constraint(description="Field: [old value, new value]. Null for a new record and for erased data."),
    ]


class Changes(ResponseModel):
    items: list[Changed]
    next: Annotated[str, Constraint(description="The cursor for `after`. It is always present, even without changes.")]


Q: Final = Param(
    "q",
    "The words to search for. A word also matches longer words that begin with it.",
    params.Words,
    required=True,
)
SEARCH_LIMIT: Final = replace(params.LIMIT, default=20)
SINCE: Final = Param("after", "`next` of the previous response. `now`: only future changes.", params.Cursor)
WAIT: Final = Param("wait", "Wait up to this many seconds for a change.", params.whole(0, 30), default=0)
FEED_LIMIT: Final = Param(
    "limit", "The maximum number of changes.", params.whole(1, changes_feed.MAX_CHANGES), default=100
)


@operation(
    "GET",
    "/me",
    name="me",
    summary="Read the authenticated user and its permissions",
    tag="about",
    needs=permissions.Permission.SELF,
    responses=(SuccessResponse(200, "The user.", Me),),
)
async def _get_user(call: Call) -> Response:
    actor = call.ctx.actor
    may = {
        permission.value: [kind for kind in RECORD_TYPES if permissions.allows(actor, permission, kind)]
        for permission in permissions.Permission
    }
    may |= {
        permission.value: ["*"]
        for permission in permissions.GENERAL_PERMISSIONS
        if permissions.allows(actor, permission)
    }
    return replies.response(
        replies.value(
            {
                "user": actor.user,
                "name": actor.name,
                "role": actor.role.value,
                "contact": actor.contact,
                "device": actor.device,
                "may": {name: kinds for name, kinds in may.items() if kinds},
            }
        )
    )


@operation(
    "GET",
    "/search",
    name="search",
    summary="Search records of all types",
    about="Customers find only their own records, and products.",
    tag="search",
    needs=permissions.Permission.SEARCH,
    params=(Q, SEARCH_LIMIT),
    responses=(SuccessResponse(200, "The matching records, best match first.", Search),),
)
async def _search(call: Call) -> Response:
    text = call.query["q"]
    async with call.ctx.read() as connection:
        hits = await records.search(connection, call.ctx.actor, text, call.query["limit"]) if text.strip() else []
    found = [
        {"kind": hit.kind, "id": hit.id, "title": hit.title, "detail": hit.detail, "number": hit.number} for hit in hits
    ]
    return replies.response(replies.value({"items": found}))


@operation(
    "GET",
    "/changes",
    name="changes",
    summary="List the changes since a cursor",
    about="Omit `after` to start with the oldest change, or start with `after=now` for future changes only. "
    "Then repeat with `next` of each response. Each change is returned once; those of one record are in order.",
    tag="changes",
    needs=permissions.Permission.FEED,
    params=(SINCE, WAIT, FEED_LIMIT),
    responses=(SuccessResponse(200, "All changes since the cursor, in the order in which they were saved.", Changes),),
)
async def _list_changes(call: Call) -> Response:
    """Return the changes since a cursor. With `wait`, delay the response until there are any (long polling).

    The database is queried again after each saved change, and every second, because a long-running transaction can
    delay the visibility of newer changes. No connection is held while waiting.
    """
    after = call.query["after"]
    if after == "now":
        async with call.ctx.read() as connection:
            after = await changes_feed.latest_cursor(connection)
    rows, cursor = await _changes_since(call, after)
    if rows or not call.query["wait"]:
        return _changes_page(rows, cursor)
    live = services_of(call.request).live
    notifications = live.subscribe(call.ctx.actor)
    try:
        for _ in range(call.query["wait"]):
            rows, cursor = await _changes_since(call, after)
            if rows or await call.request.is_disconnected():
                break
            with suppress(TimeoutError):
                await asyncio.wait_for(anext(notifications), 1)
    finally:
        await notifications.aclose()
    return _changes_page(rows, cursor)


async def _changes_since(call: Call, after: str | None) -> tuple[list[Row], str]:
    async with call.ctx.read() as connection:
        return await changes_feed.changes(connection, call.ctx.actor, after, call.query["limit"])


def _changes_page(rows: list[Row], cursor: str) -> Response:
    return replies.response(replies.value({"items": rows, "next": cursor}))


OPERATIONS: Final = (_get_user, _search, _list_changes)

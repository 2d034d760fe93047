"""Deferred requests, which were accepted while the database was not available, and the read-only mode.

The edge implements both (`EdgeServices`).
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold_crm.api import params, replies
from threefold_crm.api.models import LINE, Instant, RequestModel, ResponseModel
from threefold_crm.api.operations import OPERATIONS, Body, Call, Operation, Param, SuccessResponse, add
from threefold_crm.model import permissions
from threefold_crm.model.record_types import LINKABLE
from threefold_crm.request_context import Reply, Tx
from threefold_crm.services import edge_services_of

DEFERRED: Final = frozenset(
    {"/queries", "/requests", "/interactions", "/queries/{id}/answers", "/requests/{id}/answers"}
    | {f"/{kind}/{{id}}/attachments" for kind in LINKABLE}
)


class Intake(ResponseModel):
    """A request that was accepted while the database did not accept changes."""

    id: UUID
    state: Annotated[
        Literal["waiting", "applied", "rejected"], Constraint(description="applied: the record exists, see `link`.")
    ]
    title: Annotated[str, Constraint(description="The subject, the beginning of the text, or the names of the files.")]
    author: UUID
    taken_at: datetime
    applied_at: Annotated[datetime | None, Constraint(description="When it was applied or rejected.")]
    link: str | None
    problem: Annotated[
        dict[str, Any] | None, Constraint(description="The reason if it was rejected, as a problem document.")
    ]
    sent: Annotated[dict[str, Any] | None, Constraint(description="The text and the `files` of a rejected request.")]
    handled_at: Annotated[
        datetime | None, Constraint(description="When an employee marked the rejected request as handled.")
    ]


class Taken(Intake):
    """The response with status 202."""

    message: str
    goto: Annotated[str, Constraint(description="Always empty: the record has no page yet.")]


class Intakes(ResponseModel):
    items: list[Intake]


class ReadOnly(RequestModel):
    """The read-only mode. `until` is shown to users only; the mode does not end automatically."""

    read_only: bool
    reason: Annotated[str, Constraint(max_length=200, pattern=LINE, examples=["maintenance"])] = ""
    until: Instant | None = None


class Mode(ResponseModel):
    read_only: bool
    reason: str | None
    until: datetime | None
    by_flag: Annotated[bool, Constraint(description="Set by `threefold crm serve --read-only`, for that process only.")]


async def _one(call: Call) -> Response:
    found = await edge_services_of(call.request).intake.one(call.ctx.actor, call.id)
    return replies.response(replies.value(found))


async def _all(call: Call) -> Response:
    items = await edge_services_of(call.request).intake.listed(call.ctx.actor, mine=call.query["mine"])
    return replies.response(replies.value({"items": items}))


async def _handled(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        return replies.value(await edge_services_of(call.request).intake.handle(tx, call.id))

    return replies.response(await call.ctx.write(work))


async def _mode(call: Call) -> Response:
    return replies.response(replies.value(await edge_services_of(call.request).read_only.get()))


async def _set_mode(call: Call) -> Response:
    mode, sent = edge_services_of(call.request).read_only, call.body

    async def work(tx: Tx) -> Reply:
        return replies.value(await mode.set(tx, on=sent.read_only, reason=sent.reason, until=sent.until))

    reply = await call.ctx.write(work)
    await mode.refresh()
    return replies.response(reply)


def _document_status_202() -> None:
    """Add the response 202 to all operations that can be deferred."""
    accepted = SuccessResponse(
        202, "Accepted while the database is not available; applied later.", Taken, headers=("Location",)
    )
    for index, operation in enumerate(OPERATIONS):
        if operation.method == "POST" and operation.path in DEFERRED:
            OPERATIONS[index] = replace(operation, responses=(*operation.responses, accepted))


def describe() -> None:
    """Add the operations. Must be called after the modules whose operations can be deferred."""
    _document_status_202()
    one = (SuccessResponse(200, "The deferred request.", Intake),)
    add(
        Operation(
            "GET",
            "/intake",
            "listIntake",
            "List deferred requests",
            tag="intake",
            handler=_all,
            needs=permissions.Permission.SELF,
            params=(Param("mine", "Only the user's own requests.", params.YesNo, default=False),),
            responses=(SuccessResponse(200, "The deferred requests, newest first.", Intakes),),
            about="Returns waiting and rejected requests. The user's own requests also include those that were applied "
            "in the last two weeks.",
        )
    )
    add(
        Operation(
            "GET",
            "/intake/{id}",
            "getIntake",
            "Read the state of a deferred request",
            tag="intake",
            handler=_one,
            needs=permissions.Permission.SELF,
            responses=one,
        )
    )
    add(
        Operation(
            "POST",
            "/intake/{id}/handled",
            "handleIntake",
            "Mark a rejected request as handled",
            tag="intake",
            handler=_handled,
            needs=permissions.Permission.WORK,
            responses=one,
            writes=True,
        )
    )
    mode = (SuccessResponse(200, "The current mode.", Mode),)
    add(
        Operation(
            "GET",
            "/read-only",
            "getReadOnly",
            "Read whether the CRM is in read-only mode",
            tag="intake",
            handler=_mode,
            needs=permissions.Permission.SELF,
            responses=mode,
        )
    )
    add(
        Operation(
            "PUT",
            "/read-only",
            "setReadOnly",
            "Switch the read-only mode on or off",
            tag="intake",
            handler=_set_mode,
            needs=permissions.Permission.ADMINISTER,
            request_body=Body(ReadOnly),
            responses=mode,
            writes=True,
            about="All CRM processes apply it within seconds. They then refuse changes with 503 and the reason.",
        )
    )

"""Deferred requests, which were accepted while the database was not available, and the read-only mode.

The edge implements both (`EdgeServices`).
"""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold_crm.api import params, replies
from threefold_crm.api.models import LINE, Instant, RequestModel, ResponseModel
from threefold_crm.api.operation_types import Body, Call, Param, SuccessResponse, operation
from threefold_crm.crm_services import edge_services_of
from threefold_crm.model import permissions
from threefold_crm.request_context import Reply, Tx


class IntakeResponse(ResponseModel):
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


class Taken(IntakeResponse):
    """The response with status 202."""

    message: str
    goto: Annotated[str, Constraint(description="Always empty: the record has no page yet.")]


# The further response of each operation whose requests the edge can defer.
DEFERRED: Final = SuccessResponse(
    202, "Accepted while the database is not available; applied later.", Taken, headers=("Location",)
)


class Intakes(ResponseModel):
    items: list[IntakeResponse]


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


@operation(
    "GET",
    "/intake/{id}",
    name="getIntake",
    summary="Read the state of a deferred request",
    tag="intake",
    needs=permissions.Permission.SELF,
    responses=(SuccessResponse(200, "The deferred request.", IntakeResponse),),
)
async def _get_deferred(call: Call) -> Response:
    found = await edge_services_of(call.request).intake.one(call.ctx.actor, call.id)
    return replies.response(replies.value(found))


@operation(
    "GET",
    "/intake",
    name="listIntake",
    summary="List deferred requests",
    about="Returns waiting and rejected requests. The user's own requests also include those that were applied "
    "in the last two weeks.",
    tag="intake",
    needs=permissions.Permission.SELF,
    params=(Param("mine", "Only the user's own requests.", params.YesNo, default=False),),
    responses=(SuccessResponse(200, "The deferred requests, newest first.", Intakes),),
)
async def _list_deferred(call: Call) -> Response:
    items = await edge_services_of(call.request).intake.listed(call.ctx.actor, mine=call.query["mine"])
    return replies.response(replies.value({"items": items}))


@operation(
    "POST",
    "/intake/{id}/handled",
    name="handleIntake",
    summary="Mark a rejected request as handled",
    tag="intake",
    needs=permissions.Permission.WORK,
    responses=(SuccessResponse(200, "The deferred request.", IntakeResponse),),
    writes=True,
)
async def _mark_handled(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        return replies.value(await edge_services_of(call.request).intake.handle(tx, call.id))

    return replies.response(await call.ctx.write(work))


@operation(
    "GET",
    "/read-only",
    name="getReadOnly",
    summary="Read whether the CRM is in read-only mode",
    tag="intake",
    needs=permissions.Permission.SELF,
    responses=(SuccessResponse(200, "The current mode.", Mode),),
)
async def _get_mode(call: Call) -> Response:
    return replies.response(replies.value(await edge_services_of(call.request).read_only.get()))


@operation(
    "PUT",
    "/read-only",
    name="setReadOnly",
    summary="Switch the read-only mode on or off",
    about="All CRM processes apply it within seconds. They then refuse changes with 503 and the reason.",
    tag="intake",
    needs=permissions.Permission.ADMINISTER,
    request_body=Body(ReadOnly),
    responses=(SuccessResponse(200, "The current mode.", Mode),),
    writes=True,
)
async def _set_mode(call: Call) -> Response:
    mode, sent = edge_services_of(call.request).read_only, call.body

    async def work(tx: Tx) -> Reply:
        return replies.value(await mode.set(tx, on=sent.read_only, reason=sent.reason, until=sent.until))

    reply = await call.ctx.write(work)
    await mode.refresh()
    return replies.response(reply)


OPERATIONS: Final = (_list_deferred, _get_deferred, _mark_handled, _get_mode, _set_mode)

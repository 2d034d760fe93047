"""Reads incidents, and the figures of their reviews."""

from __future__ import annotations

from datetime import date, datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold_crm.api import replies
from threefold_crm.api.models import ResponseModel
from threefold_crm.api.operation_types import Call, SuccessResponse, operation
from threefold_crm.model import permissions
from threefold_crm.readiness.incidents import incidents, resolution

_MAX_LISTED: Final = 200


class IncidentResponse(ResponseModel):
    id: UUID
    title: str
    scenario: str
    state: Literal["open", "resolved", "reviewed"]
    exercise: bool
    began_at: datetime


class Incidents(ResponseModel):
    items: list[IncidentResponse]


class IncidentStep(ResponseModel):
    id: UUID
    text: str
    owner: str
    due_on: date | None
    done_at: datetime | None


class IncidentMilestone(ResponseModel):
    label: str
    at: datetime | None
    seconds: Annotated[float | None, Constraint(description="Since the incident began.")]


class IncidentObjectives(ResponseModel):
    rto_seconds: int | None
    rto_met: bool | None
    rpo_seconds: int | None
    rpo_met: bool | None


class IncidentLoss(ResponseModel):
    changes: Annotated[int | None, Constraint(description="0, or null if the timeline does not show it.")]
    text: str


class IncidentReview(ResponseModel):
    incident: IncidentResponse
    times: Annotated[
        dict[str, IncidentMilestone],
        Constraint(description="detected, decided, calls_moved, restored, first_told, last_told and resolved."),
    ]
    objectives: IncidentObjectives
    lost: IncidentLoss
    outreach: dict[str, Any]
    damage: dict[str, Any]
    causes: str
    went_well: str
    steps: list[IncidentStep]
    actions: list[IncidentStep]


@operation(
    "GET",
    "/incidents",
    name="listIncidents",
    summary="List incidents",
    about=f"Returns at most {_MAX_LISTED} incidents, without duplicates.",
    tag="incidents",
    needs=permissions.Permission.WORK,
    responses=(SuccessResponse(200, "The open incidents, then the others, each newest first.", Incidents),),
)
async def _list_incidents(call: Call) -> Response:
    async with call.ctx.read() as connection:
        rows = await incidents.listed(connection, _MAX_LISTED)
    return replies.response(replies.value({"items": [resolution.facts(row) for row in rows]}))


@operation(
    "GET",
    "/incidents/{id}/review",
    name="getIncidentReview",
    summary="Read the review of an incident",
    about="Also works while the incident is open. A duplicate has the review of the other incident.",
    tag="incidents",
    needs=permissions.Permission.WORK,
    responses=(SuccessResponse(200, "The figures. What the timeline does not show is null.", IncidentReview),),
)
async def _get_review(call: Call) -> Response:
    async with call.ctx.read() as connection:
        figures = await resolution.figures(connection, await incidents.leading(connection, call.id))
    return replies.response(replies.value(figures))


OPERATIONS: Final = (_list_incidents, _get_review)

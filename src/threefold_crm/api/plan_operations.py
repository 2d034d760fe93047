"""The plan for the day of a disaster, for programs that read it. Administrators change it on its pages."""

from __future__ import annotations

from datetime import date, datetime
from typing import Annotated, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold_crm.api import replies
from threefold_crm.api.models import ResponseModel
from threefold_crm.api.operation_types import Call, SuccessResponse, operation
from threefold_crm.crm_services import edge_services_of
from threefold_crm.model import permissions
from threefold_crm.readiness.plan import plan_reading
from threefold_crm.readiness.plan.plan_contents import agreement_state


class PlanMember(ResponseModel):
    id: UUID
    name: str
    role: str
    phone: str
    other_phone: str
    email: str
    substitute: str
    substitute_phone: str


class PlanObjectives(ResponseModel):
    """The recovery time objective and the recovery point objective; null if not set."""

    rto_seconds: int | None
    rpo_seconds: int | None


class PlanPriority(PlanObjectives):
    id: UUID
    name: str
    drilled: Annotated[bool, Constraint(description="Drills are measured against its objectives.")]
    owner: str
    notes: str


class PlanStep(ResponseModel):
    id: UUID
    scenario: str
    text: str
    owner: str


class PlanAgreement(ResponseModel):
    id: UUID
    partner: str
    terms: str
    ends_on: date | None
    state: Literal["valid", "ending", "ended"]
    contact: str
    phone: str
    email: str
    seats: int


class PlanScript(ResponseModel):
    """The newest approved version of a script, with its placeholders."""

    id: UUID
    scenario: str
    channel: Literal["call", "mail", "chat"]
    language: str
    title: str
    subject: str
    body: str
    version: int
    approved_by: str
    approved_at: datetime


class PlanSeat(ResponseModel):
    id: UUID
    agreement_id: UUID
    name: str
    user_id: UUID
    incident_id: Annotated[UUID | None, Constraint(description="The incident that it is unlocked for; null: locked.")]


class WholePlan(ResponseModel):
    version: Annotated[int, Constraint(description="The newest approved version; 0 if there is none.")]
    approved_by: str | None
    approved_at: datetime | None
    changed_since_approval: bool
    objectives: PlanObjectives
    findings: Annotated[
        list[str],
        Constraint(description="Faults of the protection and the last drill; what is missing, has ended or ends soon."),
    ]
    scenarios: Annotated[dict[str, str], Constraint(description="The label of each scenario, by its key.")]
    board: list[PlanMember]
    priorities: list[PlanPriority]
    steps: list[PlanStep]
    agreements: list[PlanAgreement]
    scripts: list[PlanScript]
    seats: list[PlanSeat]


@operation(
    "GET",
    "/plan",
    name="readPlan",
    summary="Read the plan for the day of a disaster",
    about="Board, priorities and steps are in their order. Drafts of scripts are left out.",
    tag="plan",
    needs=permissions.Permission.WORK,
    responses=(SuccessResponse(200, "The current plan, including changes since its approval.", WholePlan),),
)
async def _get_plan(call: Call) -> Response:
    async with call.ctx.read() as connection:
        plan = await plan_reading.read_plan(connection)
    agreements = [{**row, "state": agreement_state(row, plan.today)} for row in plan.agreements]
    lists = (
        ("board", PlanMember, plan.board),
        ("priorities", PlanPriority, plan.priorities),
        ("steps", PlanStep, plan.steps),
        ("agreements", PlanAgreement, agreements),
        ("scripts", PlanScript, plan.scripts),
        ("seats", PlanSeat, plan.seats),
    )
    shown = {name: [{key: row[key] for key in model.model_fields} for row in rows] for name, model, rows in lists}
    summary, measured = plan_reading.summary_of(plan), edge_services_of(call.request).site().protection.finding_texts
    return replies.response(replies.value(summary | shown | {"findings": [*measured, *summary["findings"]]}))


OPERATIONS: Final = (_get_plan,)

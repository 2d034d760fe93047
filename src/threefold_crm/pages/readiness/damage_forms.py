"""The forms of a damage estimate: its assumptions, and the costs that are entered by hand.

Each form exists for the plan and for an incident. Administrators change the plan's, and all staff an incident's.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.output.words import sentence
from threefold_crm.model.errors import Invalid, Stale
from threefold_crm.pages import forms
from threefold_crm.pages.readiness import damage_typed
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import error_alert, require_administrator, require_staff, version_of
from threefold_crm.readiness.damage import entered, situation
from threefold_crm.readiness.damage.amounts import HOUR_S
from threefold_crm.readiness.damage.assumptions import ASSUMPTIONS, ORDER_TIMES, text_of
from threefold_crm.readiness.damage.model import LOSSES
from threefold_crm.readiness.damage.situation import Situation
from threefold_crm.readiness.incidents import opening
from threefold_crm.records import related
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Tx

router = APIRouter(include_in_schema=False)
PLAN: Final = "/plan/damage"
INCIDENT: Final = "/incidents/{incident}/damage"
USUAL_OUTAGE_S: Final = 8 * HOUR_S


@dataclass(frozen=True, slots=True)
class Subject:
    """What a request is about: an incident, or with None the plan."""

    incident: UUID | None

    @classmethod
    def of(cls, request: Request, ctx: RequestContext, *, changes: bool = False) -> Subject:
        """Find out whether a request is about an incident or about the plan, and check the user's permission.

        Raises NotFound for customers, and Forbidden for a change of the plan by an employee.
        """
        require_staff(ctx.actor)
        if "incident" in request.path_params:
            return cls(forms.id_in_path(request.path_params["incident"]))
        if changes:
            require_administrator(ctx.actor)
        return cls(None)

    @property
    def path(self) -> str:
        return INCIDENT.format(incident=self.incident) if self.incident else PLAN

    async def situation(self, connection: Connection) -> Situation:
        if self.incident:
            return await situation.of_incident(connection, self.incident)
        return await situation.of_plan(connection, USUAL_OUTAGE_S)

    async def context(self, connection: Connection, ctx: RequestContext) -> dict[str, Any]:
        """What every template of the damage needs."""
        return {
            "incident": await opening.get(connection, self.incident) if self.incident else None,
            "frame": "readiness/incident_frame.html" if self.incident else "readiness/plan_frame.html",
            "tab": "damage",
            "home": self.path,
            "may_change": self.incident is not None or ctx.actor.is_administrator,
            "items": LOSSES,
        }


@router.get(PLAN + "/assumptions")
@router.get(INCIDENT + "/assumptions")
async def assumptions_page(request: Request, ctx: CurrentContext) -> Response:
    return await _assumptions_page(request, ctx, Subject.of(request, ctx, changes=True))


@router.post(PLAN + "/assumptions")
@router.post(INCIDENT + "/assumptions")
async def change_assumptions(request: Request, ctx: CurrentContext) -> Response:
    subject, sent = Subject.of(request, ctx, changes=True), await forms.fields(request)

    async def work(tx: Tx) -> Reply:
        values = damage_typed.assumptions(sent, (await subject.situation(tx.connection)).company.currency)
        await entered.set_assumptions(tx, subject.incident, values, version_of(sent.get("version", "")))
        return redirect_reply(subject.path, "Assumptions saved.")

    try:
        return to_response(await ctx.write(work))
    except (Invalid, Stale) as error:
        return await _assumptions_page(request, ctx, subject, error, sent)


async def _assumptions_page(
    request: Request,
    ctx: RequestContext,
    subject: Subject,
    error: Exception | None = None,
    sent: Mapping[str, str] | None = None,
) -> Response:
    """After a rejected change the page keeps the typed texts."""
    async with ctx.read() as connection:
        found, context = await subject.situation(connection), await subject.context(connection, ctx)
    saved = {name: damage_typed.field_text(ASSUMPTIONS[name].unit, value) for name, value in found.own.values.items()}
    inherited = {
        name: f"{'Plan' if name in found.plan else 'Default'}: {text_of(ASSUMPTIONS[name].unit, value)}"
        for name, value in found.inherited.items()
    }
    context |= {
        "assumptions": ASSUMPTIONS,
        "order_times": list(enumerate(text.capitalize() for text in ORDER_TIMES)),
        "texts": saved if sent is None else sent,
        "inherited": inherited,
        "version": sent.get("version", "") if sent and isinstance(error, Invalid) else found.own.version,
        "currency": found.company.currency,
    }
    return _form(request, "assumptions", context, error)


@router.get(PLAN + "/costs")
@router.get(INCIDENT + "/costs")
async def costs_page(request: Request, ctx: CurrentContext, item: str = "") -> Response:
    return await _costs_page(request, ctx, Subject.of(request, ctx, changes=True), None, {"item": item})


@router.post(PLAN + "/costs")
@router.post(INCIDENT + "/costs")
async def add_cost(request: Request, ctx: CurrentContext) -> Response:
    subject, sent = Subject.of(request, ctx, changes=True), await forms.fields(request)
    if subject.incident is None:
        sent.pop("item", "")  # the plan has no actual costs

    async def work(tx: Tx) -> Reply:
        cost = damage_typed.cost(sent, (await subject.situation(tx.connection)).company.currency)
        await entered.add_cost(tx, subject.incident, cost)
        return redirect_reply(subject.path, "Cost added.")

    try:
        return to_response(await ctx.write(work))
    except Invalid as error:
        return await _costs_page(request, ctx, subject, error, sent)


@router.post(PLAN + "/costs/{cost}/remove")
@router.post(INCIDENT + "/costs/{cost}/remove")
async def remove_cost(request: Request, ctx: CurrentContext, cost: str) -> Response:
    subject, cost_id = Subject.of(request, ctx, changes=True), forms.id_in_path(cost)
    await request.body()

    async def work(tx: Tx) -> Reply:
        await entered.remove_cost(tx, subject.incident, cost_id)
        return redirect_reply(subject.path, "Cost removed.")

    return to_response(await ctx.write(work))


async def _costs_page(
    request: Request, ctx: RequestContext, subject: Subject, error: Exception | None, sent: Mapping[str, str]
) -> Response:
    async with ctx.read() as connection:
        found, context = await subject.situation(connection), await subject.context(connection, ctx)
    context |= {"texts": sent, "currency": found.company.currency, "max_label": damage_typed.MAX_LABEL}
    return _form(request, "cost", context, error)


async def cost_titles(connection: Connection, found: Situation) -> related.Titles:
    """The names of the accounts and products of the costs."""
    columns = {"accounts": "account_id", "products": "product_id"}
    wanted = {kind: [cost[column] for cost in found.costs if cost[column]] for kind, column in columns.items()}
    return await related.titles(connection, wanted)


def _form(request: Request, name: str, context: Mapping[str, Any], error: Exception | None) -> Response:
    fields = error.fields if isinstance(error, Invalid) else {}
    problems = {
        "errors": {field: sentence(what) for field, what in fields.items()},
        "wrong": error_alert(error) if error is not None and not fields else None,
    }
    template, block = f"readiness/damage_{name}.html", f"{name}_form" if error else ""
    return render(request, template, {**context, **problems}, status=422 if error else 200, block=block)

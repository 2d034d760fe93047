"""What an outage costs: the page of the plan and the tab of an incident, with their forms and their CSV files.

The forms take the assumptions of an estimate, and the costs that are entered by hand. Each form exists for the plan and
for an incident. Administrators change the plan's, and all staff an incident's.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import NotFound
from threefold.kernel.output.words import sentence
from threefold_crm.exchange import import_cells
from threefold_crm.exchange.exports import BOM
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Invalid, InvalidValue, Stale
from threefold_crm.pages import form_input
from threefold_crm.pages.form_input import id_in_path
from threefold_crm.pages.query_parameters import Flag, one_of
from threefold_crm.pages.readiness import damage_typed
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import error_alert, require_administrator, require_staff, version_of
from threefold_crm.readiness.damage import amounts, entered, estimates, formulas
from threefold_crm.readiness.damage import estimate_inputs as situation
from threefold_crm.readiness.damage.amounts import HOUR_S
from threefold_crm.readiness.damage.assumptions import ASSUMPTIONS, ORDER_TIMES, text_of
from threefold_crm.readiness.damage.estimate_inputs import OutageSituation
from threefold_crm.readiness.damage.estimates import PRODUCT_ROWS, SOURCES, EstimatedDamage
from threefold_crm.readiness.damage.formulas import LOSSES, DamageEstimate, Share
from threefold_crm.readiness.incidents import filed_timeline, incidents
from threefold_crm.readiness.outreach import audience
from threefold_crm.records import related
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Tx

_Cells = Sequence[str | int | None]
_UNNAMED: Final = {
    "customer": {formulas.NONE: "No customer", formulas.REST: "All other customers"},
    "product": PRODUCT_ROWS,
}
_KINDS: Final = {"customer": ("accounts", "contacts"), "product": ("products",)}

router = APIRouter(include_in_schema=False)
PLAN: Final = "/plan/damage"
INCIDENT: Final = "/incidents/{incident}/damage"
USUAL_OUTAGE_S: Final = 8 * HOUR_S

_ROWS: Final = 10  # customers, and products, until the reader asks for more
_NO_DATA: Final = ("there is no estimate", "enter assumptions or costs, or add deals and issues to the CRM")


@dataclass(frozen=True, slots=True)
class NamedShare:
    """A row of a damage table: the share of a customer or a product, with its name.

    ``href`` is the record's page. It is empty for a row that stands for no record or for many.
    """

    name: str
    href: str
    share: Share


@dataclass(frozen=True, slots=True)
class CostComparison:
    """The estimated and the actual cost of an item. None: there is no such figure."""

    label: str
    currency: str
    estimated: int | None
    actual: int | None


async def named_shares(connection: Connection, estimate: DamageEstimate, by: str, limit: int) -> list[NamedShare]:
    """Return the largest shares of an estimate, with the names of their customers or products.

    ``by`` is "customer" or "product". The names are today's, so an erased person has none.
    """
    shares = formulas.largest(estimate.customers if by == "customer" else estimate.products, limit)
    names = {key: (name, "") for key, name in _UNNAMED[by].items()}
    for kind in _KINDS[by]:
        titles = await related.titles(connection, {kind: estimates.ids_of(shares)})
        names |= {str(id_): (title, f"/records/{kind}/{id_}") for id_, title in titles.items()}
    return [NamedShare(*names.get(share.key, (f"Deleted {by}", "")), share) for share in shares]


def comparisons(damage: EstimatedDamage) -> list[CostComparison]:
    rows = []
    for item, label in LOSSES.items():
        estimated, actual = damage.estimate.sums(item) if damage.estimate else {}, damage.actual(item)
        rows += [CostComparison(label, each, estimated.get(each), actual.get(each)) for each in {**estimated, **actual}]
    return sorted(rows, key=lambda row: row.currency)


def shares_csv(by: str, rows: Sequence[NamedShare]) -> bytes:
    head = (by, "id", "currency", "lost_orders_cents", "credits_cents", "other_cents", "loss_cents", "delayed_cents")
    return _csv([head, *map(_share_cells, rows)])


def items_csv(damage: EstimatedDamage, estimate: DamageEstimate) -> bytes:
    """The lines with their formulas, the actual costs and the assumptions."""
    rows: list[_Cells] = [("part", "item", "detail", "currency", "cents")]
    for line in estimate.lines:
        part = "loss" if line.item in LOSSES else "not a loss"
        rows.append((part, line.label, line.formula, line.currency, line.cents))
    if estimate.undated_deals:
        rows.append(("left out", "Won deals", estimate.undated_note, None, None))
    actual = [cost for cost in damage.situation.costs if cost["actual"]]
    rows += [("actual", LOSSES[cost["item"]], cost["label"], cost["currency"], cost["cents"]) for cost in actual]
    rows += [
        ("assumption", each.label, f"{each.text} ({SOURCES[each.source].lower()})", None, None)
        for each in estimate.assumptions
    ]
    return _csv(rows)


def _share_cells(row: NamedShare) -> _Cells:
    share = row.share
    figures = (share.lost_orders, share.credits, share.other, share.loss, share.delayed)
    return (row.name, share.key if row.href else "", share.currency, *figures)


def _csv(rows: Sequence[_Cells]) -> bytes:
    """Amounts are in cents, because spreadsheets disagree about the decimal separator."""
    text = io.StringIO(newline="")
    csv.writer(text).writerows(
        [import_cells.escape(cell) if isinstance(cell, str) else cell for cell in row] for row in rows
    )
    return BOM + text.getvalue().encode()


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
            return cls(form_input.id_in_path(request.path_params["incident"]))
        if changes:
            require_administrator(ctx.actor)
        return cls(None)

    @property
    def path(self) -> str:
        return INCIDENT.format(incident=self.incident) if self.incident else PLAN

    async def situation(self, connection: Connection) -> OutageSituation:
        if self.incident:
            return await situation.of_incident(connection, self.incident)
        return await situation.of_plan(connection, USUAL_OUTAGE_S)

    async def context(self, connection: Connection, ctx: RequestContext) -> dict[str, Any]:
        """What every template of the damage needs."""
        return {
            "incident": await incidents.get(connection, self.incident) if self.incident else None,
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
    subject, sent = Subject.of(request, ctx, changes=True), await form_input.fields(request)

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
    subject, sent = Subject.of(request, ctx, changes=True), await form_input.fields(request)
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
    subject, cost_id = Subject.of(request, ctx, changes=True), form_input.id_in_path(cost)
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


async def cost_titles(connection: Connection, found: OutageSituation) -> related.Titles:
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


@router.get(PLAN)
@router.get(INCIDENT)
async def damage_page(request: Request, ctx: CurrentContext, outage: str = "", more: Flag = False) -> Response:
    """Show the estimated damage of an incident, or of an outage that the plan assumes.

    For the plan, ``outage`` is the length of the outage as it was typed.
    """
    subject = Subject.of(request, ctx)
    async with ctx.read() as connection:
        context = await subject.context(connection, ctx)
        context |= {"outage": outage or amounts.duration(USUAL_OUTAGE_S), "outage_error": "", "damage": None}
        try:
            damage = await _damage(connection, subject, outage)
        except Invalid as error:
            context["outage_error"] = sentence(error.fields["outage"])
        else:
            context |= await _figures(connection, damage, formulas.MAX_NAMED if more else _ROWS)
    return render(request, "readiness/damage.html", context | {"more": more})


@router.get(PLAN + "/export.csv")
@router.get(INCIDENT + "/export.csv")
async def damage_file(
    request: Request,
    ctx: CurrentContext,
    outage: str = "",
    by: Annotated[str, one_of(("item", "customer", "product"), "item")] = "item",
) -> Response:
    subject = Subject.of(request, ctx)
    permissions.check(ctx.actor, permissions.Permission.EXPORT, "deals")
    async with ctx.read() as connection:
        damage = await _damage(connection, subject, outage)
        if damage.estimate is None:
            raise NotFound(_NO_DATA[0], hint=_NO_DATA[1])
        if by == "item":
            body = items_csv(damage, damage.estimate)
        else:
            rows = await named_shares(connection, damage.estimate, by, formulas.MAX_NAMED)
            body = shares_csv(by, rows)
    ctx.audit_action("exported", damage=f"by {by}", incident=str(subject.incident or "plan"))
    of = f"{damage.situation.times.start:%Y-%m-%d}" if subject.incident else "plan"
    headers = {"Content-Disposition": f'attachment; filename="damage-{of}-by-{by}.csv"', "Cache-Control": "no-store"}
    return Response(body, media_type="text/csv; charset=utf-8", headers=headers)


@router.post(INCIDENT + "/compute")
async def compute_again(request: Request, ctx: CurrentContext, incident: str) -> Response:
    subject, incident_id = Subject.of(request, ctx, changes=True), id_in_path(incident)
    await request.body()

    async def work(tx: Tx) -> Reply:
        estimate = await estimates.store(tx, incident_id)
        if estimate is None:
            raise Conflict(_NO_DATA[0], hint=_NO_DATA[1])
        text = f"Damage computed again: {amounts.about_all(estimate.loss)}."
        await filed_timeline.add_entry(tx, incident_id, "note", text)
        return redirect_reply(subject.path, text)

    return to_response(await ctx.write(work))


async def _damage(connection: Connection, subject: Subject, outage: str) -> EstimatedDamage:
    """Estimate the damage of the incident, or for the plan that of an outage of the typed length.

    Raises Invalid if that length is invalid.
    """
    if subject.incident:
        return await estimates.for_incident(connection, subject.incident)
    try:
        seconds = damage_typed.outage_seconds(outage) if outage.strip() else USUAL_OUTAGE_S
    except InvalidValue as error:
        raise Invalid("invalid length of the outage", {"outage": str(error)}) from None
    return await estimates.for_plan(connection, seconds)


async def _figures(connection: Connection, damage: EstimatedDamage, rows: int) -> dict[str, Any]:
    estimate = damage.estimate
    tables = {
        by: await named_shares(connection, estimate, by, rows) if estimate else [] for by in ("customer", "product")
    }
    return {
        "damage": damage,
        "tables": tables,
        "comparisons": comparisons(damage),
        "titles": await cost_titles(connection, damage.situation),
        "affected": await audience.describe_scope(connection, damage.situation.scope),
        "amounts": amounts,
        "model": formulas,
        "exact": estimates.exact,
        "sources": estimates.SOURCES,
    }

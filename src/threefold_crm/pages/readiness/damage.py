"""What an outage costs: the page of the plan, the tab of an incident, and their CSV files."""

from __future__ import annotations

from typing import Annotated, Any, Final

from fastapi import Request, Response

from threefold.kernel.errors import NotFound
from threefold.kernel.output.words import sentence
from threefold_crm.model import permissions
from threefold_crm.model.errors import Conflict, Invalid, InvalidValue
from threefold_crm.pages.forms import id_in_path
from threefold_crm.pages.query_parameters import Flag, one_of
from threefold_crm.pages.readiness import damage_forms, damage_tables, damage_typed
from threefold_crm.pages.readiness.damage_forms import INCIDENT, PLAN, USUAL_OUTAGE_S, Subject, router
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.readiness.damage import amounts, estimates, model
from threefold_crm.readiness.damage.estimates import Damage
from threefold_crm.readiness.incidents import timeline
from threefold_crm.readiness.outreach import audience
from threefold_crm.request_context import Connection, CurrentContext, Reply, Tx

_ROWS: Final = 10  # customers, and products, until the reader asks for more
_NO_DATA: Final = ("there is no estimate", "enter assumptions or costs, or add deals and issues to the CRM")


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
            context |= await _figures(connection, damage, model.MAX_NAMED if more else _ROWS)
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
            body = damage_tables.items_csv(damage, damage.estimate)
        else:
            rows = await damage_tables.named_shares(connection, damage.estimate, by, model.MAX_NAMED)
            body = damage_tables.shares_csv(by, rows)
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
        await timeline.add_entry(tx, incident_id, "note", text)
        return redirect_reply(subject.path, text)

    return to_response(await ctx.write(work))


async def _damage(connection: Connection, subject: Subject, outage: str) -> Damage:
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


async def _figures(connection: Connection, damage: Damage, rows: int) -> dict[str, Any]:
    estimate = damage.estimate
    tables = {
        by: await damage_tables.named_shares(connection, estimate, by, rows) if estimate else []
        for by in ("customer", "product")
    }
    return {
        "damage": damage,
        "tables": tables,
        "comparisons": damage_tables.comparisons(damage),
        "titles": await damage_forms.cost_titles(connection, damage.situation),
        "affected": await audience.describe_scope(connection, damage.situation.scope),
        "amounts": amounts,
        "model": model,
        "exact": estimates.exact,
        "sources": estimates.SOURCES,
    }

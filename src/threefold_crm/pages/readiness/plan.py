"""The pages of the whole plan: its overview, approval, history and PDF. Staff read them; administrators change them."""

from __future__ import annotations

import asyncio
from typing import Annotated, Final

from fastapi import Query, Request, Response

from threefold.ui.printing.document import Document
from threefold.ui.printing.protection_words import with_measured
from threefold_crm.model.errors import Invalid, InvalidValue
from threefold_crm.model.record_types import Field
from threefold_crm.model.validation import parse_text
from threefold_crm.pages import forms
from threefold_crm.pages.clocks import database_now
from threefold_crm.pages.readiness import plan_parts
from threefold_crm.pages.readiness.plan_scripts import router
from threefold_crm.pages.readiness.plan_tabs import change, history_tab, render_tab
from threefold_crm.pages.staff import require_administrator, require_staff, with_message
from threefold_crm.readiness.plan import entries, export, versions
from threefold_crm.readiness.plan.contents import findings_of
from threefold_crm.readiness.plan.parts import PARTS
from threefold_crm.readiness.plan.printed import document_of
from threefold_crm.request_context import CurrentContext, RequestContext
from threefold_crm.services import edge_services_of, is_desk

_NOTE: Final = Field("note", default="", maximum=300)
_MAX_VERSIONS_SHOWN: Final = 20
_MAX_NUMBER: Final = 1_000_000

# After the routes of one script, whose paths also begin with /plan/scripts.
for _name in PARTS:
    router.include_router(plan_parts.part_router, prefix=f"/plan/{_name}")


@router.get("/plan")
async def overview(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    return await _overview(request, ctx)


async def _overview(request: Request, ctx: RequestContext) -> Response:
    async with ctx.read() as connection:
        plan = await export.read_plan(connection)
        approvals = await export.approvals(connection, _MAX_VERSIONS_SHOWN)
    measured = edge_services_of(request).site().protection.findings
    context = {"plan": plan, "measured": measured, "findings": findings_of(plan), "approvals": approvals}
    return render_tab(request, "plan.html", context)


@router.post("/plan/starter")
async def add_starter(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    back = (await forms.fields(request)).get("back", "")
    await change(ctx, lambda tx: entries.add_starter(tx, at_desk=is_desk(request)))
    page = (
        await plan_parts.list_tab(request, ctx, back) if back in ("steps", "scripts") else await _overview(request, ctx)
    )
    return with_message(page, "Every scenario now has steps and scripts. Adapt them to your company.")


@router.post("/plan/approve")
async def approve(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    sent = await forms.fields(request)
    try:
        note = parse_text(_NOTE, sent.get("note", ""))
    except InvalidValue as error:
        raise Invalid(f"the note {error}", {"note": str(error)}) from None
    await change(ctx, lambda tx: versions.approve(tx, note, sent.get("digest", "")))
    return with_message(await _overview(request, ctx), "The plan is approved. Print it for each board member.")


@router.get("/plan/history")
async def history(
    request: Request, ctx: CurrentContext, page: Annotated[int, Query(ge=1, le=_MAX_NUMBER)] = 1
) -> Response:
    require_staff(ctx.actor)
    return await history_tab(request, ctx, page)


@router.get("/plan/print")
async def print_plan(
    request: Request, ctx: CurrentContext, version: Annotated[int | None, Query(ge=1, le=_MAX_NUMBER)] = None
) -> Response:
    """The current plan as a PDF, or a version as it was approved."""
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        if version is None:
            document = document_of(await export.read_plan(connection))
        else:
            document = await versions.document_at(connection, version)
        now = await database_now(connection)
    document = with_measured(document, edge_services_of(request).site().protection.finding_texts, now)
    ctx.audit_action("exported", "plan")
    name = "plan.pdf" if version is None else f"plan-version-{version}.pdf"
    headers = {"Content-Disposition": f'attachment; filename="{name}"', "Cache-Control": "no-store"}
    return Response(await asyncio.to_thread(_pdf_of, document), media_type="application/pdf", headers=headers)


def _pdf_of(document: Document) -> bytes:
    from threefold.ui.printing.pdf import to_pdf  # noqa: PLC0415 - reportlab is slow to import

    return to_pdf(document)

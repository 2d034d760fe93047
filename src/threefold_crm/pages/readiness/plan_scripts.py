"""The page of one script, with its draft, its approved versions and a preview."""

from __future__ import annotations

from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold_crm.pages import forms
from threefold_crm.pages.readiness.plan_parts import list_tab
from threefold_crm.pages.readiness.plan_tabs import change, render_tab
from threefold_crm.pages.staff import id_of, require_administrator, require_staff, version_of, with_message
from threefold_crm.readiness.plan import placeholders, scripts, tables, versions
from threefold_crm.readiness.plan.contents import is_draft
from threefold_crm.readiness.plan.parts import MAX_SCRIPT_LENGTH, SCRIPTS
from threefold_crm.request_context import CurrentContext, RequestContext

router = APIRouter(include_in_schema=False)


@router.get("/plan/scripts/{script:uuid}")
async def show(request: Request, ctx: CurrentContext, script: UUID) -> Response:
    require_staff(ctx.actor)
    return await _page(request, ctx, script)


async def _page(request: Request, ctx: RequestContext, script: UUID) -> Response:
    async with ctx.read() as connection:
        row = await tables.get(connection, SCRIPTS, script)
        approved = await scripts.versions(connection, script)
    context = {"script": row, "versions": approved, "is_draft": is_draft(row, approved[0] if approved else None)}
    return render_tab(request, "plan_script.html", context)


@router.post("/plan/scripts/preview")
async def preview(request: Request, ctx: CurrentContext) -> Response:
    """The text of the form, filled in for an example customer. It saves nothing."""
    require_staff(ctx.actor)
    sent = await forms.fields(request)
    subject, body = (sent.get(name, "")[:MAX_SCRIPT_LENGTH] for name in ("subject", "body"))
    context = {"subject": subject, "body": body, "problem": placeholders.problem(f"{subject}\n{body}")}
    return render_tab(request, "plan_preview.html", context)


@router.post("/plan/scripts/approve")
async def approve_all(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    token = (await forms.fields(request)).get("drafts", "")
    await change(ctx, lambda tx: versions.approve_drafts(tx, token))
    return with_message(await list_tab(request, ctx, SCRIPTS.name), "The scripts are approved.")


@router.post("/plan/scripts/{script}/approve")
async def approve(request: Request, ctx: CurrentContext, script: str) -> Response:
    require_administrator(ctx.actor)
    version = version_of((await forms.fields(request)).get("version", ""))
    await change(ctx, lambda tx: scripts.approve(tx, id_of(script), version))
    return with_message(await _page(request, ctx, id_of(script)), "The script is approved and in use.")


@router.post("/plan/scripts/{script}/discard")
async def discard(request: Request, ctx: CurrentContext, script: str) -> Response:
    require_administrator(ctx.actor)
    version = version_of((await forms.fields(request)).get("version", ""))
    await change(ctx, lambda tx: scripts.discard_draft(tx, id_of(script), version))
    return with_message(await _page(request, ctx, id_of(script)), "The draft is discarded.")

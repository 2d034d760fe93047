"""The pages of the plan. Staff read them; administrators change them.

The whole plan has an overview, an approval, a history and a PDF. The board, priorities, steps, agreements and scripts
each have a list, and a form for their entries. The page of one script shows its draft, its approved versions and a
preview.

A change is written first, and then its tab is read and rendered again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Final
from uuid import UUID

from fastapi import APIRouter, Depends, Query, Request, Response

from threefold.kernel.errors import NotFound
from threefold.kernel.output.words import sentence
from threefold.ui.printing.document import Document
from threefold.ui.printing.protection_words import with_measured
from threefold_crm.crm_services import edge_services_of, is_desk, offers_of
from threefold_crm.model.crm_errors import Invalid, InvalidValue
from threefold_crm.model.field_validation import parse_text
from threefold_crm.model.record_types import Field
from threefold_crm.pages import form_input
from threefold_crm.pages.clocks import database_now
from threefold_crm.pages.record_forms import writing_of
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import id_of, require_administrator, require_staff, version_of, with_message
from threefold_crm.readiness.plan import (
    approved_scripts,
    part_types,
    placeholders,
    plan_contents,
    plan_entries,
    plan_reading,
    plan_rows,
    plan_versions,
    starter,
)
from threefold_crm.readiness.plan.part_types import BOARD, MAX_SCRIPT_LENGTH, PARTS, SCENARIOS, SCRIPTS, STEPS, PlanPart
from threefold_crm.readiness.plan.plan_contents import findings_of, is_draft
from threefold_crm.readiness.plan.printed_plan import document_of
from threefold_crm.request_context import CurrentContext, Reply, RequestContext, Row, Tx, no_content

_HISTORY_PAGE_SIZE: Final = 50
_COMMON: Final = {
    "SCENARIOS": SCENARIOS,
    "CHANNELS": part_types.CHANNELS,
    "PLACEHOLDERS": placeholders.PLACEHOLDERS,
    "span": part_types.span,
    "agreement_state": plan_contents.agreement_state,
    "example": lambda text: placeholders.fill(text, placeholders.EXAMPLES),
}

_of_part = APIRouter()
_PRESET: Final = ("scenario", "channel")  # a link to the form of a new entry can choose these

router = APIRouter(include_in_schema=False)

_NOTE: Final = Field("note", default="", maximum=300)
_MAX_VERSIONS_SHOWN: Final = 20
_MAX_NUMBER: Final = 1_000_000


def render_tab(request: Request, template: str, context: Mapping[str, Any], *, status: int = 200) -> Response:
    """The whole page; for htmx, whose target is the element `tab`, only that block."""
    return render(request, f"readiness/{template}", {**_COMMON, **context}, status=status)


async def change(ctx: RequestContext, action: Callable[[Tx], Awaitable[object]]) -> None:
    """Run a change that has no reply of its own. Returns after the commit."""
    await ctx.write(no_content(action))


async def history_tab(request: Request, ctx: RequestContext, page: int = 1) -> Response:
    async with ctx.read() as connection:
        rows = await plan_reading.history(
            connection, offset=(page - 1) * _HISTORY_PAGE_SIZE, limit=_HISTORY_PAGE_SIZE + 1
        )
    context = {"rows": rows[:_HISTORY_PAGE_SIZE], "page": page, "more": len(rows) > _HISTORY_PAGE_SIZE}
    return render_tab(request, "plan_history.html", context)


async def _part_of(request: Request) -> PlanPart:
    return PARTS[request.url.path.split("/")[2]]


APart = Annotated[PlanPart, Depends(_part_of)]


@_of_part.get("")
async def listing(request: Request, ctx: CurrentContext, part: APart) -> Response:
    require_staff(ctx.actor)
    return await list_tab(request, ctx, part.name)


async def list_tab(request: Request, ctx: RequestContext, name: str) -> Response:
    async with ctx.read() as connection:
        plan = await plan_reading.read_plan(connection)
    return render_tab(request, f"plan_{name}.html", {"plan": plan, "drafts_token": plan_versions.drafts_token(plan)})


@_of_part.get("/new")
async def new_form(request: Request, ctx: CurrentContext, part: APart) -> Response:
    require_administrator(ctx.actor)
    texts = {field.name: part_types.text_of(field, field.default) for field in part.fields}
    return await _form(request, ctx, part, texts | {name: request.query_params.get(name, "") for name in _PRESET})


@_of_part.get("/{entry}/edit")
async def edit_form(request: Request, ctx: CurrentContext, part: APart, entry: str) -> Response:
    require_administrator(ctx.actor)
    async with ctx.read() as connection:
        row = await plan_rows.get(connection, part, id_of(entry))
    texts = {field.name: part_types.text_of(field, row[field.name]) for field in part.fields}
    return await _form(request, ctx, part, texts | {"version": str(row["version"])}, entry=entry)


async def _form(
    request: Request,
    ctx: RequestContext,
    part: PlanPart,
    texts: Mapping[str, str],
    *,
    entry: str = "",
    errors: Mapping[str, str] | None = None,
) -> Response:
    async with ctx.read() as connection:
        board = await plan_rows.listed(connection, BOARD)
    names, roles = [row["name"] for row in board], [row["role"] for row in board if row["role"]]
    suggestions = {"substitute": names, "role": starter.ROLES, "owner": list(dict.fromkeys([*roles, *names]))}
    context = {
        "part": part,
        "entry": entry,
        "texts": texts,
        "errors": {name: sentence(text) for name, text in (errors or {}).items()},
        "labels": part_types.LABELS,
        "suggestions": suggestions,
    }
    return render_tab(request, "plan_form.html", context, status=422 if errors else 200)


@_of_part.post("")
async def add(request: Request, ctx: CurrentContext, part: APart) -> Response:
    return await _save(request, ctx, part, "")


@_of_part.post("/{entry}")
async def edit(request: Request, ctx: CurrentContext, part: APart, entry: str) -> Response:
    return await _save(request, ctx, part, entry)


async def _save(request: Request, ctx: RequestContext, part: PlanPart, entry: str) -> Response:
    require_administrator(ctx.actor)
    texts = await form_input.fields(request)
    try:
        values = part_types.read_form(part, texts, writing_of(texts))
    except Invalid as error:
        return await _form(request, ctx, part, texts, entry=entry, errors=error.fields)

    async def work(tx: Tx) -> Reply:
        if entry:
            row = await plan_entries.change(tx, part, id_of(entry), values, version_of(texts.get("version", "")))
        else:
            row = await plan_entries.add(tx, part, values)
        return redirect_reply(_next_page(part, row, another="another" in texts), "Saved.", id=str(row["id"]))

    return to_response(await ctx.write(work))


def _next_page(part: PlanPart, row: Row, *, another: bool) -> str:
    if another:
        return f"/plan/{part.name}/new" + (f"?scenario={row['scenario']}" if "scenario" in row else "")
    if part is SCRIPTS:
        return f"/plan/scripts/{row['id']}"
    return f"/plan/{part.name}" + (f"#{row['scenario']}" if part is STEPS else "")


@_of_part.post("/{entry}/remove")
async def remove(ctx: CurrentContext, part: APart, entry: str) -> Response:
    require_administrator(ctx.actor)

    async def work(tx: Tx) -> Reply:
        await plan_entries.remove(tx, part, id_of(entry))
        return redirect_reply(f"/plan/{part.name}", f"The {part.one} is removed. The tab History can restore it.")

    return to_response(await ctx.write(work))


@_of_part.post("/{entry}/restore")
async def restore(request: Request, ctx: CurrentContext, part: APart, entry: str) -> Response:
    require_administrator(ctx.actor)
    await change(ctx, lambda tx: plan_entries.restore(tx, part, id_of(entry)))
    return with_message(await history_tab(request, ctx), f"The {part.one} is restored.")


@_of_part.post("/{entry}/move")
async def move(request: Request, ctx: CurrentContext, part: APart, entry: str) -> Response:
    require_administrator(ctx.actor)
    if not part.ordered:
        raise NotFound("page not found", hint=f"{part.name} are sorted by name")
    up = (await form_input.fields(request)).get("direction") == "up"
    await change(ctx, lambda tx: plan_entries.move(tx, part, id_of(entry), up=up))
    return await list_tab(request, ctx, part.name)


@router.get("/plan/scripts/{script:uuid}")
async def script_page(request: Request, ctx: CurrentContext, script: UUID) -> Response:
    require_staff(ctx.actor)
    return await _page(request, ctx, script)


async def _page(request: Request, ctx: RequestContext, script: UUID) -> Response:
    async with ctx.read() as connection:
        row = await plan_rows.get(connection, SCRIPTS, script)
        approved = await approved_scripts.versions(connection, script)
    context = {"script": row, "versions": approved, "is_draft": is_draft(row, approved[0] if approved else None)}
    return render_tab(request, "plan_script.html", context)


@router.post("/plan/scripts/preview")
async def preview_script(request: Request, ctx: CurrentContext) -> Response:
    """The text of the form, filled in for an example customer. It saves nothing."""
    require_staff(ctx.actor)
    sent = await form_input.fields(request)
    subject, body = (sent.get(name, "")[:MAX_SCRIPT_LENGTH] for name in ("subject", "body"))
    context = {"subject": subject, "body": body, "problem": placeholders.problem(f"{subject}\n{body}")}
    return render_tab(request, "plan_preview.html", context)


@router.post("/plan/scripts/approve")
async def approve_all_scripts(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    token = (await form_input.fields(request)).get("drafts", "")
    await change(ctx, lambda tx: plan_versions.approve_drafts(tx, token))
    return with_message(await list_tab(request, ctx, SCRIPTS.name), "The scripts are approved.")


@router.post("/plan/scripts/{script}/approve")
async def approve_script(request: Request, ctx: CurrentContext, script: str) -> Response:
    require_administrator(ctx.actor)
    version = version_of((await form_input.fields(request)).get("version", ""))
    await change(ctx, lambda tx: approved_scripts.approve(tx, id_of(script), version))
    return with_message(await _page(request, ctx, id_of(script)), "The script is approved and in use.")


@router.post("/plan/scripts/{script}/discard")
async def discard_script_draft(request: Request, ctx: CurrentContext, script: str) -> Response:
    require_administrator(ctx.actor)
    version = version_of((await form_input.fields(request)).get("version", ""))
    await change(ctx, lambda tx: approved_scripts.discard_draft(tx, id_of(script), version))
    return with_message(await _page(request, ctx, id_of(script)), "The draft is discarded.")


# After the routes of one script, whose paths also begin with /plan/scripts.
for _name in PARTS:
    router.include_router(_of_part, prefix=f"/plan/{_name}")


@router.get("/plan")
async def overview(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    return await _overview(request, ctx)


async def _overview(request: Request, ctx: RequestContext) -> Response:
    async with ctx.read() as connection:
        plan = await plan_reading.read_plan(connection)
        approvals = await plan_reading.approvals(connection, _MAX_VERSIONS_SHOWN)
    measured = edge_services_of(request).site().protection.findings
    context = {"plan": plan, "measured": measured, "findings": findings_of(plan), "approvals": approvals}
    return render_tab(request, "plan.html", context)


@router.post("/plan/starter")
async def add_starter(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    back = (await form_input.fields(request)).get("back", "")
    moves_calls = offers_of(request).calls
    await change(ctx, lambda tx: plan_entries.add_starter(tx, at_desk=is_desk(request), moves_calls=moves_calls))
    page = await list_tab(request, ctx, back) if back in ("steps", "scripts") else await _overview(request, ctx)
    return with_message(page, "Every scenario now has steps and scripts. Adapt them to your company.")


@router.post("/plan/approve")
async def approve_plan(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    sent = await form_input.fields(request)
    try:
        note = parse_text(_NOTE, sent.get("note", ""))
    except InvalidValue as error:
        raise Invalid(f"the note {error}", {"note": str(error)}) from None
    await change(ctx, lambda tx: plan_versions.approve(tx, note, sent.get("digest", "")))
    return with_message(await _overview(request, ctx), "The plan is approved. Print it for each person who decides.")


@router.get("/plan/history")
async def plan_history_page(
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
            document = document_of(await plan_reading.read_plan(connection))
        else:
            document = await plan_versions.document_at(connection, version)
        now = await database_now(connection)
    document = with_measured(document, edge_services_of(request).site().protection.finding_texts, now)
    ctx.audit_action("exported", "plan")
    name = "plan.pdf" if version is None else f"plan-version-{version}.pdf"
    headers = {"Content-Disposition": f'attachment; filename="{name}"', "Cache-Control": "no-store"}
    return Response(await asyncio.to_thread(_pdf_of, document), media_type="application/pdf", headers=headers)


def _pdf_of(document: Document) -> bytes:
    from threefold.ui.printing.pdf import to_pdf  # noqa: PLC0415 - reportlab is slow to import

    return to_pdf(document)

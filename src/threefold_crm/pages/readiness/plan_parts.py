"""The lists of the plan and the forms of their entries: board, priorities, steps, agreements and scripts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

from fastapi import APIRouter, Depends, Request, Response

from threefold.kernel.errors import NotFound
from threefold.kernel.output.words import sentence
from threefold_crm.model.errors import Invalid
from threefold_crm.pages import forms
from threefold_crm.pages.readiness.plan_tabs import change, history_tab, render_tab
from threefold_crm.pages.rendering import redirect_reply, to_response
from threefold_crm.pages.staff import id_of, require_administrator, require_staff, version_of, with_message
from threefold_crm.pages.typing_context import writing_of
from threefold_crm.readiness.plan import entries, export, parts, starter, tables, versions
from threefold_crm.readiness.plan.parts import BOARD, PARTS, SCRIPTS, STEPS, Part
from threefold_crm.request_context import CurrentContext, Reply, RequestContext, Row, Tx

part_router = APIRouter()
_PRESET: Final = ("scenario", "channel")  # a link to the form of a new entry can choose these


async def _part_of(request: Request) -> Part:
    return PARTS[request.url.path.split("/")[2]]


APart = Annotated[Part, Depends(_part_of)]


@part_router.get("")
async def listing(request: Request, ctx: CurrentContext, part: APart) -> Response:
    require_staff(ctx.actor)
    return await list_tab(request, ctx, part.name)


async def list_tab(request: Request, ctx: RequestContext, name: str) -> Response:
    async with ctx.read() as connection:
        plan = await export.read_plan(connection)
    return render_tab(request, f"plan_{name}.html", {"plan": plan, "drafts_token": versions.drafts_token(plan)})


@part_router.get("/new")
async def new_form(request: Request, ctx: CurrentContext, part: APart) -> Response:
    require_administrator(ctx.actor)
    texts = {field.name: parts.text_of(field, field.default) for field in part.fields}
    return await _form(request, ctx, part, texts | {name: request.query_params.get(name, "") for name in _PRESET})


@part_router.get("/{entry}/edit")
async def edit_form(request: Request, ctx: CurrentContext, part: APart, entry: str) -> Response:
    require_administrator(ctx.actor)
    async with ctx.read() as connection:
        row = await tables.get(connection, part, id_of(entry))
    texts = {field.name: parts.text_of(field, row[field.name]) for field in part.fields}
    return await _form(request, ctx, part, texts | {"version": str(row["version"])}, entry=entry)


async def _form(
    request: Request,
    ctx: RequestContext,
    part: Part,
    texts: Mapping[str, str],
    *,
    entry: str = "",
    errors: Mapping[str, str] | None = None,
) -> Response:
    async with ctx.read() as connection:
        board = await tables.listed(connection, BOARD)
    names, roles = [row["name"] for row in board], [row["role"] for row in board if row["role"]]
    suggestions = {"substitute": names, "role": starter.ROLES, "owner": list(dict.fromkeys([*roles, *names]))}
    context = {
        "part": part,
        "entry": entry,
        "texts": texts,
        "errors": {name: sentence(text) for name, text in (errors or {}).items()},
        "labels": parts.LABELS,
        "suggestions": suggestions,
    }
    return render_tab(request, "plan_form.html", context, status=422 if errors else 200)


@part_router.post("")
async def add(request: Request, ctx: CurrentContext, part: APart) -> Response:
    return await _save(request, ctx, part, "")


@part_router.post("/{entry}")
async def edit(request: Request, ctx: CurrentContext, part: APart, entry: str) -> Response:
    return await _save(request, ctx, part, entry)


async def _save(request: Request, ctx: RequestContext, part: Part, entry: str) -> Response:
    require_administrator(ctx.actor)
    texts = await forms.fields(request)
    try:
        values = parts.read_form(part, texts, writing_of(texts))
    except Invalid as error:
        return await _form(request, ctx, part, texts, entry=entry, errors=error.fields)

    async def work(tx: Tx) -> Reply:
        if entry:
            row = await entries.change(tx, part, id_of(entry), values, version_of(texts.get("version", "")))
        else:
            row = await entries.add(tx, part, values)
        return redirect_reply(_next_page(part, row, another="another" in texts), "Saved.", id=str(row["id"]))

    return to_response(await ctx.write(work))


def _next_page(part: Part, row: Row, *, another: bool) -> str:
    if another:
        return f"/plan/{part.name}/new" + (f"?scenario={row['scenario']}" if "scenario" in row else "")
    if part is SCRIPTS:
        return f"/plan/scripts/{row['id']}"
    return f"/plan/{part.name}" + (f"#{row['scenario']}" if part is STEPS else "")


@part_router.post("/{entry}/remove")
async def remove(ctx: CurrentContext, part: APart, entry: str) -> Response:
    require_administrator(ctx.actor)

    async def work(tx: Tx) -> Reply:
        await entries.remove(tx, part, id_of(entry))
        return redirect_reply(f"/plan/{part.name}", f"The {part.one} is removed. The tab History can restore it.")

    return to_response(await ctx.write(work))


@part_router.post("/{entry}/restore")
async def restore(request: Request, ctx: CurrentContext, part: APart, entry: str) -> Response:
    require_administrator(ctx.actor)
    await change(ctx, lambda tx: entries.restore(tx, part, id_of(entry)))
    return with_message(await history_tab(request, ctx), f"The {part.one} is restored.")


@part_router.post("/{entry}/move")
async def move(request: Request, ctx: CurrentContext, part: APart, entry: str) -> Response:
    require_administrator(ctx.actor)
    if not part.ordered:
        raise NotFound("page not found", hint=f"{part.name} are sorted by name")
    up = (await forms.fields(request)).get("direction") == "up"
    await change(ctx, lambda tx: entries.move(tx, part, id_of(entry), up=up))
    return await list_tab(request, ctx, part.name)

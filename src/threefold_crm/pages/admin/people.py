"""User management: employees and customers with access, their roles, their devices and their teams."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.output.words import sentence
from threefold_crm.cases import admin_queries
from threefold_crm.model.crm_errors import Conflict, Invalid, Stale
from threefold_crm.model.list_query import ListQuery
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.pages import list_urls
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import (
    error_alert,
    form_of,
    id_of,
    require_administrator,
    text_fields,
    version_of,
    with_message,
)
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.request_context import CurrentContext, RequestContext, no_content

router = APIRouter(include_in_schema=False)
_USERS = RECORD_TYPES["users"]


@router.get("/admin/people")
async def people(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    async with ctx.read() as connection:
        context = {
            "people": await related.users(connection),
            "teams": await related.small(connection, RECORD_TYPES["teams"]),
        }
    return render(request, "admin/people.html", context)


@router.get("/admin/customers")
async def customers(
    request: Request, ctx: CurrentContext, q: str = "", after: str | None = None, before: str | None = None
) -> Response:
    require_administrator(ctx.actor)
    text = q.strip()[:200]
    async with ctx.read() as connection:
        found = await admin_queries.customers(connection, text, after, before=before)
    pairs = [("q", text)] if text else []
    context = {
        "people": found.rows,
        "text": text,
        **list_urls.pager("/admin/customers", pairs, found.prev, found.next),
    }
    return render(request, "admin/customers.html", context)


@router.get("/admin/people/{record}")
async def person(request: Request, ctx: CurrentContext, record: str) -> Response:
    require_administrator(ctx.actor)
    id_ = id_of(record)
    ctx.audit_view("users", id_)
    return await _person(request, ctx, id_)


async def _person(
    request: Request,
    ctx: RequestContext,
    id_: UUID,
    *,
    error: Exception | None = None,
    texts: dict[str, str] | None = None,
) -> Response:
    """The page of a user. After a rejected change it keeps the typed texts and uses the record's current version."""
    async with ctx.read() as connection:
        row = await records.get(connection, ctx.actor, _USERS, id_, deleted=True)
        titles = await related.titles_in(connection, _USERS, [row])
        teams = await related.small(connection, RECORD_TYPES["teams"])
    fields = error.fields if isinstance(error, Invalid) else {}
    context: dict[str, Any] = {
        "row": row,
        "titles": titles,
        "teams": teams,
        "texts": texts or {},
        "may_sign_in": texts.get("active") == "true" if texts is not None else row["active"],
        "errors": {name: sentence(what) for name, what in fields.items()},
        "wrong": error_alert(error) if error is not None and not fields else None,
        "myself": row["id"] == ctx.actor.user,
    }
    block = "person_form" if request.method == "POST" else ""
    return render(request, "admin/person.html", context, status=422 if error else 200, block=block)


@router.post("/admin/people/{record}")
async def change(request: Request, ctx: CurrentContext, record: str) -> Response:
    require_administrator(ctx.actor)
    id_ = id_of(record)
    texts = text_fields(await form_of(request))
    try:
        async with ctx.read() as connection:
            row = await records.get(connection, ctx.actor, _USERS, id_)
        changes: dict[str, Any] = {name: texts.get(name, "").strip() for name in ("full_name", "email")}
        changes["active"] = texts.get("active") == "true"
        if row["role"] != "customer":
            team = texts.get("team_id")
            changes |= {"role": texts.get("role", row["role"]), "team_id": id_of(team) if team else None}
        await ctx.write(
            no_content(lambda tx: records.update(tx, _USERS, id_, changes, version_of(texts.get("version", ""))))
        )
    except (Invalid, Conflict, Stale) as error:
        return await _person(request, ctx, id_, error=error, texts=texts)
    return with_message(await _person(request, ctx, id_), "Saved.")


@router.get("/admin/teams")
async def teams(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    async with ctx.read() as connection:
        found = await records.page(connection, ctx.actor, RECORD_TYPES["teams"], ListQuery(sort="name", limit=200))
        staff = await related.staff(connection)
    members = {row["id"]: [one for one in staff if one["team_id"] == row["id"]] for row in found.rows}
    without_team = [one for one in staff if one["team_id"] not in members]
    context = {"teams": found.rows, "members": members, "nowhere": without_team}
    return render(request, "admin/teams.html", context)

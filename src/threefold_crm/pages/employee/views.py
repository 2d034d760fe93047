"""Saved views: the filters, sort order and columns of a list under a name, private or shared."""

from __future__ import annotations

from urllib.parse import parse_qsl, urlsplit

from fastapi import APIRouter, Request, Response

from threefold_crm.model import permissions
from threefold_crm.pages import listing
from threefold_crm.pages.rendering import redirect_reply, to_response
from threefold_crm.pages.staff import form_of, id_of, kind_of, require_staff, text_fields
from threefold_crm.records import views
from threefold_crm.request_context import CurrentContext, Reply, Tx

router = APIRouter(include_in_schema=False)


@router.post("/views/{kind}")
async def save(request: Request, ctx: CurrentContext, kind: str) -> Response:
    """Save a view. ``asked``: the URL of the list, whose query string is saved."""
    of = kind_of(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.VIEW)
    form = await form_of(request)
    texts = text_fields(form)
    pairs = listing.pairs_of(parse_qsl(urlsplit(texts.get("asked", "")).query, keep_blank_values=True))
    columns = [str(name) for name in form.getlist("column")]
    asked = urlsplit(listing.address("/", pairs)).query

    async def work(tx: Tx) -> Reply:
        row = await views.save(tx, of, texts.get("name", ""), asked, columns, shared=texts.get("shared") == "true")
        to = listing.address(f"/records/{of.name}", [*pairs, ("view", str(row["id"]))])
        return redirect_reply(to, f"“{row['name']}” saved.")

    return to_response(await ctx.write(work))


@router.post("/views/{kind}/{view}/remove")
async def remove(request: Request, ctx: CurrentContext, kind: str, view: str) -> Response:
    of, id_ = kind_of(kind), id_of(view)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.VIEW)
    await request.body()

    async def work(tx: Tx) -> Reply:
        await views.remove(tx, id_)
        return redirect_reply(f"/records/{of.name}", "View removed.")

    return to_response(await ctx.write(work))

"""The global search with suggestions, and the options of the record picker."""

from __future__ import annotations

from itertools import groupby
from typing import Final

from fastapi import APIRouter, Request, Response

from threefold_crm.model import permissions
from threefold_crm.model.list_query import ListQuery
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import kind_of, require_staff
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.records.text_search import search_deleted
from threefold_crm.request_context import CurrentContext

router = APIRouter(include_in_schema=False)
_MAX_SUGGESTIONS: Final = 8
_MAX_RESULTS: Final = 60
_MAX_DELETED: Final = 10
_MAX_TEXT: Final = 200


@router.get("/search")
async def search(request: Request, ctx: CurrentContext, q: str = "") -> Response:
    require_staff(ctx.actor)
    text = q.strip()[:_MAX_TEXT]
    suggests = request.headers.get("hx-target") == "search-found"
    hits = []
    deleted = []
    if text:
        async with ctx.read() as connection:
            hits = await records.search(connection, ctx.actor, text, _MAX_SUGGESTIONS if suggests else _MAX_RESULTS)
            room = _MAX_SUGGESTIONS - len(hits) if suggests else _MAX_DELETED
            if room:
                deleted = await search_deleted(connection, text, room)
    order = list(RECORD_TYPES)
    hits_by_kind = sorted(hits, key=lambda hit: order.index(hit.kind))
    groups = [(RECORD_TYPES[name], list(found)) for name, found in groupby(hits_by_kind, key=lambda hit: hit.kind)]
    context = {"asked": text, "hits": hits, "deleted": deleted, "groups": groups, "full": len(hits) == _MAX_RESULTS}
    return render(request, "employee/search.html", context)


@router.get("/pick/{kind}")
async def pick(request: Request, ctx: CurrentContext, kind: str, q: str = "") -> Response:
    """The options of a record picker: matching records, or the last changed ones if no text is typed."""
    of = kind_of(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.READ, of.name)
    text = q.strip()[:_MAX_TEXT] if of.searched else ""
    async with ctx.read() as connection:
        found = await records.page(connection, ctx.actor, of, ListQuery(limit=_MAX_SUGGESTIONS, text=text))
        titles = await related.titles_in(connection, of, found.rows)
    return render(request, "employee/pick.html", {"kind": of, "rows": found.rows, "titles": titles, "text": text})

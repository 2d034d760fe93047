"""Teams and their members."""

from __future__ import annotations

from fastapi import Request, Response

from threefold_crm.model.list_query import ListQuery
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.pages.admin.people import router
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import require_administrator
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.request_context import CurrentContext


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

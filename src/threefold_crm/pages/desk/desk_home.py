"""The desk's start page, with the site's state, the waiting reports and the next step, and the export of the issues."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Final

from fastapi import APIRouter, Request, Response
from fastapi.responses import StreamingResponse

from threefold_crm.crm_services import desk_of
from threefold_crm.emergency_desk import absent_people, clearing, issues, waiting_reports
from threefold_crm.model import permissions
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import id_of, require_staff
from threefold_crm.readiness.incidents import incident_rows, incidents
from threefold_crm.readiness.outreach.audience import count_reachable
from threefold_crm.readiness.plan import plan_reading as reading
from threefold_crm.request_context import CurrentContext

router = APIRouter()
_SHOWN_INCIDENTS: Final = 5


@router.get("/desk")
async def overview(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    link = desk_of(request)
    context = {
        "state": link.state,
        "heard_at": link.heard_at,
        "fed_at": datetime.fromtimestamp(link.state.fed_at, UTC),
    }
    async with ctx.read() as connection:
        context["open_incidents"] = await incidents.listed(connection, _SHOWN_INCIDENTS, only_open=True)
        context["reports"] = await waiting_reports.read(connection)
        if request.headers.get("hx-target") != "site-state":  # that part is read every few seconds
            context["incidents"] = await incidents.listed(connection, _SHOWN_INCIDENTS)
            context["customers"] = await count_reachable(connection)
            context["kept"] = await clearing.count_kept(connection)
            context["plan"] = await reading.read_plan(connection)
            context["absent"] = await absent_people.listed(connection)
    return render(request, "desk/overview.html", context)


@router.get("/desk/issues.csv")
async def export(request: Request, ctx: CurrentContext, incident: str = "") -> Response:
    """Send all issues, or those since an incident began."""
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.EXPORT, "queries")
    desk_of(request)
    async with ctx.read() as connection:
        since = (await incident_rows.leading(connection, id_of(incident)))["began_at"] if incident else None

    async def pieces() -> AsyncIterator[bytes]:
        async with ctx.read() as connection:
            async for piece in issues.export(connection, since):
                yield piece

    ctx.audit_action("exported", "queries")
    headers = {"Content-Disposition": 'attachment; filename="issues.csv"', "Cache-Control": "no-store"}
    return StreamingResponse(pieces(), headers=headers, media_type="text/csv; charset=utf-8")

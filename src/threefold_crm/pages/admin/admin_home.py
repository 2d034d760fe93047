"""The administrators' start page: all administration pages with a short status."""

from __future__ import annotations

from fastapi import APIRouter, Request, Response

from threefold_crm.cases import admin_queries
from threefold_crm.clocks import policies
from threefold_crm.crm_services import services_of
from threefold_crm.model.record_types import CASES, PRIORITIES
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import require_administrator
from threefold_crm.records import company_settings
from threefold_crm.request_context import CurrentContext

router = APIRouter(include_in_schema=False)


@router.get("/admin")
async def overview(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    async with ctx.read() as connection:
        context = {
            "figures": await admin_queries.figures(connection),
            "office": await policies.office_of(connection),
            "settings": await company_settings.read(connection),
            "levels": len(CASES) * len(PRIORITIES),
            "has_records_service": services_of(request).records is not None,
            "many": admin_queries.COUNT_LIMIT,
        }
    return render(request, "admin/overview.html", context)

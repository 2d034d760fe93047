"""The pages for the day of a disaster, one module for each subject."""

from __future__ import annotations

import re
from typing import Final

from fastapi import APIRouter, Depends, Request

from threefold_crm.pages.readiness import (
    damage_pages,
    incident_pages,
    outreach_opt_out,
    outreach_pages,
    plan_pages,
    seat_pages,
)
from threefold_crm.readiness.plan.seats import refuse_seat
from threefold_crm.request_context import CurrentContext

_OPEN_TO_SEATS: Final = re.compile(r"/incidents/[^/]+/(entries|steps(/[^/]+/\w+)?)")


async def _limit_seats(request: Request, ctx: CurrentContext) -> None:
    """A partner's agent reads these pages, writes in the timeline and works on steps, but does not lead an incident."""
    if request.method != "GET" and not _OPEN_TO_SEATS.fullmatch(request.scope["path"]):
        async with ctx.read() as connection:
            await refuse_seat(connection, ctx.actor)


router = APIRouter(include_in_schema=False)
router.include_router(outreach_opt_out.router)
for part in (plan_pages, seat_pages, outreach_pages, damage_pages, incident_pages):
    router.include_router(part.router, dependencies=[Depends(_limit_seats)])

__all__ = ["router"]

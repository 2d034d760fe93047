"""The pages for the day of a disaster, one module for each subject."""

from __future__ import annotations

from fastapi import APIRouter

from threefold.crm.pages.readiness import damage, incidents, outreach, plan, seats

router = APIRouter(include_in_schema=False)
for part in (plan, seats, outreach, damage, incidents):
    router.include_router(part.router)

__all__ = ["router"]

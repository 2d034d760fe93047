"""The administrators' pages, one module for each subject.

These routes serve the CRM's own data. Scripts load the edge's data (devices, invitations, the audit log) from /connect.
"""

from __future__ import annotations

from fastapi import APIRouter

from threefold_crm.pages.admin import (
    admin_home,
    audit_pages,
    people,
    service_levels,
    settings_page,
    take_back,
    webhook_pages,
)

router = APIRouter(include_in_schema=False)
for part in (admin_home, people, service_levels, webhook_pages, settings_page, audit_pages, take_back):
    router.include_router(part.router)

__all__ = ["router"]

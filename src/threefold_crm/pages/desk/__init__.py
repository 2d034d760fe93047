"""The routes that only an emergency desk has: its start page, the public page, its texts, and those for its site."""

from __future__ import annotations

from fastapi import APIRouter

from threefold_crm.pages.desk import desk_home, feed_routes, report_form, words_page

router = APIRouter(include_in_schema=False)
for part in (feed_routes, desk_home, report_form, words_page):
    router.include_router(part.router)

__all__ = ["router"]

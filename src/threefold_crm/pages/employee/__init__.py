"""The employees' pages, one module for each subject. The administrators' pages are in admin/."""

from __future__ import annotations

from fastapi import APIRouter

from threefold_crm.pages.employee import (
    answering,
    board,
    call_page,
    duplicates,
    editing,
    history_pages,
    importing,
    incoming_mail,
    list_pages,
    notifications,
    numbers_page,
    outgoing_mail,
    picker,
    queue_page,
    record_actions,
    record_page,
    recycle,
    saved_reply_pages,
)

router = APIRouter(include_in_schema=False)
# Routes with fixed paths come before routes with an id in the path, because the first match wins.
for part in (
    queue_page,
    call_page,
    numbers_page,
    notifications,
    incoming_mail,
    outgoing_mail,
    picker,
    board,
    recycle,
    saved_reply_pages,
    importing,
    duplicates,
    list_pages,
    editing,
    answering,
    record_actions,
    history_pages,
    record_page,
):
    router.include_router(part.router)

__all__ = ["router"]

"""The employees' pages, one module for each subject. The administrators' pages are in admin/."""

from __future__ import annotations

from fastapi import APIRouter

from threefold_crm.pages.employee import (
    answering,
    board,
    calls,
    duplicates,
    editing,
    history,
    importing,
    incoming_mail,
    lists,
    notifications,
    numbers,
    outgoing_mail,
    picker,
    queue,
    record,
    recycle,
    saved_replies,
    tags_and_tasks,
)

router = APIRouter(include_in_schema=False)
# Routes with fixed paths come before routes with an id in the path, because the first match wins.
for part in (
    queue,
    calls,
    numbers,
    notifications,
    incoming_mail,
    outgoing_mail,
    picker,
    board,
    recycle,
    saved_replies,
    importing,
    duplicates,
    lists,
    editing,
    answering,
    tags_and_tasks,
    history,
    record,
):
    router.include_router(part.router)

__all__ = ["router"]

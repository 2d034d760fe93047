"""Asks before a page deletes customers who have open issues or a login. The API deletes without a question."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from fastapi import Request, Response

from threefold_crm.model.record_types import RecordType
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import form_of
from threefold_crm.records import deleted_customers
from threefold_crm.request_context import RequestContext

_APPEND_TO_PAGE: Final = {"HX-Retarget": "#main", "HX-Reswap": "beforeend"}


async def ask(
    request: Request, ctx: RequestContext, kind: RecordType, ids: Sequence[UUID], *, target: str = ""
) -> Response | None:
    """Return a dialog that repeats the request with a confirmation, or None if the deletion can go on.

    ``target``: the selector of the element that the response to the repeated request replaces.
    """
    form = await form_of(request)
    if form.get("confirmed") == "true":
        return None
    async with ctx.read() as connection:
        active = await deleted_customers.still_active(connection, kind, ids)
    if not active:
        return None
    context = {"kind": kind, "count": len(ids), "active": active, "sent": form.multi_items(), "target": target}
    return render(request, "employee/delete_question.html", context, status=422, headers=_APPEND_TO_PAGE)

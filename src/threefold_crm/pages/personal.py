"""The pages that every user has: devices and signing in, and the outbox of this device.

Scripts fill them with data from /connect and from the device. The server renders the frame and, for a customer, their
contact data.
"""

from __future__ import annotations

from typing import Any

from fastapi import APIRouter, Request, Response

from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.pages.rendering import render
from threefold_crm.records import service as records
from threefold_crm.request_context import CurrentContext

router = APIRouter()


@router.get("/me")
async def me(request: Request, ctx: CurrentContext) -> Response:
    contact: dict[str, Any] | None = None
    if ctx.actor.contact is not None:
        async with ctx.read() as connection:
            contact = await records.get(connection, ctx.actor, RECORD_TYPES["contacts"], ctx.actor.contact)
        ctx.audit_view("contacts", ctx.actor.contact)
    return render(request, "me.html", {"contact": contact})


@router.get("/outbox")
async def outbox(request: Request, ctx: CurrentContext) -> Response:  # noqa: ARG001 - `ctx` requires a signed-in user
    return render(request, "outbox.html")

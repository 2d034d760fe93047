"""The extra seats of an incident: unlock them, hand out their invitations, and lock them again.

An invitation link is a secret. It is shown once, in the response to the request that made it, and is not in the reply
that is stored under the Idempotency-Key.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import NotFound
from threefold_crm.pages import forms
from threefold_crm.pages.readiness.plan_parts import change, render_tab
from threefold_crm.pages.staff import id_of, require_administrator, require_staff, with_message
from threefold_crm.readiness.incidents import opening
from threefold_crm.readiness.plan import export, seats, tables
from threefold_crm.readiness.plan.parts import AGREEMENTS
from threefold_crm.request_context import CurrentContext, RequestContext, Tx
from threefold_crm.services import edge_services_of

router = APIRouter(include_in_schema=False)
_PATH: Final = "/incidents/{incident}/seats"


@router.get(_PATH)
async def show(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    return await _tab(request, ctx, id_of(incident))


async def _tab(
    request: Request, ctx: RequestContext, incident: UUID, links: Mapping[UUID, str] | None = None
) -> Response:
    """Render an incident's tab for the extra seats. ``links`` holds the new invitations, by seat."""
    async with ctx.read() as connection:
        context = {
            "incident": await opening.get(connection, incident),
            "agreements": [row for row in await tables.listed(connection, AGREEMENTS) if row["seats"]],
            "seats": await export.seats(connection),
            "today": await export.today(connection),
        }
    return render_tab(request, "seats.html", {**context, "tab": "seats", "links": links or {}})


async def _chosen(request: Request) -> UUID | None:
    """The agreement or the seat that the form names. None: all seats."""
    text = (await forms.fields(request)).get("only", "")
    return id_of(text) if text else None


@router.post(f"{_PATH}/unlock")
async def unlock(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_administrator(ctx.actor)
    incident_id, only = id_of(incident), await _chosen(request)
    links: dict[UUID, str] = {}

    async def action(tx: Tx) -> None:
        for seat in await seats.unlock_seats(tx, incident_id, only):
            links[seat["id"]] = await edge_services_of(request).invite(tx, seat["user_id"])

    await change(ctx, action)
    return await _tab(request, ctx, incident_id, links)


@router.post(f"{_PATH}/invite")
async def invite(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """New invitations for unlocked seats, for a lost link or a further device."""
    require_administrator(ctx.actor)
    incident_id, only = id_of(incident), await _chosen(request)
    links: dict[UUID, str] = {}

    async def action(tx: Tx) -> None:
        for seat in await seats.unlocked_seats(tx, incident_id, only):
            links[seat["id"]] = await edge_services_of(request).invite(tx, seat["user_id"])
        if not links:
            raise NotFound("the seat is not unlocked for this incident", hint="reload the page and unlock it")

    await change(ctx, action)
    return await _tab(request, ctx, incident_id, links)


@router.post(f"{_PATH}/lock")
async def lock(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_administrator(ctx.actor)
    incident_id, only = id_of(incident), await _chosen(request)
    await change(ctx, lambda tx: seats.lock_seats(tx, incident_id, only))
    return with_message(await _tab(request, ctx, incident_id), "Locked. The sessions and devices have ended.")

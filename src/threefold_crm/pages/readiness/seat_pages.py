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
from threefold_crm.crm_services import edge_services_of
from threefold_crm.pages import form_input
from threefold_crm.pages.readiness.plan_pages import change, render_tab
from threefold_crm.pages.staff import id_of, require_administrator, require_staff, with_message
from threefold_crm.readiness.incidents import incidents
from threefold_crm.readiness.plan import plan_reading, plan_rows, seats
from threefold_crm.readiness.plan.part_types import AGREEMENTS
from threefold_crm.request_context import CurrentContext, RequestContext, Tx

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
            "incident": await incidents.get(connection, incident),
            "agreements": [row for row in await plan_rows.listed(connection, AGREEMENTS) if row["seats"]],
            "seats": await plan_reading.seats(connection),
            "today": await plan_reading.today(connection),
        }
    return render_tab(request, "seats.html", {**context, "tab": "seats", "links": links or {}})


async def _chosen(request: Request) -> UUID | None:
    """The agreement or the seat that the form names. None: all seats."""
    text = (await form_input.fields(request)).get("only", "")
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

"""The changes on the page of an incident. After each one the live parts of the page reload."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold_crm.pages import forms
from threefold_crm.pages.readiness import incident_forms
from threefold_crm.pages.rendering import redirect_reply, to_response
from threefold_crm.pages.staff import id_of, require_staff, with_message
from threefold_crm.readiness.incidents import opening, steps, timeline
from threefold_crm.request_context import CurrentContext, Reply, RequestContext, Tx
from threefold_crm.services import desk_of, is_desk

router = APIRouter(include_in_schema=False)


async def submitted(request: Request, ctx: RequestContext) -> dict[str, str]:
    """The fields of an employee's form."""
    require_staff(ctx.actor)
    return await forms.fields(request)


async def saved(
    ctx: RequestContext, change: Callable[[Tx], Awaitable[object]], message: str, goto: str = ""
) -> Response:
    """Write a change. The response has the id of what it created, and suits both htmx and outbox-forms.js."""

    async def work(tx: Tx) -> Reply:
        created = await change(tx)
        if goto:
            return redirect_reply(goto, message)
        body = {"message": message} | ({"id": str(created)} if isinstance(created, UUID) else {})
        return Reply(200, json.dumps(body).encode(), headers={"HX-Trigger": "threefold:changed"})

    return with_message(to_response(await ctx.write(work)), message)


@router.post("/incidents")
async def open_incident(request: Request, ctx: CurrentContext) -> Response:
    values = incident_forms.values_of(incident_forms.NEW, await submitted(request, ctx))

    async def work(tx: Tx) -> Reply:
        row = await opening.open_by_hand(tx, **values)
        if is_desk(request):
            await desk_of(request).note_silence(tx)
        message = (
            "The incident is open." if row["by_hand"] else "This incident was open already. Yours is joined to it."
        )
        return redirect_reply(f"/incidents/{row['id']}", message, id=str(row["id"]))

    return to_response(await ctx.write(work))


@router.post("/incidents/{incident}/edit")
async def change_facts(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = incident_forms.changes_of(incident_forms.FACTS, await submitted(request, ctx)), id_of(incident)
    return await saved(ctx, lambda tx: opening.change(tx, id_, values), "Saved.", f"/incidents/{id_}")


@router.post("/incidents/{incident}/next-update")
async def set_next_update(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = incident_forms.values_of(incident_forms.NEXT_UPDATE, await submitted(request, ctx)), id_of(incident)
    message = "The next update is set." if values["next_update_at"] else "No further update is promised."
    return await saved(ctx, lambda tx: opening.change(tx, id_, values), message)


@router.post("/incidents/{incident}/entries")
async def write_entry(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = incident_forms.values_of(incident_forms.ENTRY, await submitted(request, ctx)), id_of(incident)

    async def write(tx: Tx) -> UUID:
        return await timeline.add_entry(tx, (await opening.leading(tx.connection, id_))["id"], **values)

    return await saved(ctx, write, f"The {values['kind']} is in the timeline.")


@router.post("/incidents/{incident}/calls")
async def request_calls(request: Request, ctx: CurrentContext, incident: str) -> Response:
    to, id_ = (await submitted(request, ctx)).get("to", ""), id_of(incident)
    return await saved(ctx, lambda tx: opening.request_calls(tx, id_, to), "The request is saved.")


@router.post("/incidents/{incident}/steps")
async def add_step(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = incident_forms.values_of(incident_forms.STEP, await submitted(request, ctx)), id_of(incident)
    return await saved(ctx, lambda tx: steps.add(tx, id_, **values), "The step is added.")


@router.post("/incidents/{incident}/steps/{step}/owner")
async def assign_step(request: Request, ctx: CurrentContext, incident: str, step: str) -> Response:
    owner = incident_forms.values_of(incident_forms.OWNER, await submitted(request, ctx))["owner"]
    message = f"Assigned to {owner}." if owner else "The owner is removed."
    return await saved(ctx, lambda tx: steps.assign(tx, id_of(incident), id_of(step), owner), message)


@router.post("/incidents/{incident}/steps/{step}/done")
async def finish_step(request: Request, ctx: CurrentContext, incident: str, step: str) -> Response:
    done = (await submitted(request, ctx)).get("done") != "false"
    message = "Marked as done." if done else "Marked as open."
    return await saved(ctx, lambda tx: steps.finish(tx, id_of(incident), id_of(step), done=done), message)


@router.post("/incidents/{incident}/join")
async def join(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """Join the incident that the form names in ``duplicate`` to this one."""
    duplicate = id_of((await submitted(request, ctx)).get("duplicate", ""))
    return await saved(ctx, lambda tx: opening.join(tx, duplicate, id_of(incident)), "The incidents are joined.")


@router.post("/incidents/{incident}/separate")
async def separate(ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    return await saved(ctx, lambda tx: opening.separate(tx, id_of(incident)), "The incidents are separate again.")

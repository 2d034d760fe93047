"""The form for a telephone call: find or enter the caller, and save the issue and its next step."""

from __future__ import annotations

from typing import Final

from fastapi import APIRouter, Request, Response

from threefold_crm.cases import calls
from threefold_crm.model import phone_numbers
from threefold_crm.notifications import events
from threefold_crm.pages import call_form
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import form_of, id_of, require_staff, text_fields
from threefold_crm.records import callers
from threefold_crm.request_context import CurrentContext, Reply, Tx

router = APIRouter(include_in_schema=False)
_SHOWN: Final = 6
_MAX_TEXT: Final = 200


@router.get("/call")
async def form(request: Request, ctx: CurrentContext) -> Response:
    """The empty form. It reads nothing, so that it also opens while the database is away."""
    require_staff(ctx.actor)
    return render(request, "employee/call.html", {"kinds": call_form.KINDS})


@router.get("/call/callers")
async def matching_callers(request: Request, ctx: CurrentContext, q: str = "") -> Response:
    """The choices for the caller. A contact is chosen in advance only if no other one has the whole number."""
    require_staff(ctx.actor)
    text = q.replace("\0", "").strip()[:_MAX_TEXT]
    async with ctx.read() as connection:
        rows = await callers.find(connection, text, _SHOWN + 1)
    same = [row["id"] for row in rows if phone_numbers.belongs_to(text, row)]
    context = {"rows": rows[:_SHOWN], "more": len(rows) > _SHOWN, "chosen": same[0] if len(same) == 1 else None}
    return render(request, "employee/call_callers.html", context)


@router.get("/call/callers/{contact}/issues")
async def open_issues(request: Request, ctx: CurrentContext, contact: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(contact)
    async with ctx.read() as connection:
        rows = await callers.open_cases(connection, id_, _SHOWN + 1)
    context = {"contact": id_, "rows": rows[:_SHOWN], "more": len(rows) > _SHOWN}
    return render(request, "employee/call_issues.html", context)


@router.post("/call")
async def save(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    call = call_form.call_of(text_fields(await form_of(request)))

    async def work(tx: Tx) -> Reply:
        case = await calls.save(tx, call)
        await events.mention(tx, call.kind.name, case["id"], call.text)
        message = "Call saved, with a task for the next step." if call.next_step or call.follow_up else "Call saved."
        return redirect_reply(f"/records/{call.kind.name}/{case['id']}", message)

    return to_response(await ctx.write(work))

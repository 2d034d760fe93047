"""The page Outgoing mail: every message with its state, sending them again, and cancelling one."""

from __future__ import annotations

from fastapi import APIRouter, Request, Response

from threefold_crm.mail_out import queue_overview
from threefold_crm.pages.rendering import render, to_response
from threefold_crm.pages.staff import id_of, require_staff, with_message
from threefold_crm.request_context import CurrentContext, Reply, Tx, no_content

router = APIRouter(include_in_schema=False)


@router.get("/mail/outgoing")
async def outgoing(
    request: Request, ctx: CurrentContext, state: str = "", after: str | None = None, before: str | None = None
) -> Response:
    require_staff(ctx.actor)
    state = state if state in queue_overview.STATES else ""
    async with ctx.read() as connection:
        messages, preceding, following = await queue_overview.page(connection, state, after, before)
        server, counts = await queue_overview.server_state(connection), await queue_overview.counts(connection)
    context = {"messages": messages, "preceding": preceding, "following": following, "state": state}
    return render(request, "employee/outgoing_mail.html", context | {"server": server, "counts": counts})


@router.post("/mail/outgoing/again")
async def send_failed_again(ctx: CurrentContext, outreach: str = "") -> Response:
    require_staff(ctx.actor)
    id_ = id_of(outreach) if outreach else None

    async def work(tx: Tx) -> Reply:
        queued, left = await queue_overview.send_failed_again(tx, id_)
        text = f"{queued:,} {'message is' if queued == 1 else 'messages are'} in the queue again."
        if left and queued == queue_overview.MAX_COUNTED:
            text += f" {left:,} left: repeat this to queue those that can be sent."
        elif left:
            text += f" {left:,} left out: opted out, no or an unknown address, outdated or possibly sent."
        return Reply(200, text.encode(), "text/plain")

    reply = await ctx.write(work)
    return with_message(to_response(reply), reply.body.decode())


@router.post("/mail/outgoing/release")
async def release(ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    return with_message(to_response(await ctx.write(no_content(queue_overview.release))), "The queue is released.")


@router.post("/mail/outgoing/{mail}/again")
async def send_again(ctx: CurrentContext, mail: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(mail)
    reply = await ctx.write(no_content(lambda tx: queue_overview.send_again(tx, id_)))
    return with_message(to_response(reply), "The message is in the queue again.")


@router.post("/mail/outgoing/{mail}/cancel")
async def cancel(ctx: CurrentContext, mail: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(mail)
    reply = await ctx.write(no_content(lambda tx: queue_overview.cancel(tx, id_)))
    return with_message(to_response(reply), "The message will not be sent.")

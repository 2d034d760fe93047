"""The page Incoming mail: the state of the mailbox, what became of each message, and the senders to be confirmed."""

from __future__ import annotations

from typing import Final

from fastapi import APIRouter, Request, Response

from threefold.crm.mail_in import senders, set_aside, stored
from threefold.crm.mail_in.filing import Outcome
from threefold.crm.mail_in.mailbox import REPORT_INTERVAL_S
from threefold.crm.pages.rendering import redirect_reply, render, to_response
from threefold.crm.pages.staff import form_of, id_of, require_staff, text_fields, with_message
from threefold.crm.request_context import CurrentContext, Reply, Row, Tx, no_content

router = APIRouter(include_in_schema=False)

_TABS: Final = ("all", "set-aside", "senders")
_MAX_SENDERS: Final = 100
_SOURCE_HEADERS: Final = {
    "Content-Disposition": 'attachment; filename="message.eml"',
    "Content-Security-Policy": "sandbox; default-src 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


@router.get("/mail/incoming")
async def incoming(
    request: Request,
    ctx: CurrentContext,
    show: str = "",
    merge: str = "",
    after: str | None = None,
    before: str | None = None,
) -> Response:
    """``merge``: the id of the sender for whom the form to choose another contact is open."""
    require_staff(ctx.actor)
    show = show if show in _TABS else _TABS[0]
    async with ctx.read() as connection:
        messages, preceding, following = await stored.page(connection, after, before, set_aside=show == "set-aside")
        mailbox = await stored.mailbox_state(connection)
        context = {
            "show": show,
            "merge": merge,
            "messages": messages,
            "preceding": preceding,
            "following": following,
            "mailbox": mailbox,
            "is_silent": mailbox is not None and _is_silent(mailbox),
            "set_aside": await stored.count_set_aside(connection),
            "max_count": stored.MAX_COUNT,
            "senders": await senders.unconfirmed(connection, _MAX_SENDERS),
        }
    return render(request, "employee/incoming_mail.html", context)


@router.get("/mail/incoming/{message}/source")
async def source(ctx: CurrentContext, message: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(message)
    async with ctx.read() as connection:
        raw = await stored.source_of(connection, id_)
    ctx.audit_view("incoming_mail", id_)
    return Response(raw, headers=_SOURCE_HEADERS, media_type="application/octet-stream")


@router.post("/mail/incoming/{message}/file")
async def file_anyway(ctx: CurrentContext, message: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(message)

    async def work(tx: Tx) -> Reply:
        filed = await set_aside.file_anyway(tx, id_)
        text = "Filed as an issue." if filed.outcome is Outcome.ISSUE else "Added to the issue."
        return redirect_reply(f"/records/{filed.record_kind}/{filed.record_id}", text)

    return to_response(await ctx.write(work))


@router.post("/mail/incoming/dismiss")
async def dismiss(request: Request, ctx: CurrentContext) -> Response:
    """``ids``: of the messages that the page shows. A message that arrived since then stays."""
    require_staff(ctx.actor)
    ids = [id_of(each) for each in text_fields(await form_of(request)).get("ids", "").split()[: stored.PAGE_SIZE]]
    days = set_aside.KEPT_AFTER_DISMISSAL.days
    reply = await ctx.write(no_content(lambda tx: set_aside.dismiss(tx, ids)))
    return with_message(to_response(reply), f"Dismissed. For {days} days you can file it under All.")


@router.post("/mail/incoming/senders/{contact}/confirm")
async def confirm(ctx: CurrentContext, contact: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(contact)
    reply = await ctx.write(no_content(lambda tx: senders.confirm(tx, id_)))
    return with_message(to_response(reply), "Contact confirmed.")


def _is_silent(mailbox: Row) -> bool:
    """Whether a reader has missed several reports."""
    return bool((mailbox["silent_s"] or 0) > 3 * (mailbox["interval_s"] + REPORT_INTERVAL_S))

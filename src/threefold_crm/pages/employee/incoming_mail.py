"""The page Incoming mail: the state of the mailbox, what became of each message, new senders and accepted lists.

It also serves the source and the HTML of a received message, to employees only.
"""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakKeyDictionary

from fastapi import APIRouter, Request, Response

from threefold.kernel.output.words import plural
from threefold_crm.mail_in import accepted_lists, html_view, senders, set_aside, stored_mail
from threefold_crm.mail_in.filing import MailOutcome
from threefold_crm.mail_in.mailbox import REPORT_INTERVAL_S
from threefold_crm.pages.downloads import picture_lock
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import form_of, id_of, require_staff, text_fields, with_message
from threefold_crm.records import previews
from threefold_crm.request_context import CurrentContext, Reply, Row, Tx, no_content

router = APIRouter(include_in_schema=False)

_TABS: Final = ("all", "set-aside", "senders", "lists")
_MAX_SENDERS: Final = 100
_FRAMES_AT_ONCE: Final = 2  # each has its whole message in memory
_FRAME_SLOTS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore]] = WeakKeyDictionary()
_NO_HTML: Final = "<!doctype html><title>E-mail</title><p>The HTML of this e-mail cannot be shown."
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
    """Show the received e-mails, the state of the mailbox, and the senders that wait for confirmation.

    ``merge`` is the id of the sender for whom the form to choose another contact is open.
    """
    require_staff(ctx.actor)
    show = show if show in _TABS else _TABS[0]
    async with ctx.read() as connection:
        messages, preceding, following = await stored_mail.page(
            connection, after, before, set_aside=show == "set-aside"
        )
        mailbox = await stored_mail.mailbox_state(connection)
        context = {
            "show": show,
            "merge": merge,
            "messages": messages,
            "preceding": preceding,
            "following": following,
            "mailbox": mailbox,
            "is_silent": mailbox is not None and _is_silent(mailbox),
            "set_aside": await stored_mail.count_set_aside(connection),
            "max_count": stored_mail.MAX_COUNT,
            "senders": await senders.unconfirmed(connection, _MAX_SENDERS),
            "lists": await accepted_lists.all_of(connection),
        }
    return render(request, "employee/incoming_mail.html", context)


@router.get("/mail/incoming/{message}/source")
async def source(ctx: CurrentContext, message: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(message)
    async with ctx.read() as connection:
        raw = await stored_mail.source_of(connection, id_)
    ctx.audit_view("incoming_mail", id_)
    return Response(raw, headers=_SOURCE_HEADERS, media_type="application/octet-stream")


@router.get("/mail/incoming/{message}/html")
async def html(ctx: CurrentContext, message: str) -> Response:
    """The document for the frame of a message. The edge adds the policy of framed responses (edge/headers.py)."""
    require_staff(ctx.actor)
    id_, loop = id_of(message), asyncio.get_running_loop()

    def preview(data: bytes) -> bytes | None:
        return asyncio.run_coroutine_threadsafe(_preview(data), loop).result()

    async with _FRAME_SLOTS.setdefault(loop, asyncio.Semaphore(_FRAMES_AT_ONCE)):
        async with ctx.read() as connection:
            raw, author = (
                await stored_mail.source_of(connection, id_),
                await stored_mail.forwarded_author(connection, id_),
            )
        document = await asyncio.to_thread(html_view.document_of, raw, forwarded_from=author, preview=preview)
    ctx.audit_view("incoming_mail", id_)
    return Response(document or _NO_HTML, headers={"X-Frame-Options": "SAMEORIGIN"}, media_type="text/html")


@router.post("/mail/incoming/{message}/accept-list")
async def accept_list(ctx: CurrentContext, message: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(message)

    async def work(tx: Tx) -> Reply:
        done = await set_aside.accept_list(tx, id_)
        left = f" Still set aside: {done.left}." if done.left else ""
        return redirect_reply(
            "/mail/incoming?show=set-aside", f"List accepted, and {plural(done.filed, 'message')} filed.{left}"
        )

    return to_response(await ctx.write(work))


@router.post("/mail/incoming/lists/remove")
async def remove_list(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    name = text_fields(await form_of(request)).get("name", "")

    async def work(tx: Tx) -> Reply:
        await accepted_lists.remove(tx, name)
        return redirect_reply("/mail/incoming?show=lists", "Removed. The list's mail is set aside again.")

    return to_response(await ctx.write(work))


@router.post("/mail/incoming/{message}/file")
async def file_anyway(request: Request, ctx: CurrentContext, message: str) -> Response:
    """File a message that was set aside, and go to its issue.

    For an employee's message, the form's ``customer`` is the customer's address.
    """
    require_staff(ctx.actor)
    id_, customer = id_of(message), text_fields(await form_of(request)).get("customer", "")

    async def work(tx: Tx) -> Reply:
        filed = await set_aside.file_anyway(tx, id_, customer)
        text = "Filed as an issue." if filed.outcome is MailOutcome.ISSUE else "Added to the issue."
        return redirect_reply(f"/records/{filed.record_kind}/{filed.record_id}", text)

    return to_response(await ctx.write(work))


@router.post("/mail/incoming/dismiss")
async def dismiss(request: Request, ctx: CurrentContext) -> Response:
    """Dismiss the messages that were set aside and that the page shows.

    The form's ``ids`` names them, so a message that has arrived since then stays.
    """
    require_staff(ctx.actor)
    ids = [id_of(each) for each in text_fields(await form_of(request)).get("ids", "").split()[: stored_mail.PAGE_SIZE]]
    days = set_aside.KEPT_AFTER_DISMISSAL.days
    reply = await ctx.write(no_content(lambda tx: set_aside.dismiss(tx, ids)))
    return with_message(to_response(reply), f"Dismissed. For {days} days you can file it under All.")


@router.post("/mail/incoming/senders/{contact}/confirm")
async def confirm(ctx: CurrentContext, contact: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(contact)
    reply = await ctx.write(no_content(lambda tx: senders.confirm(tx, id_)))
    return with_message(to_response(reply), "Contact confirmed.")


async def _preview(data: bytes) -> bytes | None:
    async with picture_lock():
        return await asyncio.to_thread(previews.preview, data, previews.LARGE)


def _is_silent(mailbox: Row) -> bool:
    """Whether a reader has missed several reports."""
    return bool((mailbox["silent_s"] or 0) > 3 * (mailbox["interval_s"] + REPORT_INTERVAL_S))

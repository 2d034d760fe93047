"""The bell, the page of notifications and its settings, read marks of cases, and the signal "is writing a reply"."""

from __future__ import annotations

from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response
from fastapi.responses import JSONResponse

from threefold_crm.crm_services import edge_services_of, is_desk, services_of
from threefold_crm.datalog.change_hub import WRITING, CaseVisit
from threefold_crm.mail_in import stored_mail
from threefold_crm.model.crm_errors import Forbidden, Invalid
from threefold_crm.model.permissions import Actor
from threefold_crm.notifications import inbox, unread
from threefold_crm.notifications.event_types import EVENT_TYPES, REPORT, Channels
from threefold_crm.pages.formatting import capped
from threefold_crm.pages.query_parameters import id_or_none
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import case_of, form_of, id_of, require_staff, text_fields, with_message
from threefold_crm.request_context import CurrentContext, Reply, RequestContext, Tx, no_content

router = APIRouter(include_in_schema=False)
_IN_BELL: Final = 8
_PAGE_SIZE: Final = 50
_MAX_IDS: Final = 200
# A read mark does not wait for the stores: if a disaster loses it, the case is only unread again.
_COMMIT_WITHOUT_WAITING: Final = "SET LOCAL synchronous_commit = off"


@router.get("/notifications")
async def page(request: Request, ctx: CurrentContext, before: str = "") -> Response:
    require_staff(ctx.actor)
    return await _page(request, ctx, id_or_none(before))


async def _page(request: Request, ctx: RequestContext, before: UUID | None) -> Response:
    context = await _listed(request, ctx, _PAGE_SIZE, before)
    return render(request, "employee/notifications.html", context | {"before": before})


@router.get("/notifications/bell")
async def bell(request: Request, ctx: CurrentContext) -> Response:
    """The contents of the bell's panel, with the numbers of unread notifications and of set-aside e-mails."""
    require_staff(ctx.actor)
    return render(request, "employee/bell_panel.html", await _listed(request, ctx, _IN_BELL, None))


async def _listed(request: Request, ctx: RequestContext, limit: int, before: UUID | None) -> dict[str, Any]:
    async with ctx.read() as connection:
        rows = await inbox.newest(connection, ctx.actor, limit + 1, before)
        count = await inbox.count_unread(connection, ctx.actor)
        set_aside = await stored_mail.count_set_aside(connection)
    return {
        "rows": rows[:limit],
        "more": len(rows) > limit,
        "count": capped(count, inbox.MAX_COUNT),
        "set_aside": capped(set_aside, stored_mail.MAX_COUNT),
        "days": inbox.LIFETIME.days,
        "alerts": edge_services_of(request).site().protection.alerts if ctx.actor.is_administrator else (),
        "console_url": services_of(request).console_url,
    }


@router.post("/notifications/read")
async def read_notifications(request: Request, ctx: CurrentContext) -> Response:
    """Mark ``notifications`` (ids with commas) as read, or all up to the notification ``newest``."""
    _user(ctx.actor)
    texts = text_fields(await form_of(request))
    ids, newest = _ids(texts.get("notifications", "")), id_or_none(texts.get("newest", ""))

    async def work(tx: Tx) -> Reply:
        await tx.connection.execute(_COMMIT_WITHOUT_WAITING)
        await (inbox.mark_all_read(tx, newest) if newest else inbox.mark_read(tx, ids))
        return Reply(204)

    return to_response(await ctx.write(work))


@router.get("/notifications/settings")
async def settings(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    return await _settings(request, ctx)


async def _settings(request: Request, ctx: RequestContext) -> Response:
    async with ctx.read() as connection:
        chosen = await inbox.choices(connection, ctx.actor)
        cursor = await connection.execute(
            "SELECT email, EXISTS (SELECT FROM crm.mail_server WHERE configured) AS can_send FROM crm.users"
            " WHERE id = %s",
            [ctx.actor.user],
        )
        mail = await cursor.fetchone()
    events = [event for event in EVENT_TYPES.values() if event is not REPORT or is_desk(request)]
    context = {"events": [(event, chosen[event.name]) for event in events], "mail": mail}
    return render(request, "employee/notification_settings.html", context)


@router.post("/notifications/settings")
async def save_settings(request: Request, ctx: CurrentContext) -> Response:
    """Save of which events the user is notified on the page and by e-mail.

    The form's ``page`` and ``mail`` hold the names of the events that are ticked in each column.
    """
    _user(ctx.actor)
    form = await form_of(request)
    chosen = {name: Channels(name in form.getlist("page"), name in form.getlist("mail")) for name in EVENT_TYPES}
    await ctx.write(no_content(lambda tx: inbox.choose(tx, chosen)))
    return with_message(await _settings(request, ctx), "Settings saved.")


@router.get("/notifications/colleagues")
async def colleagues(ctx: CurrentContext) -> Response:
    """The names that are suggested after an @."""
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        people = await inbox.colleagues(connection)
    names = dict.fromkeys(name for id_, name in people.items() if id_ != ctx.actor.user)
    return JSONResponse(list(names), headers={"Cache-Control": "no-store"})


@router.post("/records/{kind}/{record}/read")
async def read_case(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    """Mark what the page of a case shows as read: ``seen`` messages, and the ``notifications`` about them."""
    _user(ctx.actor)
    case_of(kind)
    id_, texts = id_of(record), text_fields(await form_of(request))
    seen, ids = texts.get("seen", ""), _ids(texts.get("notifications", ""))
    if not (seen.isascii() and seen.isdigit() and len(seen) < 10):
        raise Invalid("invalid read mark", {"seen": "must be a whole number"}, hint="open the issue again")

    async def work(tx: Tx) -> Reply:
        await tx.connection.execute(_COMMIT_WITHOUT_WAITING)
        await unread.mark_read(tx, id_, int(seen))
        await inbox.mark_read(tx, ids)
        return Reply(204)

    return to_response(await ctx.write(work))


@router.post("/records/{kind}/{record}/unread")
async def mark_unread(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    """Mark a case as unread and leave its page, which would mark it as read again."""
    _user(ctx.actor)
    case, id_ = case_of(kind), id_of(record)
    is_open = text_fields(await form_of(request)).get("status") not in unread.ENDED

    async def work(tx: Tx) -> Reply:
        await unread.mark_unread(tx, case.name, id_)
        return redirect_reply("/queue" if is_open else f"/records/{case.name}", "Marked as unread.")

    return to_response(await ctx.write(work))


@router.post("/records/{kind}/{record}/writing")
async def writing(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    """Tell the colleagues on the page of a case whether the user writes a reply. It writes nothing to the database."""
    user = _user(ctx.actor)
    case_of(kind)
    is_writing = text_fields(await form_of(request)).get("writing") == "true"
    services_of(request).live.announce(CaseVisit(id_of(record), user, ctx.actor.name, WRITING), present=is_writing)
    return Response(status_code=204)


def _user(actor: Actor) -> UUID:
    require_staff(actor)
    if actor.user is None:
        raise Forbidden("only a user has notifications")
    return actor.user


def _ids(text: str) -> list[UUID]:
    return [id_ for part in text.split(",", _MAX_IDS)[:_MAX_IDS] if (id_ := id_or_none(part))]

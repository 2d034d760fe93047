"""Webhook administration: the receivers of change notifications, their deliveries, and sending failed ones again."""

from __future__ import annotations

import json
from typing import Annotated, Any, Final, get_args
from uuid import UUID

from fastapi import APIRouter, Query, Request, Response
from pydantic import BaseModel

from threefold.kernel.output.words import plural, sentence
from threefold_crm.cases import admin_queries
from threefold_crm.crm_services import services_of
from threefold_crm.exchange import webhooks
from threefold_crm.exchange.webhook_rules import ATTEMPTS, SIGNINGS
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.pages import list_urls
from threefold_crm.pages.query_parameters import one_of
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import error_alert, form_of, id_of, require_administrator, text_fields, with_message
from threefold_crm.records import related
from threefold_crm.request_context import CurrentContext, Reply, RequestContext, Tx, no_content

router = APIRouter(include_in_schema=False)
_KIND_NAMES: Final = tuple(name for name in RECORD_TYPES if name != "taggings")
# Sample code for receivers. A test runs it against the headers of a delivery.
VERIFY: Final = """\
import hashlib
import hmac
import time


def genuine(secret: str, header: str, body: bytes) -> bool:
    \"\"\"header: the value of Webhook-Signature. body: the request body as bytes.\"\"\"
    parts = dict(part.split("=", 1) for part in header.split(","))
    if abs(time.time() - int(parts["t"])) > 300:
        return False
    signed = parts["t"].encode() + b"." + body
    wanted = hmac.new(secret.encode(), signed, hashlib.sha256)
    return hmac.compare_digest(wanted.hexdigest(), parts["v1"])
"""


class _Deliveries(BaseModel):
    """The query parameters that select the page of deliveries. After a change, the same page is shown again."""

    status: Annotated[str, one_of(get_args(webhooks.DeliveryStatus))] = ""
    after: str | None = None
    before: str | None = None


_Listed = Annotated[_Deliveries, Query()]


def _private(request: Request) -> bool:
    return services_of(request).webhooks_private


def _errors(error: Invalid | Conflict | None) -> dict[str, Any]:
    fields = error.fields if isinstance(error, Invalid) else {}
    return {
        "errors": {name: sentence(what) for name, what in fields.items()},
        "wrong": error_alert(error) if error is not None and not fields else None,
    }


@router.get("/admin/webhooks")
async def overview(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    return await _overview(request, ctx)


async def _overview(
    request: Request, ctx: RequestContext, error: Invalid | Conflict | None = None, **more: Any
) -> Response:
    async with ctx.read() as connection:
        rows = await webhooks.subscriptions(connection)
        waiting = await admin_queries.waiting(connection)
    context = {
        "rows": rows,
        "waiting": waiting,
        "kinds": _KIND_NAMES,
        "private": _private(request),
        "texts": {},
        "picked": (),
        "made": None,
        "verify": VERIFY,
        **_errors(error),
        **more,
    }
    block = "webhook_new" if request.method == "POST" else ""
    return render(request, "admin/webhooks.html", context, status=422 if error else 200, block=block)


@router.post("/admin/webhooks")
async def subscribe(request: Request, ctx: CurrentContext) -> Response:
    """Create a webhook. Only this response contains its secret."""
    require_administrator(ctx.actor)
    form = await form_of(request)
    texts = text_fields(form)
    kinds = [str(name) for name in form.getlist("kinds")]
    try:

        async def work(tx: Tx) -> Reply:
            url, about = (texts.get(name, "").strip() for name in ("url", "description"))
            signing = texts.get("signing") or SIGNINGS[0]
            row = await webhooks.subscribe(tx, url, kinds, about, signing=signing, private=_private(request))
            made = {"id": str(row["id"]), "url": row["url"], "secret": row["secret"]}
            return Reply(200, json.dumps(made).encode())

        reply = await ctx.write(work)
    except (Invalid, Conflict) as error:
        return await _overview(request, ctx, error, texts=texts, picked=kinds)
    return await _overview(request, ctx, made=json.loads(reply.body))


@router.get("/admin/webhooks/{record}")
async def one(request: Request, ctx: CurrentContext, record: str, listed: _Listed) -> Response:
    require_administrator(ctx.actor)
    return await _one(request, ctx, id_of(record), listed)


async def _one(request: Request, ctx: RequestContext, id_: UUID, listed: _Deliveries, secret: str = "") -> Response:
    async with ctx.read() as connection:
        row = await webhooks.subscription(connection, id_)
        rows, before, following = await webhooks.deliveries(
            connection, id_, status=listed.status or None, after=listed.after, before=listed.before
        )
        waiting = (await admin_queries.waiting(connection)).get(id_)
        wanted: dict[str, set[UUID]] = {}
        for each in rows:
            wanted.setdefault(each["kind"], set()).add(each["record_id"])
        titles = await related.titles(connection, wanted)
    path = f"/admin/webhooks/{id_}"
    pairs = [("status", listed.status)] if listed.status else []
    context = {
        "row": row,
        "deliveries": rows,
        "titles": titles,
        "counts": {"waiting": waiting["waiting"], "dead": waiting["dead"]} if waiting else {"waiting": 0, "dead": 0},
        "attempts_most": ATTEMPTS,
        "state": listed.status,
        "secret": secret,
        "verify": VERIFY,
        "kinds": _KIND_NAMES,
        "private": _private(request),
        "texts": {name: row[name] for name in ("url", "description", "signing")},
        "picked": row["kinds"],
        "webhook_path": path,
        "here_path": list_urls.address(path, pairs),
        **list_urls.pager(path, pairs, before, following),
        **_errors(None),
    }
    block = "webhook_state" if request.method == "POST" else ""
    return render(request, "admin/webhook.html", context, block=block)


@router.post("/admin/webhooks/{record}")
async def change(request: Request, ctx: CurrentContext, record: str) -> Response:
    require_administrator(ctx.actor)
    id_ = id_of(record)
    form = await form_of(request)
    texts = {name: text.strip() for name, text in text_fields(form).items()}
    kinds = [str(name) for name in form.getlist("kinds")]
    changes: dict[str, Any] = {name: texts.get(name, "") for name in ("url", "description")} | {"kinds": kinds}
    if texts.get("signing"):
        changes["signing"] = texts["signing"]
    try:

        async def work(tx: Tx) -> Reply:
            await webhooks.change(tx, id_, changes, private=_private(request))
            return redirect_reply(f"/admin/webhooks/{id_}", "Saved.")

        return to_response(await ctx.write(work))
    except (Invalid, Conflict) as error:
        context = {"texts": texts, "picked": kinds, "kinds": _KIND_NAMES, "private": _private(request)}
        context |= {"webhook_path": f"/admin/webhooks/{id_}"} | _errors(error)
        return render(request, "admin/webhook_edit.html", context, status=422)


@router.post("/admin/webhooks/{record}/active")
async def switch(request: Request, ctx: CurrentContext, record: str, listed: _Listed) -> Response:
    require_administrator(ctx.actor)
    id_ = id_of(record)
    active = text_fields(await form_of(request)).get("active") == "true"
    await ctx.write(no_content(lambda tx: webhooks.change(tx, id_, {"active": active}, private=_private(request))))
    message = "Resumed: new changes are sent again." if active else "Paused: waiting deliveries are kept."
    return with_message(await _one(request, ctx, id_, listed), message)


@router.post("/admin/webhooks/{record}/secret")
async def new_secret(request: Request, ctx: CurrentContext, record: str, listed: _Listed) -> Response:
    require_administrator(ctx.actor)
    id_ = id_of(record)
    await form_of(request)

    async def work(tx: Tx) -> Reply:
        row = await webhooks.new_secret(tx, id_)
        return Reply(200, row["secret"].encode(), "text/plain")

    reply = await ctx.write(work)
    return await _one(request, ctx, id_, listed, secret=reply.body.decode())


@router.post("/admin/webhooks/{record}/remove")
async def remove(request: Request, ctx: CurrentContext, record: str) -> Response:
    require_administrator(ctx.actor)
    id_ = id_of(record)
    await form_of(request)

    async def work(tx: Tx) -> Reply:
        await webhooks.unsubscribe(tx, id_)
        return redirect_reply("/admin/webhooks", "Webhook removed.")

    return to_response(await ctx.write(work))


@router.post("/admin/webhooks/{record}/resend")
async def resend(request: Request, ctx: CurrentContext, record: str, listed: _Listed) -> Response:
    """Send one delivery again, or all dead letters of this webhook if the form has no ``delivery``."""
    require_administrator(ctx.actor)
    id_ = id_of(record)
    delivery = text_fields(await form_of(request)).get("delivery", "")

    async def work(tx: Tx) -> Reply:
        if delivery:
            await webhooks.resend(tx, id_, id_of(delivery))
            return Reply(200, b"1", "text/plain")
        return Reply(200, str(await webhooks.resend_dead(tx, id_)).encode(), "text/plain")

    reply = await ctx.write(work)
    return with_message(
        await _one(request, ctx, id_, listed), f"{plural(int(reply.body), 'delivery', 'deliveries')} sent again."
    )

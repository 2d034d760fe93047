"""The outreach tab of an incident: its scope, its messages with their progress, and the recipients of a message."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, Final

from fastapi import Request, Response
from fastapi.responses import RedirectResponse, StreamingResponse

from threefold.kernel.errors import NotFound
from threefold_crm.exchange import exports
from threefold_crm.mail_out import limits, overview
from threefold_crm.model import permissions
from threefold_crm.model.errors import Invalid
from threefold_crm.pages import forms
from threefold_crm.pages.readiness import outreach_compose, outreach_forms
from threefold_crm.pages.readiness.outreach_compose import number_of, router
from threefold_crm.pages.rendering import render, to_response
from threefold_crm.pages.staff import form_of, id_of, require_staff, text_fields, with_message
from threefold_crm.readiness.incidents import opening
from threefold_crm.readiness.incidents.timeline import add_entry
from threefold_crm.readiness.outreach import audience, messages, results
from threefold_crm.readiness.outreach import audience as scopes
from threefold_crm.readiness.outreach.audience import Audience
from threefold_crm.readiness.outreach.texts import Text
from threefold_crm.request_context import Connection, CurrentContext, Reply, Row, Tx

_TAB: Final = "/incidents/{incident}/outreach"
_COLUMNS: Final = (
    *("contact_id", "name", "company", "email", "phone"),
    *("wave", "state", "reason", "sent_at", "answered_at", "case_id", "no_calls"),
)
_DONE: Final = {
    "pause": "The message is paused.",
    "continue": "The message continues.",
    "release": "The next wave is released.",
    "stop": "The message is stopped.",
    "extend": "The message goes to those not yet told.",
}


@router.get(_TAB)
async def tab(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = await opening.get(connection, id_of(incident))
        if row["duplicate_of"]:
            return RedirectResponse(_TAB.format(incident=row["duplicate_of"]), 303)
        context = await outreach_compose.form_context(connection, row, {})
        context |= await _scope_context(connection, row) | await _progress_context(connection, row)
    return render(request, "readiness/outreach.html", context | {"tab": "outreach"})


@router.get(_TAB + "/progress")
async def progress(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        context = await _progress_context(connection, await opening.get(connection, id_of(incident)))
    return render(request, "readiness/outreach_progress.html", context)


@router.get(_TAB + "/counts")
async def counts(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """The numbers of the scope. They are loaded after the page, because they read all contacts."""
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = await opening.get(connection, id_of(incident))
        scope = await scopes.scope_of(connection, row["id"])
        newest = next(iter(await messages.of_incident(connection, row["id"])), None)
        is_extensible = newest is not None and (
            newest["state"] not in messages.UNFINISHED or newest["scope"] != scope.as_record()
        )
        number = newest["number"] if newest and is_extensible else 0
        found = await audience.preview(connection, Audience(scope, row["id"], number))
        over_limit = await limits.warning(connection, found.counts["will_be_told"]) if number else ""
    context = {"incident": row, "counts": found.counts, "extensible": number, "over_limit": over_limit}
    return render(request, "readiness/outreach_counts.html", context)


@router.post(_TAB + "/scope")
async def save_scope(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    id_, form = id_of(incident), await form_of(request)

    async def work(tx: Tx) -> Reply:
        await opening.get(tx.connection, id_)
        scope = await outreach_forms.scope_from(tx.connection, form)
        is_changed = scope != await scopes.scope_of(tx.connection, id_)
        await scopes.save_scope(tx, id_, scope)
        if is_changed:
            await add_entry(tx, id_, "changed", f"Affected: {await scopes.describe_scope(tx.connection, scope)}")
        return Reply(204)

    errors: dict[str, str] = {}
    try:
        await ctx.write(work)
    except Invalid as error:
        if not error.fields:
            raise
        errors = error.fields
    async with ctx.read() as connection:
        context = await _scope_context(connection, await opening.get(connection, id_))
    if errors:
        context |= {"scope_errors": errors, "typed": text_fields(form), "chosen": outreach_forms.chosen_products(form)}
        return render(request, "readiness/outreach_scope.html", context, status=422)
    return with_message(render(request, "readiness/outreach_scope.html", context), "The scope is saved.")


@router.post(_TAB + "/messages/{number}/{action}")
async def control(request: Request, ctx: CurrentContext, incident: str, number: str, action: str) -> Response:
    require_staff(ctx.actor)
    if action not in _DONE:
        raise NotFound("page not found", hint="open the incident's outreach")
    id_, sent = id_of(incident), await forms.fields(request)

    async def work(tx: Tx) -> Reply:
        message = (tx, id_, number_of(number))
        if action == "continue":
            await messages.resume(*message, outreach_forms.per_minute_from(sent))
        elif action == "release":
            await messages.release(*message, number_of(sent["wave"]) if "wave" in sent else None)
        else:
            await {"pause": messages.pause, "stop": messages.stop, "extend": messages.extend}[action](*message)
        return Reply(204, headers={"HX-Trigger": "threefold:changed"})

    return with_message(to_response(await ctx.write(work)), _DONE[action])


@router.get(_TAB + "/messages/{number}")
async def recipients(request: Request, ctx: CurrentContext, incident: str, number: str, state: str = "") -> Response:
    require_staff(ctx.actor)
    state = state if state in results.STATES else ""
    after, before = request.query_params.get("after"), request.query_params.get("before")
    async with ctx.read() as connection:
        row = await opening.get(connection, id_of(incident))
        message = await _shown(connection, await messages.get(connection, row["id"], number_of(number)))
        rows, preceding, following = await results.page(connection, message, state, after, before)
    context = {"incident": row, "tab": "outreach", "message": message, "state": state, "states": results.STATES}
    paged = {"rows": rows, "preceding": preceding, "following": following}
    return render(request, "readiness/outreach_recipients.html", {**context, **paged})


@router.get(_TAB + "/messages/{number}/recipients.csv")
async def export(ctx: CurrentContext, incident: str, number: str, state: str = "") -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.EXPORT, "contacts")
    async with ctx.read() as connection:
        message = await messages.get(connection, id_of(incident), number_of(number))

    async def pieces() -> AsyncIterator[bytes]:
        yield exports.BOM + exports.header_of(_COLUMNS)
        async with ctx.read() as connection:
            async for rows in results.batches(connection, message, state if state in results.STATES else ""):
                yield exports.lines_of(rows, _COLUMNS)

    ctx.audit_action("exported", "contacts", outreach=str(message["id"]))
    disposition = f'attachment; filename="recipients-of-message-{message["number"]}.csv"'
    headers = {"Content-Disposition": disposition, "X-Content-Type-Options": "nosniff", "Cache-Control": "no-store"}
    return StreamingResponse(pieces(), headers=headers, media_type="text/csv; charset=utf-8")


async def _scope_context(connection: Connection, incident: Row) -> dict[str, Any]:
    scope = await scopes.scope_of(connection, incident["id"])
    products = await outreach_forms.product_choices(connection, scope.products)
    typed = {"countries": ", ".join(scope.countries), "cities": ", ".join(scope.cities)}
    return {
        "incident": incident,
        "whom": await scopes.describe_scope(connection, scope),
        "products": products,
        "has_more_products": len(products) >= outreach_forms.MAX_LISTED_PRODUCTS,
        "chosen": scope.products,
        "typed": typed | {"open_issues": "true" if scope.open_issues else ""},
        "scope_errors": {},
    }


async def _progress_context(connection: Connection, incident: Row) -> dict[str, Any]:
    shown = [await _shown(connection, each) for each in await messages.of_incident(connection, incident["id"])]
    server = await overview.server_state(connection)
    return {"incident": incident, "messages": shown, "server": server, "waves": audience.WAVES}


async def _shown(connection: Connection, message: Row) -> Row:
    return message | {
        "subject": Text(**message["texts"][0]).filled(message["shared"])[0],
        "label": results.STATE_LABELS[message["state"]],
        "results": await results.of_message(connection, message),
        "next_wave": await messages.next_wave(connection, message["id"]),
    }

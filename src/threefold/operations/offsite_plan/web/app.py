"""The routes of `threefold plan serve`. They use no scripts and no database."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from threefold.kernel.errors import BadInput, NotFound, ThreefoldError, Unavailable
from threefold.operations.calls.status import CallStatus
from threefold.operations.offsite_plan import call_rules, documents
from threefold.operations.offsite_plan.copies import PlanCopy
from threefold.operations.offsite_plan.overview import NEEDS_CRM, Overview, ago, moment
from threefold.operations.offsite_plan.site import PlanSite
from threefold.operations.offsite_plan.timeline import Entry
from threefold.operations.offsite_plan.web import forms
from threefold.operations.offsite_plan.web.access import deny
from threefold.operations.offsite_plan.web.phone_links import with_phone_links
from threefold.ui.printing.document import Document
from threefold.ui.web import assets
from threefold.ui.web.access import Exposure, guarded

_HERE: Final = Path(__file__).parent
_AUTHOR_COOKIE: Final = "threefold_plan_author"
_AUTHOR_KEPT_S: Final = 365 * 86400
_CALL_STATUS_TIMEOUT_S: Final = 2.0
_SAVE_TIMEOUT_S: Final = 15.0

_templates = assets.environment(_HERE / "templates", moment=moment, ago=ago, phones=with_phone_links)
_templates.globals.update(limits=forms, centres=call_rules.CENTRES, describe=call_rules.describe, needs_crm=NEEDS_CRM)


def create_app(site: Callable[[], PlanSite], exposure: Exposure) -> ASGIApp:
    """``site`` returns the current one: it is replaced when the settings change."""
    routes = [
        Route("/", _plan),
        Route("/plan.pdf", _plan_pdf),
        Route("/status.json", _status),
        Route("/incidents", _incidents),
        Route("/incidents", _open_incident, methods=["POST"]),
        Route("/incidents/{id}", _incident),
        Route("/incidents/{id}/incident.pdf", _incident_pdf),
        Route("/incidents/{id}/entries", _add_entry, methods=["POST"]),
        Route("/incidents/{id}/calls", _move_calls, methods=["POST"]),
        Mount("/static", StaticFiles(directory=assets.STATIC)),
        Mount("/styles", StaticFiles(directory=_HERE / "static")),
    ]
    app = Starlette(routes=routes, exception_handlers={ThreefoldError: _problem, HTTPException: _problem})
    app.router.redirect_slashes = False
    return guarded(app, partial(deny, site, exposure))


async def _plan(request: Request) -> Response:
    overview = _site(request).overview()
    if overview.shown is None:
        return _page(request, "no_plan", overview)
    copy = _chosen_copy(request, overview)
    return _page(request, "plan", overview, copy=copy, document=documents.plan_document(copy))


async def _plan_pdf(request: Request) -> Response:
    return await _pdf(documents.plan_document(_chosen_copy(request, _site(request).overview())), "plan.pdf")


async def _status(request: Request) -> Response:
    overview = _site(request).overview()
    return JSONResponse(overview.as_record(overview.shown))


async def _incidents(
    request: Request, error: ThreefoldError | None = None, sent: forms.Fields | None = None
) -> Response:
    overview = _site(request).overview()
    return _page(request, "incidents", overview, error, sent, scenarios=documents.scenarios_of(overview.plan))


async def _incident(
    request: Request, error: ThreefoldError | None = None, sent: forms.Fields | None = None
) -> Response:
    site = _site(request)
    overview = site.overview()
    incident = overview.incident(request.path_params["id"])
    saved = next((each for each in incident.entries if each.id == request.query_params.get("saved")), None)
    context = {
        "incident": incident,
        "summary": documents.summary_of(overview.plan, incident),
        "scripts": documents.scripts_of(overview.plan, incident),
        "call_status": await _call_status(site),
        "saved": saved,
    }
    return _page(request, "incident", overview, error, sent, **context)


async def _incident_pdf(request: Request) -> Response:
    overview = _site(request).overview()
    return await _pdf(
        documents.incident_document(overview, overview.incident(request.path_params["id"])), "incident.pdf"
    )


async def _open_incident(request: Request) -> Response:
    site, fields = _site(request), await _fields(request)
    try:
        scenarios = documents.scenarios_of(site.overview().plan)
        return await _save(request, forms.opening(fields, scenarios, site.ids, site.deps.clock.now()))
    except ThreefoldError as error:
        return await _incidents(request, error, fields)


async def _add_entry(request: Request) -> Response:
    site, fields = _site(request), await _fields(request)
    incident = site.overview().incident(request.path_params["id"])
    try:
        return await _save(request, forms.entry(fields, incident, site.ids, site.deps.clock.now()))
    except ThreefoldError as error:
        return await _incident(request, error, fields)


async def _move_calls(request: Request) -> Response:
    site, fields = _site(request), await _fields(request)
    incident = site.overview().incident(request.path_params["id"])
    try:
        if site.deps.calls is None:
            raise BadInput("no telephone system is configured", hint="add the section [calls] to the settings")
        record = await site.move_calls(forms.call_order(fields, incident, site.ids), site.deps.calls)
    except ThreefoldError as error:
        return await _incident(request, error, fields)
    with suppress(ThreefoldError, TimeoutError):  # the loop records it later
        async with asyncio.timeout(_CALL_STATUS_TIMEOUT_S if record.logged else 0):
            await site.record_calls()
    return _redirect(request, f"/incidents/{incident.id}#calls", forms.author_of(fields))


async def _save(request: Request, entry: Entry) -> Response:
    """The answer follows only when two stores have the entry."""
    try:
        async with asyncio.timeout(_SAVE_TIMEOUT_S):
            await _site(request).add([entry])
    except (TimeoutError, Unavailable):
        hint = "your text is still in the form. Send it again later: it is not saved twice"
        raise Unavailable("not saved: fewer than two stores have confirmed it", hint=hint) from None
    return _redirect(request, f"/incidents/{entry.incident}?saved={entry.id}", entry.author)


async def _call_status(site: PlanSite) -> CallStatus | None:
    """The page does not wait long for a telephone system that was lost with the site."""
    calls = site.deps.calls
    if calls is None:
        return None
    routing, problem = None, ""
    try:
        async with asyncio.timeout(_CALL_STATUS_TIMEOUT_S):
            routing = await calls.routing()
    except (TimeoutError, ThreefoldError) as error:
        problem = error.message if isinstance(error, ThreefoldError) else f"{calls.name} does not answer"
    return CallStatus(
        calls.name, site.overview().centre, site.call_log[-1] if site.call_log else None, routing, problem
    )


async def _problem(request: Request, error: Exception) -> Response:
    known = error if isinstance(error, ThreefoldError) else NotFound("page not found", hint="check the address")
    return _page(request, "problem", _site(request).overview(), known)


def _page(
    request: Request,
    name: str,
    overview: Overview,
    error: ThreefoldError | None = None,
    sent: forms.Fields | None = None,
    **context: Any,
) -> Response:
    """``sent``: the fields of a form that was refused. They are shown again, with the same token."""
    fields = {"author": unquote(request.cookies.get(_AUTHOR_COOKIE, "")), **(sent or {})}
    fields["form"] = fields.get("form") or _site(request).deps.clock.new_id()
    html = _templates.get_template(f"{name}.html").render(
        context, base=request.state.base, page=name, overview=overview, error=error, fields=fields
    )
    status = (
        200 if error is None else 422 if isinstance(error, BadInput) else 404 if isinstance(error, NotFound) else 503
    )
    return HTMLResponse(html.encode(errors="replace"), status)


def _redirect(request: Request, path: str, author: str) -> Response:
    response = RedirectResponse(request.state.base + path, 303)
    response.set_cookie(_AUTHOR_COOKIE, quote(author), _AUTHOR_KEPT_S, httponly=True, samesite="lax")
    return response


async def _pdf(document: Document, name: str) -> Response:
    from threefold.ui.printing.pdf import to_pdf  # noqa: PLC0415 - a slow import

    body = await asyncio.to_thread(to_pdf, document)
    return Response(
        body, media_type="application/pdf", headers={"content-disposition": f'attachment; filename="{name}"'}
    )


async def _fields(request: Request) -> dict[str, str]:
    return dict(parse_qsl((await request.body()).decode(errors="replace")))


def _chosen_copy(request: Request, overview: Overview) -> PlanCopy:
    return overview.copy(approved="approved" in request.query_params)


def _site(request: Request) -> PlanSite:
    site: PlanSite = request.state.site
    return site

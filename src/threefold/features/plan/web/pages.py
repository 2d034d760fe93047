"""The pages of the plan and the incidents, for the plan's link and for the console. They use no database."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from starlette.responses import JSONResponse, Response

from threefold.features.calls.switch_record import CallStatus
from threefold.features.plan import plan_documents
from threefold.features.plan.incident_timeline import IncidentEntry
from threefold.features.plan.plan_copies import PlanCopy
from threefold.features.plan.plan_overview import Overview
from threefold.features.plan.site import PlanSite
from threefold.features.plan.web import forms
from threefold.features.plan.web.plan_visit import PlanVisit
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.ui.printing.document import Document

Handler = Callable[[PlanVisit], Awaitable[Response]]

_CALL_STATUS_TIMEOUT_S: Final = 2.0
_SAVE_TIMEOUT_S: Final = 15.0


async def _plan(visit: PlanVisit) -> Response:
    overview = visit.site.overview()
    if overview.shown is None:
        return visit.page("no_plan", overview)
    copy, measured = _chosen_copy(visit, overview), await visit.site.deps.findings.get()
    document = plan_documents.plan_document(copy, measured)
    return visit.page("plan", overview, copy=copy, document=document, measured=measured)


async def _plan_pdf(visit: PlanVisit) -> Response:
    copy = _chosen_copy(visit, visit.site.overview())
    return await _pdf(plan_documents.plan_document(copy, await visit.site.deps.findings.get()), "plan.pdf")


async def _status(visit: PlanVisit) -> Response:
    measured, overview = await visit.site.deps.findings.get(), visit.site.overview()
    return JSONResponse(overview.as_record(overview.shown, measured))


async def _incidents(
    visit: PlanVisit, error: ThreefoldError | None = None, sent: forms.Fields | None = None
) -> Response:
    overview = visit.site.overview()
    return visit.page("incidents", overview, error, sent, scenarios=plan_documents.scenarios_of(overview.plan))


async def _incident(
    visit: PlanVisit, error: ThreefoldError | None = None, sent: forms.Fields | None = None
) -> Response:
    site = visit.site
    overview = site.overview()
    incident = overview.incident(visit.request.path_params["id"])
    saved = next((each for each in incident.entries if each.id == visit.request.query_params.get("saved")), None)
    summary = plan_documents.summary_of(overview.plan, incident)
    context = {
        "incident": incident,
        "summary": summary,
        "next_step": plan_documents.next_step(summary),
        "scripts": plan_documents.scripts_of(overview.plan, incident),
        "call_status": await _call_status(site),
        "saved": saved,
    }
    return visit.page("incident", overview, error, sent, **context)


async def _incident_pdf(visit: PlanVisit) -> Response:
    overview = visit.site.overview()
    return await _pdf(
        plan_documents.incident_document(overview, overview.incident(visit.request.path_params["id"])), "incident.pdf"
    )


async def _open_incident(visit: PlanVisit) -> Response:
    site, fields = visit.site, await visit.fields()
    try:
        scenarios = plan_documents.scenarios_of(site.overview().plan)
        return await _save(visit, forms.opening(fields, scenarios, site.ids, site.deps.clock.now()))
    except ThreefoldError as error:
        return await _incidents(visit, error, fields)


async def _add_entry(visit: PlanVisit) -> Response:
    site, fields = visit.site, await visit.fields()
    incident = site.overview().incident(visit.request.path_params["id"])
    try:
        return await _save(visit, forms.entry(fields, incident, site.ids, site.deps.clock.now()))
    except ThreefoldError as error:
        return await _incident(visit, error, fields)


async def _move_calls(visit: PlanVisit) -> Response:
    site, fields = visit.site, await visit.fields()
    incident = site.overview().incident(visit.request.path_params["id"])
    try:
        if site.deps.calls is None:
            raise BadInput("no telephone system is configured", hint="add the section [calls] to the settings")
        record = await site.move_calls(forms.call_order(fields, incident, site.ids), site.deps.calls)
    except ThreefoldError as error:
        return await _incident(visit, error, fields)
    with suppress(ThreefoldError, TimeoutError):  # the loop records it later
        async with asyncio.timeout(_CALL_STATUS_TIMEOUT_S if record.logged else 0):
            await site.record_calls()
    return visit.redirect(f"/incidents/{incident.id}#calls", forms.author_of(fields))


async def _save(visit: PlanVisit, entry: IncidentEntry) -> Response:
    """The answer follows only when two stores have the entry."""
    try:
        async with asyncio.timeout(_SAVE_TIMEOUT_S):
            await visit.site.add([entry])
    except (TimeoutError, Unavailable):
        hint = "your text is still in the form. Send it again later: it is not saved twice"
        raise Unavailable("not saved: fewer than two stores have confirmed it", hint=hint) from None
    return visit.redirect(f"/incidents/{entry.incident}?saved={entry.id}", entry.author)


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


async def _pdf(document: Document, name: str) -> Response:
    from threefold.ui.printing.pdf import to_pdf  # noqa: PLC0415 - a slow import

    body = await asyncio.to_thread(to_pdf, document)
    return Response(
        body, media_type="application/pdf", headers={"content-disposition": f'attachment; filename="{name}"'}
    )


def _chosen_copy(visit: PlanVisit, overview: Overview) -> PlanCopy:
    return overview.copy(approved="approved" in visit.request.query_params)


PAGES: Final[tuple[tuple[str, str, Handler], ...]] = (
    ("GET", "", _plan),
    ("GET", "/plan.pdf", _plan_pdf),
    ("GET", "/status.json", _status),
    ("GET", "/incidents", _incidents),
    ("POST", "/incidents", _open_incident),
    ("GET", "/incidents/{id}", _incident),
    ("GET", "/incidents/{id}/incident.pdf", _incident_pdf),
    ("POST", "/incidents/{id}/entries", _add_entry),
    ("POST", "/incidents/{id}/calls", _move_calls),
)

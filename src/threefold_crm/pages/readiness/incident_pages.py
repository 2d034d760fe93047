"""The pages of incidents: the list, the page of one with its review, and the scripts beside an issue or a call.

The parts of an incident's page are template blocks that htmx requests one by one. Each request reads only the data of
its part.

An incident is resolved and reopened here too, and its review is printed as a PDF.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from datetime import UTC, tzinfo
from typing import Annotated, Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from fastapi import APIRouter, Query, Request, Response
from fastapi.responses import RedirectResponse

from threefold.ui.printing.document import Document
from threefold_crm.crm_services import is_desk
from threefold_crm.emergency_desk import waiting_reports
from threefold_crm.model.record_types import CASES
from threefold_crm.pages.clocks import database_now
from threefold_crm.pages.query_parameters import OptionalNumber, id_or_none
from threefold_crm.pages.readiness import incident_changes
from threefold_crm.pages.readiness.incident_changes import saved, submitted
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import id_of, require_staff
from threefold_crm.readiness.damage import estimates as damage
from threefold_crm.readiness.incidents import filed_timeline, incident_steps, incidents, measures, resolution
from threefold_crm.readiness.incidents import filled_scripts as scripts
from threefold_crm.readiness.outreach import results as outreach
from threefold_crm.readiness.plan import plan_rows as plan_tables
from threefold_crm.readiness.plan.part_types import BOARD, SCENARIOS, span
from threefold_crm.readiness.plan.plan_reading import board
from threefold_crm.records import related
from threefold_crm.request_context import Connection, CurrentContext, Row, Tx

review_router = APIRouter(include_in_schema=False)

router = APIRouter(include_in_schema=False)
_PAGE_SIZE: Final = 50
_MAX_PAGE: Final = 100_000
_SHOWN_ENTRIES: Final = 100


async def owners(connection: Connection, members: Sequence[Mapping[str, Any]]) -> list[str]:
    """The names that are suggested as owners: the board, then the employees."""
    employees = await related.staff(connection)
    return list(dict.fromkeys([*(row["name"] for row in members), *(row["full_name"] for row in employees)]))


@review_router.get("/incidents/{incident}/resolve")
async def resolve_form(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = await incidents.leading(connection, id_of(incident))
        warnings = await resolution.closing_warnings(connection, row["id"])
        open_steps = sum(step["done_at"] is None for step in await incident_steps.steps_of(connection, row["id"]))
        reports = await _waiting_reports(request, connection)
    context = {"incident": row, "warnings": warnings, "reports": reports, "open_steps": open_steps}
    return render(request, "readiness/incident_resolve.html", context)


@review_router.post("/incidents/{incident}/resolve")
async def resolve(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = (
        incident_changes.values_of(incident_changes.RESOLUTION, await submitted(request, ctx)),
        id_of(incident),
    )

    async def work(tx: Tx) -> None:
        reports = await _waiting_reports(request, tx.connection)
        await resolution.resolve(tx, id_, **values, also=[reports.warning] if reports.count else [])

    return await saved(ctx, work, "The incident is resolved.", f"/incidents/{id_}/review")


async def _waiting_reports(request: Request, connection: Connection) -> waiting_reports.WaitingReports:
    """Read the reports without an answer, at a desk only: in any other CRM, employees go on with the queue."""
    return await waiting_reports.read(connection) if is_desk(request) else waiting_reports.WaitingReports(0, [])


@review_router.post("/incidents/{incident}/reopen")
async def reopen(ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(incident)
    return await saved(ctx, lambda tx: resolution.reopen(tx, id_), "The incident is open again.", f"/incidents/{id_}")


@review_router.get("/incidents/{incident}/review")
async def review_page(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = await incidents.leading(connection, id_of(incident))
        read, names = await resolution.read(connection, row), await owners(connection, await board(connection))
        context: dict[str, Any] = {"incident": row, "tab": "review", "review": read, "owners": names}
        if request.headers.get("hx-target") != "review-actions":
            context["damage"] = await damage.figures(connection, row["id"])
    context |= {"objectives": measures.objective_rows(read.measures), "duration": span}
    return render(
        request, "readiness/incident_review.html", context | incident_changes.form_of(incident_changes.FINDINGS, row)
    )


@review_router.post("/incidents/{incident}/review")
async def save_review(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """Save the findings of a review. With ``complete`` in the form, also mark the incident as reviewed."""
    texts, id_ = await submitted(request, ctx), id_of(incident)
    values, complete = incident_changes.changes_of(incident_changes.FINDINGS, texts), texts.get("complete") == "true"

    async def save(tx: Tx) -> None:
        await incidents.change(tx, id_, values)
        if complete:
            await resolution.complete_review(tx, id_)

    return await saved(ctx, save, "The review is complete." if complete else "Saved.", f"/incidents/{id_}/review")


@review_router.post("/incidents/{incident}/actions")
async def add_action(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = incident_changes.values_of(incident_changes.ACTION, await submitted(request, ctx)), id_of(incident)
    return await saved(ctx, lambda tx: incident_steps.add(tx, id_, **values, of_review=True), "The action is added.")


@review_router.get("/incidents/{incident}/report.pdf")
async def report(ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = await incidents.leading(connection, id_of(incident))
        document = await resolution.report(connection, row)
    name = f"incident-{row['began_at']:%Y-%m-%d}.pdf"
    headers = {"Content-Disposition": f'attachment; filename="{name}"', "Cache-Control": "no-store"}
    return Response(await asyncio.to_thread(_pdf, document), media_type="application/pdf", headers=headers)


def _pdf(document: Document) -> bytes:
    from threefold.ui.printing.pdf import to_pdf  # noqa: PLC0415 - reportlab is slow to import

    return to_pdf(document)


@router.get("/incidents")
async def listing(request: Request, ctx: CurrentContext, page: OptionalNumber = None) -> Response:
    require_staff(ctx.actor)
    number = min(max(page or 1, 1), _MAX_PAGE)
    async with ctx.read() as connection:
        rows = await incidents.listed(connection, _PAGE_SIZE + 1, (number - 1) * _PAGE_SIZE)
    shown = [row | {"outage": span(measures.since(row, row["restored_at"]))} for row in rows[:_PAGE_SIZE]]
    context = {"rows": shown, "page": number, "more": len(rows) > _PAGE_SIZE, "scenarios": SCENARIOS}
    return render(request, "readiness/incidents.html", context)


@router.get("/incidents/new")
async def new(request: Request, ctx: CurrentContext) -> Response:
    """The empty form. It reads nothing, so that it also opens while the database is away."""
    require_staff(ctx.actor)
    return render(request, "readiness/incident_new.html", {"scenarios": SCENARIOS})


@router.get("/incidents/scripts")
async def filled_scripts(
    request: Request, ctx: CurrentContext, *, case: str = "", contact: str = "", channel: str = "", zone: str = ""
) -> Response:
    """Show the scripts of the open incidents, filled in for one customer.

    ``case`` has the form type:id. ``zone`` is the employee's time zone.
    """
    require_staff(ctx.actor)
    kind, _, case_id = case.partition(":")
    async with ctx.read() as connection:
        of_case = id_or_none(case_id) if kind in CASES else None
        customer = await scripts.customer_of(connection, id_or_none(contact), kind, of_case)
        now = (await database_now(connection)).astimezone(_zone(zone))
        found = await scripts.for_customer(connection, customer, "call" if channel == "call" else "", now)
    return render(request, "readiness/incident_scripts.html", {"found": found, "in_call": channel == "call"})


def _zone(name: str) -> tzinfo:
    try:
        return ZoneInfo(name[:64])
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return UTC


@router.get("/incidents/{incident}/head")
async def head(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = await incidents.get(connection, id_of(incident))
    return render(request, "readiness/incident_head.html", {"incident": row})


@router.get("/incidents/{incident}/edit")
async def edit(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = await incidents.leading(connection, id_of(incident))
    context = {"incident": row, "scenarios": SCENARIOS, **incident_changes.form_of(incident_changes.FACTS, row)}
    return render(request, "readiness/incident_edit.html", context)


@router.get("/incidents/{incident}")
async def overview(
    request: Request, ctx: CurrentContext, incident: str, whole: Annotated[str, Query(alias="all")] = ""
) -> Response:
    """Show the overview of an incident, or the part of it that htmx requests.

    With the query parameter ``all``, the page shows the whole timeline.
    """
    require_staff(ctx.actor)
    id_, target = id_of(incident), request.headers.get("hx-target", "")
    part = target if request.headers.get("hx-request") == "true" and target in _PARTS else ""
    async with ctx.read() as connection:
        row = await incidents.leading(connection, id_)
        if row["id"] != id_:
            to = f"/incidents/{row['id']}"
            return Response(headers={"HX-Redirect": to}) if part else RedirectResponse(to, 303)
        context = {"incident": row, "tab": "overview", "limit": None if whole else _SHOWN_ENTRIES}
        for read in [_PARTS[part]] if part else [*_PARTS.values(), _board]:
            context |= await read(connection, row)
    return render(request, "readiness/incident.html", context)


async def _facts(connection: Connection, incident: Row) -> dict[str, Any]:
    others = await incidents.listed(connection, _PAGE_SIZE, only_open=True) if incident["state"] == "open" else []
    return {
        "scenario": SCENARIOS.get(incident["scenario"], incident["scenario"]),
        "others": [row for row in others if row["id"] != incident["id"] and row["exercise"] == incident["exercise"]],
        "duplicates": await incidents.duplicates_of(connection, incident["id"]),
        "decisions": [
            row for row in await filed_timeline.entries_of(connection, incident["id"]) if row["kind"] == "decision"
        ],
    }


async def _steps(connection: Connection, incident: Row) -> dict[str, Any]:
    return {"steps": await incident_steps.steps_of(connection, incident["id"])}


async def _next(connection: Connection, incident: Row) -> dict[str, Any]:
    open_steps = (row for row in await incident_steps.steps_of(connection, incident["id"]) if not row["done_at"])
    reachable = (row for row in await plan_tables.listed(connection, BOARD) if row["phone"] or row["other_phone"])
    return {"next_step": next(open_steps, None), "first_to_call": next(reachable, None)}


async def _timeline(connection: Connection, incident: Row) -> dict[str, Any]:
    entries = await filed_timeline.entries_of(connection, incident["id"])
    return {"entries": [row | {"after": span(measures.since(incident, row["at"]))} for row in entries[::-1]]}


async def _calls(connection: Connection, _: Row) -> dict[str, Any]:
    return {"calls": await filed_timeline.calls(connection)}


async def _customers(connection: Connection, incident: Row) -> dict[str, Any]:
    return {"told": await outreach.figures(connection, incident["id"]), "now": await database_now(connection)}


async def _board(connection: Connection, _: Row) -> dict[str, Any]:
    board = await plan_tables.listed(connection, BOARD)
    return {"board": board, "owners": await owners(connection, board)}


_PARTS: Final = {
    "incident-next": _next,
    "incident-facts": _facts,
    "incident-steps": _steps,
    "incident-timeline": _timeline,
    "incident-calls": _calls,
    "incident-customers": _customers,
}

router.include_router(incident_changes.router)
router.include_router(review_router)

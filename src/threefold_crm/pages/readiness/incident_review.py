"""Resolving and reopening an incident, its review, and its PDF."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from fastapi import APIRouter, Request, Response

from threefold.ui.printing.document import Document
from threefold_crm.pages.readiness import incident_changes
from threefold_crm.pages.readiness.incident_changes import saved, submitted
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import id_of, require_staff
from threefold_crm.readiness.damage import estimates as damage
from threefold_crm.readiness.incidents import incident_steps, incidents, measures, resolution
from threefold_crm.readiness.plan.part_types import span
from threefold_crm.readiness.plan.plan_reading import board
from threefold_crm.records import related
from threefold_crm.request_context import Connection, CurrentContext, Tx

router = APIRouter(include_in_schema=False)


async def owners(connection: Connection, members: Sequence[Mapping[str, Any]]) -> list[str]:
    """The names that are suggested as owners: the board, then the employees."""
    employees = await related.staff(connection)
    return list(dict.fromkeys([*(row["name"] for row in members), *(row["full_name"] for row in employees)]))


@router.get("/incidents/{incident}/resolve")
async def resolve_form(request: Request, ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = await incidents.leading(connection, id_of(incident))
        warnings = await resolution.closing_warnings(connection, row["id"])
        open_steps = sum(step["done_at"] is None for step in await incident_steps.steps_of(connection, row["id"]))
    context = {"incident": row, "warnings": warnings, "open_steps": open_steps}
    return render(request, "readiness/incident_resolve.html", context)


@router.post("/incidents/{incident}/resolve")
async def resolve(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = (
        incident_changes.values_of(incident_changes.RESOLUTION, await submitted(request, ctx)),
        id_of(incident),
    )
    message = "The incident is resolved."
    return await saved(ctx, lambda tx: resolution.resolve(tx, id_, **values), message, f"/incidents/{id_}/review")


@router.post("/incidents/{incident}/reopen")
async def reopen(ctx: CurrentContext, incident: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(incident)
    return await saved(ctx, lambda tx: resolution.reopen(tx, id_), "The incident is open again.", f"/incidents/{id_}")


@router.get("/incidents/{incident}/review")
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


@router.post("/incidents/{incident}/review")
async def save_review(request: Request, ctx: CurrentContext, incident: str) -> Response:
    """Save the findings of a review. With ``complete`` in the form, also mark the incident as reviewed."""
    texts, id_ = await submitted(request, ctx), id_of(incident)
    values, complete = incident_changes.changes_of(incident_changes.FINDINGS, texts), texts.get("complete") == "true"

    async def save(tx: Tx) -> None:
        await incidents.change(tx, id_, values)
        if complete:
            await resolution.complete_review(tx, id_)

    return await saved(ctx, save, "The review is complete." if complete else "Saved.", f"/incidents/{id_}/review")


@router.post("/incidents/{incident}/actions")
async def add_action(request: Request, ctx: CurrentContext, incident: str) -> Response:
    values, id_ = incident_changes.values_of(incident_changes.ACTION, await submitted(request, ctx)), id_of(incident)
    return await saved(ctx, lambda tx: incident_steps.add(tx, id_, **values, of_review=True), "The action is added.")


@router.get("/incidents/{incident}/report.pdf")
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

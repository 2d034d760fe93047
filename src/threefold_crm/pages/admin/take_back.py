"""Serves the pages that take back a change (threefold.ui.web) to administrators, and audits the views of past data."""

from __future__ import annotations

from functools import partial
from typing import Final
from uuid import UUID

from fastapi import Request

from threefold.ui.web.undo.backend import Json
from threefold.ui.web.undo.job_view import listed_changes
from threefold.ui.web.undo.undo_routes import PageHost, records_router
from threefold_crm.cases import admin_queries
from threefold_crm.crm_services import services_of
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.pages.formatting import author_without_name
from threefold_crm.pages.query_parameters import id_or_none
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import require_administrator
from threefold_crm.records import related
from threefold_crm.request_context import RequestContext

_BASE: Final = "/admin/take-back"


def _host(request: Request) -> PageHost:
    ctx: RequestContext = request.state.ctx
    actor = ctx.actor
    require_administrator(actor)
    return PageHost(
        base=_BASE,
        backend=services_of(request).records,
        author={"name": actor.name, "user": str(actor.user or ""), "device": str(actor.device or "")},
        render=lambda template, context, status: render(request, template, context, status=status),
        before_result=partial(_audit_and_name, ctx),
    )


async def _audit_and_name(ctx: RequestContext, job: Json) -> dict[str, str]:
    """Audit each record on the page, and all rows of other tables in one entry. Returns the records' titles by id.

    For the list of changes it returns their authors.
    The entries leave out the search text, because a name in it would outlast the person's erasure.
    """
    if job["kind"] == "changes":
        return await _authors(ctx, listed_changes(job["result"]))
    wanted: dict[str, set[UUID]] = {}
    for kind, record in {_record_of(table, key) for table, key in _shown_rows(job["kind"], job["result"])}:
        ctx.audit_action("records.view", kind, record, page=job["kind"])
        if record:
            wanted.setdefault(kind, set()).add(record)
    async with ctx.read() as connection:
        return {str(record): title for record, title in (await related.titles(connection, wanted)).items()}


async def _authors(ctx: RequestContext, changes: list[Json]) -> dict[str, str]:
    """The authors of the transactions that changed records of the CRM, by transaction number."""
    logged = [each for each in changes if any(table["table"].startswith("crm.") for table in each["tables"])]
    async with ctx.read() as connection:
        rows = await admin_queries.authors(connection, [(int(each["transaction"]), each["at"]) for each in logged])
    return {str(row["transaction"]): row["who"] or author_without_name(row) for row in rows}


def _record_of(table: str, key: str) -> tuple[str, UUID | None]:
    kind, record = table.removeprefix("crm."), id_or_none(key)
    return (kind, record) if kind in RECORD_TYPES and record else ("", None)


def _shown_rows(kind: str, result: Json) -> list[tuple[str, str]]:
    """The table and key of each row whose values the page shows."""
    match kind:
        case "find":
            return [(row["table"], row["key"]) for row in result["rows"]]
        case "history":
            return [(result["table"], result["key"])]
        case _:
            return [(table["table"], row["key"]) for table in result["tables"] for row in table["examples"]]


router = records_router(_BASE, _host)

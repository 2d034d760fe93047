"""Serves the pages that take back a change (threefold.ui.web) to administrators, and audits the views of past data.

`RecordsClient` calls the API of `threefold records serve`, which has the stores and the master key. The client uses no
proxy and follows no redirect, so the token goes only to the configured address.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import Final
from urllib.parse import quote
from uuid import UUID

from fastapi import Request

from threefold.kernel.errors import BadInput, NotFound, Refused, Unavailable
from threefold.kernel.network.http_client import HttpRequest, send
from threefold.ui.web.undo.backend import Json, Texts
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

_TIMEOUT_S: Final = 20.0
_MAX_RESPONSE_BYTES: Final = 256 << 20
_ERRORS: Final = {400: BadInput, 404: NotFound, 409: Refused}

_BASE: Final = "/admin/take-back"


class RecordsClient:
    """Implements `RecordsBackend` over HTTP."""

    def __init__(self, url: str, read_token: Callable[[], str]) -> None:
        self._url = url.rstrip("/")
        self._read_token = read_token

    async def start(self, kind: str, fields: Texts, author: Texts) -> Json:
        return await self._call("jobs", {"kind": kind, "fields": dict(fields), "author": dict(author)})

    async def job(self, job_id: str) -> Json:
        return await self._call(_job_path(job_id))

    async def apply(self, preview_id: str, author: Texts) -> Json:
        return await self._call(f"{_job_path(preview_id)}/apply", {"author": dict(author)})

    async def cancel(self, job_id: str) -> Json:
        return await self._call(f"{_job_path(job_id)}/cancel", {})

    async def audit(self) -> list[Json]:
        return list((await self._call("audit"))["entries"])

    async def _call(self, path: str, body: Json | None = None) -> Json:
        """GET, or POST with a body."""
        try:
            response = await send(self._request(path, body), _TIMEOUT_S)
            answer = dict(response.json())
        except (Unavailable, ValueError, TypeError) as error:
            reason = error.message.lower() if isinstance(error, Unavailable) else "invalid response"
            raise Unavailable(
                f"cannot connect to the records service: {reason}",
                hint="ask the server's operator to start `threefold records serve`, or to check [crm] records_url. "
                "If you applied a preview, its outcome is then listed under Applied",
            ) from None
        if (status := response.status) != 200:
            message = answer.get("error", f"the records service answered with status {status}")
            raise _ERRORS.get(status, Unavailable)(message, hint=answer.get("hint", "check [crm] records_url"))
        return answer

    def _request(self, path: str, body: Json | None) -> HttpRequest:
        headers = {"Authorization": f"Bearer {self._read_token()}", "Content-Type": "application/json"}
        method, content = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        return HttpRequest(method, f"{self._url}/api/v1/{path}", headers, content, _MAX_RESPONSE_BYTES)


def _job_path(job_id: str) -> str:
    return f"jobs/{quote(job_id, safe='')}"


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

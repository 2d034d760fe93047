"""Operating pages: messages received while the database was down, and read-only mode.

The edge stores both (`EdgeServices`). These pages show and change them.
"""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
from urllib.parse import parse_qsl

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import BadInput
from threefold.kernel.output.words import sentence
from threefold.kernel.parsing.time_text import read_moment
from threefold_crm.crm_services import edge_services_of
from threefold_crm.model.crm_errors import Invalid, InvalidValue
from threefold_crm.model.field_validation import parse_text
from threefold_crm.model.record_types import Field, FieldType
from threefold_crm.pages import record_forms
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import (
    error_alert,
    form_of,
    id_of,
    require_administrator,
    require_staff,
    text_fields,
    with_message,
)
from threefold_crm.request_context import CurrentContext, RequestContext, no_content

router = APIRouter(include_in_schema=False)
_TECHNICAL_FIELDS = {"id", "about", "typed_zone", "choices"}  # form fields that the sender did not write


@router.get("/intake")
async def intake(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    return await _intake(request, ctx)


async def _intake(request: Request, ctx: RequestContext) -> Response:
    items = await edge_services_of(request).intake.listed(ctx.actor, mine=False)
    rejected = [{**each, "said": _sent_fields(each["sent"])} for each in items if each["state"] == "rejected"]
    waiting = [each for each in items if each["state"] == "waiting"]
    return render(request, "employee/intake.html", {"waiting": waiting, "rejected": rejected})


@router.post("/intake/{record}/handled")
async def handled(request: Request, ctx: CurrentContext, record: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(record)
    await ctx.write(no_content(lambda tx: edge_services_of(request).intake.handle(tx, id_)))
    return with_message(await _intake(request, ctx), "Removed from the list.")


def _sent_fields(sent: dict[str, Any] | None) -> list[tuple[str, str]]:
    """The fields that the sender filled in, with their texts."""
    if not sent:
        return []
    try:
        if str(sent["type"]).startswith("application/json"):
            found = json.loads(sent["body"])
            pairs = list(found.items()) if isinstance(found, dict) else []
        else:
            pairs = parse_qsl(sent["body"], max_num_fields=200)
    except ValueError:
        pairs = [("body", sent["body"])]
    return [(str(name), str(value)) for name, value in pairs if value and name not in _TECHNICAL_FIELDS]


@router.get("/admin/read-only")
async def read_only(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    return await _mode(request)


async def _mode(request: Request, error: Exception | None = None, typed: dict[str, str] | None = None) -> Response:
    mode = await edge_services_of(request).read_only.get()
    typed = typed or {"reason": mode["reason"] or "Maintenance", "until": ""}
    context = {"mode": mode, "typed": typed, "wrong": error_alert(error) if error else None}
    return render(request, "admin/read_only.html", {**context, "errors": getattr(error, "fields", {})})


@router.post("/admin/read-only")
async def set_read_only(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    texts = text_fields(await form_of(request))
    on = texts.get("read_only") == "true"
    typed = {"reason": texts.get("reason", ""), "until": texts.get("until", "")}
    mode = edge_services_of(request).read_only
    try:
        until = _until(texts) if on else None
        await ctx.write(no_content(lambda tx: mode.set(tx, on=on, reason=typed["reason"], until=until)))
    except Invalid as error:
        return await _mode(request, error, typed)
    await mode.refresh()
    message = "The CRM is now read-only." if on else "The CRM accepts changes again."
    return with_message(await _mode(request), message)


def _until(texts: dict[str, str]) -> datetime | None:
    """The expected end. A form that names no time zone means UTC."""
    text, writing = texts.get("until", ""), record_forms.writing_of(texts)
    if writing.now is None:
        with suppress(BadInput):
            return read_moment(text, default_zone=UTC)
    try:
        until: datetime | None = parse_text(Field("until", FieldType.TIME), text, writing)
    except InvalidValue as error:
        raise Invalid("invalid time", {"until": sentence(str(error))}) from None
    return until

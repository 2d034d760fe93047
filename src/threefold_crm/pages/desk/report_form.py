"""The form with which customers report an issue to the desk. It needs no login and no script.

It is open only while the site is silent or an incident is open: at other times, a report would stay unread.
"""

from __future__ import annotations

import json
import secrets
from typing import Final
from uuid import NAMESPACE_URL, uuid5

from fastapi import APIRouter, Request, Response
from fastapi.responses import HTMLResponse

from threefold.kernel.errors import Unavailable
from threefold_crm.crm_services import desk_of, edge_services_of, services_of
from threefold_crm.emergency_desk import issues
from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.field_validation import parse_text
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import Field, FieldType
from threefold_crm.model.serving_site import ServingSite
from threefold_crm.pages import form_input
from threefold_crm.pages.rendering import ENVIRONMENT
from threefold_crm.request_context import Row

router = APIRouter()
_FIELDS: Final = (
    Field("name", required=True),
    Field("email", FieldType.EMAIL, required=True),
    Field("subject", required=True),
    Field("body", FieldType.LONG, required=True, maximum=10_000),
)


@router.get(issues.REPORT_PATH)
async def form(request: Request) -> Response:
    return _page(request, "form" if _is_open(request) else "closed", {"form": secrets.token_hex(16)})


@router.post(issues.REPORT_PATH)
async def send(request: Request) -> Response:
    """Save a report. Every other answer shows the customer's text again."""
    link = desk_of(request)
    sent = await form_input.fields(request)
    if not _is_open(request):
        return _page(request, "closed", sent, 409)
    values, errors = _read(sent)
    if errors:
        return _page(request, "form", sent, 422, errors=errors)
    # A reload sends the same report again. Another text in the same form is a new one.
    id_ = uuid5(NAMESPACE_URL, json.dumps([sent.get("form"), values]))
    try:
        link.require_changes()
        async with link.deps.database.write(SYSTEM, "reported with the public form") as tx:
            number = await issues.report(tx, id_, values)
    except Unavailable:
        return _page(request, "later", sent, 503)
    return _page(request, "done", values, number=number)


def _is_open(request: Request) -> bool:
    is_silent = desk_of(request).state.is_silent
    return is_silent or any(not each.exercise for each in edge_services_of(request).site().incidents)


def _read(sent: Row) -> tuple[Row, dict[str, str]]:
    """Return the valid values, and a message for each other field."""
    values, errors = {}, {}
    for field in _FIELDS:
        try:
            values[field.name] = parse_text(field, sent.get(field.name, ""))
        except InvalidValue as error:
            errors[field.name] = f"This {error}."
    return values, errors


def _page(request: Request, step: str, sent: Row, status: int = 200, **more: object) -> Response:
    context = {"step": step, "sent": sent, "errors": {}, "company": services_of(request).mail_sender} | more
    body = ENVIRONMENT.get_template("desk/report.html").render(context, site=ServingSite(), plain_title=True)
    return HTMLResponse(body, status, {"Cache-Control": "no-store"})

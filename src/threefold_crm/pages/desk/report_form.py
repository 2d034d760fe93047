"""The desk's public page: the state of the company's service, and a form for reports. It needs no login and no script.

The form is open only while the site does not answer or an incident is open: at other times, customers have the
company's usual ways. The gate also serves this page at the desk's bare address.
"""

from __future__ import annotations

import json
import secrets
from typing import Final
from uuid import NAMESPACE_URL, uuid5

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import Unavailable
from threefold_crm.crm_services import desk_of
from threefold_crm.emergency_desk import issues
from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.field_validation import parse_text
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import PHONE, Field, FieldType
from threefold_crm.pages import form_input
from threefold_crm.pages.rendering import render_public
from threefold_crm.request_context import Row

router = APIRouter()
# Each field with the name of the text that says that its value is invalid.
_FIELDS: Final = (
    (Field("name", required=True), "invalid_text"),
    (Field("email", FieldType.EMAIL, required=True), "invalid_email"),
    (Field("phone", default="", maximum=PHONE.maximum), "invalid_phone"),
    (Field("subject", required=True), "invalid_text"),
    (Field("body", FieldType.LONG, required=True, maximum=10_000), "invalid_text"),
)
_MIN_PHONE_DIGITS: Final = 3


@router.get(issues.REPORT_PATH)
async def status_page(request: Request) -> Response:
    await desk_of(request).public.refresh()
    return page(request, "status", {"form": secrets.token_hex(16)})


@router.post(issues.REPORT_PATH)
async def send(request: Request) -> Response:
    """Save a report. Every other answer shows the customer's text again."""
    link = desk_of(request)
    sent = await form_input.fields(request)
    await link.public.refresh()
    if not link.public_status().takes_reports:
        return page(request, "status", sent, 409)
    values, errors = _read(sent)
    if errors:
        return page(request, "not_sent", sent, 422, errors=errors)
    # A reload sends the same report again. Another text in the same form is a new one.
    id_ = uuid5(NAMESPACE_URL, json.dumps([sent.get("form"), values]))
    try:
        link.require_changes()
        async with link.deps.database.write(SYSTEM, "reported with the public form") as tx:
            number = await issues.report(tx, id_, values)
    except Unavailable:
        return page(request, "later", sent, 503)
    return page(request, "thanks", sent, number=number)


def _read(sent: Row) -> tuple[Row, dict[str, str]]:
    """Return the valid values, and for each other field the name of its message."""
    values, errors = {}, {}
    for field, invalid in _FIELDS:
        text = sent.get(field.name, "")
        try:
            values[field.name] = parse_text(field, text) or ""
        except InvalidValue:
            errors[field.name] = invalid if text.strip() else "missing"
    if values.get("phone") and sum(map(str.isdigit, values["phone"])) < _MIN_PHONE_DIGITS:
        errors["phone"] = "invalid_phone"
    return values, errors


def page(request: Request, step: str, sent: Row, status: int = 200, **more: object) -> Response:
    """Render the page with the facts that were last read. ``step`` is status, not_sent, later or thanks."""
    link = desk_of(request)
    context = {"step": step, "sent": sent, "errors": {}, "status": link.public_status(), "zone": link.public.zone}
    return render_public(request, "desk/report.html", context | more, status)

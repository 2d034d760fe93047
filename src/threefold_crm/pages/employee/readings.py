"""Tells a form how a typed date, time or number is read, before the form is sent (typed.js)."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from fastapi import APIRouter, Request, Response
from fastapi.responses import JSONResponse

from threefold.kernel.errors import NotFound
from threefold.kernel.output.words import sentence
from threefold_crm.model.errors import InvalidValue
from threefold_crm.model.record_types import Field, FieldType
from threefold_crm.model.validation import Writing, parse_text
from threefold_crm.pages.formatting import instant
from threefold_crm.pages.staff import require_staff
from threefold_crm.pages.typing_context import writing_of
from threefold_crm.request_context import CurrentContext

router = APIRouter(include_in_schema=False)
_TYPES: Final = (FieldType.TIME, FieldType.DATE, FieldType.CENTS, FieldType.INTEGER)


@router.get("/typed/{name}")
async def reading(request: Request, ctx: CurrentContext, name: str, text: str = "", past: str = "") -> Response:
    """Answers with ``value`` (for programs) and ``shown`` (for people), or with ``error``."""
    require_staff(ctx.actor)
    if name not in _TYPES:
        raise NotFound("page not found")
    field = Field("value", FieldType(name), required=True, maximum=10**15)
    try:
        answer = _read(field, text, writing_of(request.query_params, past=past == "true"))
    except InvalidValue as error:
        answer = {"error": sentence(str(error))}
    return JSONResponse(answer, headers={"Cache-Control": "no-store"})


def _read(field: Field, text: str, writing: Writing) -> dict[str, str]:
    value = parse_text(field, text, writing)
    if field.type is FieldType.CENTS:
        return {"value": str(value), "shown": f"{value // 100:,}.{value % 100:02d}"}
    if field.type is FieldType.INTEGER:
        return {"value": str(value), "shown": f"{value:,}"}
    later = ", next year" if writing.now and value.year == writing.now.year + 1 else ""
    if not isinstance(value, datetime):
        return {"value": str(value), "shown": f"{value:%A, %-d %B %Y}{later}"}
    local = value.astimezone(writing.now.tzinfo) if writing.now else value
    gone = ", in the past" if writing.now and value < writing.now.replace(second=0) and not writing.past else ""
    return {"value": instant(value), "shown": f"{local:%A, %-d %B %Y, %H:%M} ({local.tzinfo}){gone or later}"}

"""Settings of the whole CRM: limits for customers' files and the retention of the audit log."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from fastapi import APIRouter, Request, Response

from threefold.kernel.output.words import sentence
from threefold_crm.model.crm_errors import Invalid, InvalidValue, Stale
from threefold_crm.model.written_numbers import read_whole
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import error_alert, form_of, require_administrator, text_fields, version_of, with_message
from threefold_crm.records import company_settings
from threefold_crm.request_context import CurrentContext, RequestContext, no_content

router = APIRouter(include_in_schema=False)
_NUMBERS: Final = ("files_per_customer", "mib_per_customer")


@router.get("/admin/settings")
async def overview(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    return await _page(request, ctx)


async def _page(
    request: Request, ctx: RequestContext, error: Exception | None = None, texts: Mapping[str, str] | None = None
) -> Response:
    """The settings page. After a rejected change it keeps the typed texts and uses the current version."""
    async with ctx.read() as connection:
        found = await company_settings.read(connection)
    fields = error.fields if isinstance(error, Invalid) else {}
    shown = {name: str(getattr(found, name)) for name in _NUMBERS} | {"audit_days": str(found.audit_days or "")}
    context: dict[str, Any] = {
        "texts": texts if texts is not None else shown,
        "version": found.version,
        "min_audit_days": company_settings.MIN_AUDIT_DAYS,
        "errors": {name: sentence(what) for name, what in fields.items()},
        "wrong": error_alert(error) if error is not None and not fields else None,
    }
    block = "settings_form" if request.method == "POST" else ""
    return render(request, "admin/settings.html", context, status=422 if error else 200, block=block)


@router.post("/admin/settings")
async def change(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    texts = text_fields(await form_of(request))
    try:
        values = _values(texts)
        await ctx.write(
            no_content(lambda tx: company_settings.change(tx, values, version_of(texts.get("version", ""))))
        )
    except (Invalid, Stale) as error:
        return await _page(request, ctx, error, texts)
    return with_message(await _page(request, ctx), "Saved.")


def _values(texts: Mapping[str, str]) -> dict[str, int | None]:
    values: dict[str, int | None] = {}
    wrong: dict[str, str] = {}
    for name in (*_NUMBERS, "audit_days"):
        text = texts.get(name, "").strip()
        try:
            values[name] = None if name == "audit_days" and not text else _number(text)
        except InvalidValue as error:
            wrong[name] = str(error)
    if wrong:
        raise Invalid("invalid settings", wrong)
    return values


def _number(text: str) -> int:
    number = read_whole(text)
    if not 0 <= number < 10**9:
        raise InvalidValue("must be from 0 to 999,999,999")
    return number

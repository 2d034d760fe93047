"""The page on which an administrator replaces the texts that the desk shows to customers."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from fastapi import APIRouter, Request, Response

from threefold.kernel.output.words import sentence
from threefold_crm.crm_services import desk_of
from threefold_crm.mail_out import mail_queue
from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.customer_words import DEFAULTS, GROUPS, placeholders_of
from threefold_crm.model.field_validation import parse_text
from threefold_crm.model.record_types import Field, FieldType
from threefold_crm.pages import form_input
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import require_administrator, with_message
from threefold_crm.readiness.outreach.texts import MAX_SUBJECT
from threefold_crm.readiness.plan import placeholders
from threefold_crm.records import company_settings
from threefold_crm.request_context import CurrentContext, no_content

router = APIRouter()
_LONG: Final = ("closed", "footer_reply", "footer_no_reply", "receipt", "all_clear")
_MAX_LONG: Final = 2000
_LANGUAGE: Final = re.compile(r"[A-Za-z]{2,3}(-[A-Za-z0-9]{2,8}){0,2}")


@router.get("/desk/words")
async def words_page(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    desk_of(request)
    async with ctx.read() as connection:
        words = await mail_queue.customer_words(connection)
    return _page(request, words.own, {})


@router.post("/desk/words")
async def save_words(request: Request, ctx: CurrentContext) -> Response:
    """Save the texts of the form. An empty one gets its default again."""
    require_administrator(ctx.actor)
    desk_of(request)
    sent = await form_input.fields(request)
    own, errors = {}, {}
    for name in DEFAULTS:
        try:
            if text := sent.get(name, "").strip():
                own[name] = _checked(name, text)
        except InvalidValue as error:
            errors[name] = sentence(str(error))
    if errors:
        return _page(request, sent, errors)
    await ctx.write(no_content(lambda tx: company_settings.change_customer_words(tx, own)))
    return with_message(_page(request, own, {}), "Saved.")


def _checked(name: str, text: str) -> str:
    """Return a text as it is stored. Raises InvalidValue."""
    field = Field("text", FieldType.LONG, maximum=_MAX_LONG) if name in _LONG else Field("text", maximum=MAX_SUBJECT)
    text = parse_text(field, text)
    allowed = placeholders_of(name)
    if placeholders.unknown(text, allowed):
        raise InvalidValue(placeholders.problem(text, allowed) if allowed else "this text has no placeholders")
    if name == "language" and not _LANGUAGE.fullmatch(text):
        raise InvalidValue("must be a language code like en, de or pt-BR")
    return text


def _page(request: Request, texts: Mapping[str, str], errors: Mapping[str, str]) -> Response:
    context = {"groups": GROUPS, "long": _LONG, "texts": texts, "errors": errors}
    return render(request, "desk/words.html", context, status=422 if errors else 200)

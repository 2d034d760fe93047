"""The page behind the opt-out link of an e-mail. It needs no session and no script, and shows no data of the customer.

GET changes nothing, because mail filters open links. POST is also the opt-out with one click of RFC 8058.
"""

from __future__ import annotations

from typing import Final

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import Unavailable
from threefold_crm.crm_services import services_of
from threefold_crm.mail_out import outreach_mail
from threefold_crm.pages.rendering import render_public

router = APIRouter(include_in_schema=False)
_STATUS: Final = {"unknown_link": 404, "later": 503}


@router.get(outreach_mail.OPT_OUT_PATH + "{token}")
async def question(request: Request, token: str) -> Response:
    return await _page(request, token, "opt_out" if outreach_mail.OPT_OUT_TOKEN.fullmatch(token) else "unknown_link")


@router.post(outreach_mail.OPT_OUT_PATH + "{token}")
async def confirm(request: Request, token: str) -> Response:
    try:
        step = "opted_out" if await services_of(request).opt_out(token) else "unknown_link"
    except Unavailable:
        step = "later"
    return await _page(request, token, step)


async def _page(request: Request, token: str, step: str) -> Response:
    if desk := services_of(request).desk:
        await desk.public.refresh()
    context = {"step": step, "address": outreach_mail.OPT_OUT_PATH + token}
    return render_public(request, "readiness/outreach_opt_out.html", context, _STATUS.get(step, 200))

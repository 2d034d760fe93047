"""The page behind the opt-out link of an e-mail. It needs no session, and it shows no data of the customer.

GET changes nothing, because mail filters open links. POST is also the opt-out with one click of RFC 8058.
"""

from __future__ import annotations

from fastapi import APIRouter, Request, Response
from fastapi.responses import HTMLResponse

from threefold.kernel.errors import Unavailable
from threefold_crm.crm_services import services_of
from threefold_crm.mail_out import outreach_mail
from threefold_crm.model.serving_site import ServingSite
from threefold_crm.pages.rendering import ENVIRONMENT

router = APIRouter(include_in_schema=False)


@router.get(outreach_mail.OPT_OUT_PATH + "{token}")
async def question(request: Request, token: str) -> Response:
    return _page(
        request, token, *(("question", 200) if outreach_mail.OPT_OUT_TOKEN.fullmatch(token) else ("unknown", 404))
    )


@router.post(outreach_mail.OPT_OUT_PATH + "{token}")
async def confirm(request: Request, token: str) -> Response:
    try:
        step, status = ("done", 200) if await services_of(request).opt_out(token) else ("unknown", 404)
    except Unavailable:
        step, status = "later", 503
    is_htmx = request.headers.get("hx-request")  # htmx shows no page of an error
    return _page(request, token, step, 200 if is_htmx else status)


def _page(request: Request, token: str, step: str, status: int) -> Response:
    body = ENVIRONMENT.get_template("readiness/outreach_opt_out.html").render(
        site=ServingSite(),
        step=step,
        address=outreach_mail.OPT_OUT_PATH + token,
        sender=services_of(request).mail_sender,
    )
    return HTMLResponse(body, status, {"Cache-Control": "no-store"})

"""The router of all pages, the shell page, and the error page.

The router holds public routes (signing in, joining, the service worker) and routes that need a RequestContext. The edge
(edge/) decides which routes are public.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

from fastapi import APIRouter, Request, Response

from threefold_crm.crm_services import is_desk
from threefold_crm.emergency_desk.issues import REPORT_PATH
from threefold_crm.model.serving_site import ServingSite
from threefold_crm.pages import admin, app_pages, customer, desk, employee, live, operating_pages, readiness
from threefold_crm.pages.desk import report_form
from threefold_crm.pages.rendering import ENVIRONMENT, render

router = APIRouter(include_in_schema=False)
for part in (app_pages, live, customer, operating_pages, desk, readiness, employee, admin):
    router.include_router(part.router)


@cache
def shell_page() -> bytes:
    """The response to a navigation without a proof. It holds no data: it starts the service worker and reloads."""
    return ENVIRONMENT.get_template("shell.html").render(site=ServingSite()).encode()


_TITLES = {
    403: "Access denied",
    404: "Page not found",
    429: "Too many requests",
    503: "Temporarily unavailable",
}
# Customers and unknown visitors get this text for all errors of the server. static/device.js does the same for scripts.
_PLAIN_PROBLEM = {"detail": "the system is not available at the moment", "hint": "please try again later"}


def problem_page(request: Request, problem: Mapping[str, Any]) -> Response | None:
    """An HTML error page for a failed navigation. Returns None for scripts, which get the problem as JSON."""
    status = int(problem.get("status", 500))
    if request.url.path == REPORT_PATH and is_desk(request) and (status == 429 or status >= 500):
        return report_form.page(request, "later", {}, status)  # in the company's words, also after a plain form
    if request.headers.get("hx-request") or request.headers.get("x-outbox") or request.method not in {"GET", "HEAD"}:
        return None
    if "text/html" not in request.headers.get("accept", ""):
        return None
    ctx = getattr(request.state, "ctx", None)
    if status >= 500 and (ctx is None or ctx.actor.is_customer):
        problem = _PLAIN_PROBLEM
    context = {"problem": problem, "status": status, "heading": _TITLES.get(status, "Something went wrong")}
    return render(request, "problem.html", context, status=status)

"""The pages of the app itself, which are the same for all roles: signing in, devices, and working offline.

The public pages (signing in, joining, the offline page, the service worker) show no data, so they need no session. The
service worker's script begins with the list of files that it caches (the shell). Their URLs contain a digest of the
content: when a file changes, the script changes too, and browsers fetch both. The script also has a digest of the
offline pages, which name the company and the plan's page.

Every user has two personal pages: devices and signing in, and the outbox of this device. Scripts fill them with data
from /connect and from the device. The server renders the frame and, for a customer, their contact data.
"""

from __future__ import annotations

import hashlib
import json
from functools import cache
from typing import Any, Final

from fastapi import APIRouter, Request, Response
from fastapi.responses import FileResponse, RedirectResponse

from threefold_crm.crm_services import edge_services_of, is_desk, services_of
from threefold_crm.mail_in import mime
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.model.serving_site import ServingSite
from threefold_crm.pages import call_form
from threefold_crm.pages.rendering import ENVIRONMENT, STATIC, render, static
from threefold_crm.records import service as records
from threefold_crm.request_context import CurrentContext

router = APIRouter()

_REVALIDATE: Final = "no-cache"
_WORKER_SCRIPTS: Final = ("store.js", "device.js", "outbox.js")  # imported by the service worker
_SHELL: Final = (
    "app.css",
    "parts.css",
    "theme.js",
    "app.js",
    "times.js",
    "typed.js",
    "sse.js",
    "waiting.js",
    "outbox-forms.js",
    "drafts.js",
    "attach.js",
    "attach.css",
    "pending.js",
    "shell.js",
    "join.js",
    "signin.js",
    "passkeys.js",
    "offline.js",
    "outage.js",
    "call.js",
    "call.css",
    "employee.css",
    "vendor/htmx.min.js",
    "icons/mark.svg",
)


@router.get("/sw.js")
async def service_worker(request: Request) -> Response:
    digest = hashlib.sha256()
    for for_employee in (False, True):
        digest.update(_offline_page(request, for_employee=for_employee).body)
    script = f"{_worker()}// The offline pages: {digest.hexdigest()}\n"
    return Response(script, media_type="text/javascript", headers={"Cache-Control": _REVALIDATE})


@cache
def _worker() -> str:
    parts = [static(name) for name in _WORKER_SCRIPTS]
    shell = [*parts, *(static(name) for name in _SHELL)]
    lists = f"const PARTS = {json.dumps(parts)};\nconst SHELL = {json.dumps(shell)};\n"
    return lists + (STATIC / "sw.js").read_text()


@router.get("/manifest.webmanifest")
async def manifest() -> Response:
    headers = {"Cache-Control": _REVALIDATE}
    return FileResponse(STATIC / "manifest.webmanifest", media_type="application/manifest+json", headers=headers)


@router.get("/favicon.ico")
async def favicon() -> Response:
    return RedirectResponse(static("icons/192.png"), 308)


@router.get("/join")
async def join(request: Request) -> Response:
    return _page(request, "join.html", is_desk=is_desk(request))


@router.get("/signin")
async def signin(request: Request) -> Response:
    return _page(request, "signin.html", is_desk=is_desk(request))


@router.get("/offline")
async def offline(request: Request, form: str = "") -> Response:
    return _offline_page(request, for_employee=form == "call")


def _offline_page(request: Request, *, for_employee: bool) -> Response:
    company = services_of(request).mail_sender
    if mime.ADDRESS.fullmatch(company):  # the settings have no name
        company = company.partition("@")[2]
    context = {"company": company, "for_employee": for_employee, "kinds": call_form.KINDS, "plain_title": True}
    return _page(request, "offline.html", **context)


def _page(request: Request, template: str, **context: object) -> Response:
    body = ENVIRONMENT.get_template(template).render(
        site=ServingSite(plan_url=edge_services_of(request).site().plan_url), **context
    )
    return Response(body, media_type="text/html; charset=utf-8", headers={"Cache-Control": _REVALIDATE})


@router.get("/me")
async def me(request: Request, ctx: CurrentContext) -> Response:
    contact: dict[str, Any] | None = None
    if ctx.actor.contact is not None:
        async with ctx.read() as connection:
            contact = await records.get(connection, ctx.actor, RECORD_TYPES["contacts"], ctx.actor.contact)
        ctx.audit_view("contacts", ctx.actor.contact)
    return render(request, "me.html", {"contact": contact})


@router.get("/outbox")
async def outbox(request: Request, ctx: CurrentContext) -> Response:  # noqa: ARG001 - `ctx` requires a signed-in user
    return render(request, "outbox.html")

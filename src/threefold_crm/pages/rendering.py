"""Renders templates to responses: a full page, or one block of it.

A page and its parts share one context: a route builds it and calls `render`. htmx requests a part by the id of its
target. If the template has a block of that name (with underscores for dashes), only that block is rendered. A region
that updates itself therefore looks like this:

    {% block conversation %}<section id="conversation" hx-get="{{ path }}" ...>...</section>{% endblock %}

Autoescape is on for all templates, and no template uses the `safe` filter, so user input stays text. The URLs of static
files contain a digest of the content: browsers may cache them forever, and a page of a new release loads only new
files.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from fastapi import Request, Response
from fastapi.responses import HTMLResponse
from jinja2 import pass_context
from jinja2.runtime import Context

from threefold.kernel.protocols.desk_protocol import ORDER_DAYS
from threefold.ui.web import assets
from threefold_crm.crm_services import edge_services_of, is_desk, offers_of, services_of
from threefold_crm.model import permissions
from threefold_crm.model.customer_words import CustomerWords
from threefold_crm.model.permissions import Actor, UserRole
from threefold_crm.model.record_types import ISSUE_LISTS, RECORD_TYPES, list_name
from threefold_crm.pages.formatting import FILTERS
from threefold_crm.pages.navigation import menu_of
from threefold_crm.request_context import Reply, RequestContext

_FOLDER: Final = Path(__file__).parent
STATIC: Final = _FOLDER / "static"

# htmx settings: no feature that the content security policy forbids, and no pages in the browser's storage.
HTMX: Final = json.dumps(
    {
        "allowEval": False,
        "allowScriptTags": False,
        "includeIndicatorStyles": False,
        "selfRequestsOnly": True,
        "historyCacheSize": 0,
        "refreshOnHistoryMiss": True,
        "defaultSettleDelay": 0,
        "attributesToSettle": [
            "class"
        ],  # without "style", which the policy forbids: a resized text area has a style attribute
        "timeout": 30_000,
        "responseHandling": [
            {"code": "204", "swap": False},
            {"code": "[23]..", "swap": True},
            {"code": "422", "swap": True},
            {"code": "...", "swap": False, "error": True},
        ],
    }
)
_ANONYMOUS: Final = Actor(UserRole.CUSTOMER, name="")


@cache
def static(name: str) -> str:
    """The URL of a static file, with a digest of its content."""
    folder = STATIC if (STATIC / name).exists() else assets.STATIC
    digest = hashlib.sha256((folder / name).read_bytes()).hexdigest()[:12]
    return f"/static/{name}?v={digest}"


@pass_context
def here(context: Context, **changes: Any) -> str:
    """The URL of the current page with changed query parameters. None removes a parameter."""
    request: Request = context["request"]
    pairs = [(key, value) for key, value in request.query_params.multi_items() if key not in changes]
    pairs += [(key, str(value)) for key, value in changes.items() if value is not None]
    return f"{request.url.path}?{urlencode(pairs)}" if pairs else request.url.path


ENVIRONMENT: Final = assets.environment(_FOLDER / "templates", list_name=list_name, **FILTERS)
ENVIRONMENT.globals.update(
    static=static,
    here=here,
    htmx_config=HTMX,
    KINDS=RECORD_TYPES,
    ISSUE_LISTS=ISSUE_LISTS,
    ORDER_DAYS=ORDER_DAYS,
    rules=permissions,
    plain_title=False,
)


def render(
    request: Request,
    template: str,
    context: Mapping[str, Any] | None = None,
    *,
    status: int = 200,
    block: str = "",
    headers: Mapping[str, str] | None = None,
) -> HTMLResponse:
    """Render a page, or the block that htmx requested. Caches may not store it, because it holds personal data."""
    text = text_of(request, template, context, block=block)
    all_headers = {"Cache-Control": "no-store", "Vary": "HX-Request, HX-Target", **(headers or {})}
    return HTMLResponse(text, status, all_headers)


def text_of(request: Request, template: str, context: Mapping[str, Any] | None = None, *, block: str = "") -> str:
    """The HTML that `render` sends. `page_reply` uses it for a reply inside `RequestContext.write`."""
    source = ENVIRONMENT.get_template(template)
    ctx: RequestContext | None = getattr(request.state, "ctx", None)
    actor = ctx.actor if ctx is not None else _ANONYMOUS
    variables = {
        "request": request,
        "path": request.url.path,
        "actor": actor,
        "site": edge_services_of(request).site(),
        "is_desk": is_desk(request),
        "offers": offers_of(request),
        "main_menu": menu_of(actor, request.url.path, is_desk=is_desk(request), has_mailbox=offers_of(request).mailbox),
        **(context or {}),
    }
    wanted = block or _requested_block(request)
    if wanted in source.blocks:
        template_context = source.new_context(variables)
        # Run the template up to its first output: that executes the top-level imports and `set`s that blocks use.
        next(source.root_render_func(template_context), "")
        return "".join(source.blocks[wanted](template_context))
    return source.render(variables)


def render_public(request: Request, template: str, context: Mapping[str, Any], status: int) -> HTMLResponse:
    """Render a page for customers without a login. An emergency desk uses the company's words, as it last read them."""
    services = services_of(request)
    words = services.desk.public.words if services.desk else CustomerWords()
    body = ENVIRONMENT.get_template(template).render(context, words=words, company=services.mail_sender)
    return HTMLResponse(body, status, {"Cache-Control": "no-store"})


def page_reply(request: Request, template: str, context: Mapping[str, Any], *, block: str = "") -> Reply:
    """A rendered page as the reply to a change. It is stored with its Idempotency-Key like any other reply."""
    text = text_of(request, template, context, block=block)
    return Reply(200, text.encode(), "text/html; charset=utf-8", {"Cache-Control": "no-store"})


def redirect_reply(to: str, message: str = "", **more: Any) -> Reply:
    """The reply to a change after which the browser opens another page. outbox.js reads the body, htmx the header."""
    body = json.dumps({"goto": to, "message": message, **more}).encode()
    return Reply(200, body, "application/json", {"HX-Redirect": to, "Cache-Control": "no-store"})


def to_response(reply: Reply) -> Response:
    """Convert the reply of `RequestContext.write` to a response."""
    return Response(reply.body, reply.status, dict(reply.headers), reply.media_type)


def _requested_block(request: Request) -> str:
    if request.headers.get("hx-request") != "true" or request.headers.get("hx-boosted"):
        return ""
    return request.headers.get("hx-target", "").replace("-", "_")

"""Checks every request of `threefold plan serve`, and removes the secret from its path.

As in undo/web/access.py, the secret is the first part of the path, and is also the CSRF token. Before a request is
admitted, the stores are read again, so a link that was replaced stops working within seconds. A wrong link causes such
a reading only rarely, because each costs money.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from threefold.engine.undo.web.access import is_loopback, is_too_large, matches, text_denial, with_security_headers
from threefold.kernel.errors import Damaged, ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.operations.offsite_plan.site import PlanSite

_MAX_AGE_S: Final = 2.0
_MAX_AGE_FOR_WRONG_LINK_S: Final = 10.0
_WAIT_FOR_STORES_S: Final = 2.0
_WAIT_AT_START_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Exposure:
    """``public_url``: of a proxy or with TLS. ``any_host``: this server has TLS, so the browser checks the name."""

    public_url: str | None = None
    any_host: bool = False


class LinkMiddleware:
    """The application finds the site in ``request.state.site``, and the path with the secret in ``state.base``."""

    def __init__(self, app: ASGIApp, site: Callable[[], PlanSite], exposure: Exposure) -> None:
        self._app = app
        self._site = site
        self._exposure = exposure

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        site = self._site()
        secret, _, rest = scope["path"][1:].partition("/")
        denial = self._denial(Request(scope)) or await _link_denial(site, secret.lower())
        inner = {**scope, "path": f"/{rest.rstrip('/')}", "state": {"site": site, "base": f"/{secret.lower()}"}}
        await (denial or self._app)(inner, receive, with_security_headers(send))

    def _denial(self, request: Request) -> Response | None:
        host, public = request.headers.get("host", ""), urlsplit((self._exposure.public_url or "").lower())
        if not (self._exposure.any_host or public.scheme == "https" or is_loopback(host)):
            return text_denial(421, "unknown Host header", "use 127.0.0.1 or localhost, or set [plan] public_url")
        origins = {None, f"{request.url.scheme}://{host}"}
        if public.netloc:
            origins.add(f"{public.scheme}://{public.netloc.removesuffix(':443')}")
        if request.headers.get("origin") not in origins:
            return text_denial(403, "the request was made by another site", "use the pages of `threefold plan serve`")
        if is_too_large(request):
            return text_denial(413, "the request is too large", "send at most 1 MiB, with Content-Length")
        return None


async def _link_denial(site: PlanSite, secret: str) -> Response | None:
    max_age_s = _MAX_AGE_S if matches(secret, site.link.secret) else _MAX_AGE_FOR_WRONG_LINK_S
    await site.refresh(max_age_s=max_age_s, wait_s=_WAIT_FOR_STORES_S if site.loaded else _WAIT_AT_START_S)
    if site.link.secret is None and len(site.answering) >= QUORUM:  # at the very first start
        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_WAIT_AT_START_S):
                await site.link.ensure(site.plan.names)
    if site.link.secret is None and isinstance(site.store_problem, Damaged):
        return text_denial(503, "the link cannot be read", "an administrator runs `threefold plan link --replace`")
    if site.link.secret is None:
        return text_denial(503, "the stores have not answered yet", "reload the page in a moment")
    if not matches(secret, site.link.secret):
        return text_denial(
            403, "the link is wrong, or was replaced", "an administrator gets it with `threefold plan link`"
        )
    return None

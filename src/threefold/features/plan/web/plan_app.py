"""The application that answers the plan's link. It has the plan's pages and their entrance, and uses no scripts.

The entrance is the one page of `threefold plan serve` without the secret. It asks for the link, and shows no data. The
CRM's pages lead here in an outage. They cannot contain the link, because it is only for the board.

`check_request` checks every request, and removes the secret from its path. Before a request is admitted, the stores are
read again, so a link that was replaced stops working within seconds. A wrong link causes such a reading only rarely,
because each costs money.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final
from urllib.parse import parse_qsl

from jinja2.environment import TemplateModule
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from threefold.features.plan.site import PlanSite
from threefold.features.plan.web import PLAN_ENTRANCE
from threefold.features.plan.web.pages import PAGES, Handler
from threefold.features.plan.web.plan_visit import STYLES, TEMPLATES, PlanVisit
from threefold.kernel.errors import Damaged, NotFound, ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.ui.web import assets
from threefold.ui.web.secret_link import Denial, Exposure, check_origin, check_size, guarded, matches, split_link

_MAX_AGE_S: Final = 2.0
_MAX_AGE_FOR_WRONG_LINK_S: Final = 10.0
_WAIT_FOR_STORES_S: Final = 2.0
_WAIT_AT_START_S: Final = 10.0


async def deny(current_site: Callable[[], PlanSite], exposure: Exposure, request: Request) -> Response | None:
    """The routes find the site in ``request.state.site``, and the path with the secret in ``request.state.base``."""
    site, (secret, rest) = current_site(), split_link(request)
    denial = check_request(request, exposure) or await check_link(site, secret.lower())
    request.scope.update(path=f"/{rest.rstrip('/')}", state={"site": site, "base": f"/{secret.lower()}"})
    return denial.as_text() if denial else None


def check_request(request: Request, exposure: Exposure) -> Denial | None:
    """Check the host, the origin and the size of a request."""
    host_hint = "use 127.0.0.1 or localhost, or set [plan] public_url"
    return check_origin(request, exposure, "threefold plan serve", host_hint) or check_size(request)


async def refresh_for_page(site: PlanSite, max_age_s: float = _MAX_AGE_S) -> None:
    """Refresh the plan from the stores for a page. If they are slow, the page shows what was read before."""
    await site.refresh(max_age_s=max_age_s, wait_s=_WAIT_FOR_STORES_S if site.loaded else _WAIT_AT_START_S)


async def check_link(site: PlanSite, secret: str) -> Denial | None:
    """Check that ``secret`` is that of the current link."""
    await refresh_for_page(site, _MAX_AGE_S if matches(secret, site.link.secret) else _MAX_AGE_FOR_WRONG_LINK_S)
    if site.link.secret is None and len(site.answering) >= QUORUM:  # at the very first start
        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_WAIT_AT_START_S):
                await site.link.ensure(site.plan.names)
    if site.link.secret is None and isinstance(site.store_problem, Damaged):
        return Denial(503, "the link cannot be read", "an administrator runs `threefold plan link --replace`")
    if site.link.secret is None:
        return Denial(503, "the stores have not answered yet", "reload the page in a moment")
    if not matches(secret, site.link.secret):
        return Denial(403, "the link is wrong, or was replaced", "an administrator gets it with `threefold plan link`")
    return None


def create_entrance(site: Callable[[], PlanSite], exposure: Exposure) -> ASGIApp:
    """Create the application for the entrance. With ``?to=incidents`` the link opens the incidents."""

    async def deny(request: Request) -> Response | None:
        denial = check_request(request, exposure)
        return denial.as_text() if denial else None

    routes = [
        Route(PLAN_ENTRANCE, partial(_answer_entrance, site), methods=["GET", "POST"]),
        Mount(f"{PLAN_ENTRANCE}/static", StaticFiles(directory=assets.STATIC)),
        Mount(f"{PLAN_ENTRANCE}/styles", StaticFiles(directory=STYLES)),
    ]
    app = Starlette(routes=routes)
    app.router.redirect_slashes = False
    return guarded(app, deny)


async def _answer_entrance(site: Callable[[], PlanSite], request: Request) -> Response:
    to_incidents = request.query_params.get("to") == "incidents"
    denial: Denial | None = None
    if request.method == "POST":
        secret = _secret_of(dict(parse_qsl((await request.body()).decode(errors="replace"))).get("link", ""))
        denial = await check_link(site(), secret)
        if denial is None:
            return RedirectResponse(f"/{secret}/incidents" if to_incidents else f"/{secret}", 303)
    html = TEMPLATES.get_template("entrance.html").render(base=PLAN_ENTRANCE, to_incidents=to_incidents, denial=denial)
    return HTMLResponse(html, denial.status if denial else 200)


def _secret_of(link: str) -> str:
    """Return the secret of a whole link, or the text itself if it has no path."""
    first, _, path = link.strip().lower().rpartition("://")[2].partition("/")
    return path.partition("/")[0].partition("?")[0].partition("#")[0] or first


def create_app(site: Callable[[], PlanSite], exposure: Exposure) -> ASGIApp:
    """Build the web application that serves the plan's pages.

    ``site`` returns the current `PlanSite`, which is replaced when the settings change.
    """
    routes = [
        *(Route(path or "/", partial(_answer, handler), methods=[method]) for method, path, handler in PAGES),
        Mount("/static", StaticFiles(directory=assets.STATIC)),
        Mount("/styles", StaticFiles(directory=STYLES)),
    ]
    app = Starlette(routes=routes, exception_handlers={ThreefoldError: _problem, HTTPException: _problem})
    app.router.redirect_slashes = False
    with_link, without_link = guarded(app, partial(deny, site, exposure)), create_entrance(site, exposure)

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        at_entrance = f"{scope['path']}/".startswith(f"{PLAN_ENTRANCE}/")
        await (without_link if at_entrance else with_link)(scope, receive, send)

    return serve


async def _answer(handler: Handler, request: Request) -> Response:
    return await handler(_visit(request))


async def _problem(request: Request, error: Exception) -> Response:
    known = error if isinstance(error, ThreefoldError) else NotFound("page not found", hint="check the address")
    visit = _visit(request)
    return visit.page("problem", visit.site.overview(), known)


def _visit(request: Request) -> PlanVisit:
    site, base = request.state.site, request.state.base

    def frame(status: int, content: TemplateModule) -> Response:
        html = TEMPLATES.get_template("link.html").render(base=base, system=site.deps.system, content=content)
        return HTMLResponse(html.encode(errors="replace"), status)

    return PlanVisit(request, site, base, frame)

"""The application that answers the plan's link. It has the plan's pages and their entrance, and uses no scripts.

The entrance is the one page of `threefold plan serve` without the secret. It asks for the link, and shows no data. The
CRM's pages lead here in an outage. They cannot contain the link, because it is only for the board.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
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
from threefold.features.plan.web.plan_access import check_link, check_request, deny
from threefold.features.plan.web.plan_visit import STYLES, TEMPLATES, PlanVisit
from threefold.kernel.errors import NotFound, ThreefoldError
from threefold.ui.web import assets
from threefold.ui.web.secret_link import Denial, Exposure, guarded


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

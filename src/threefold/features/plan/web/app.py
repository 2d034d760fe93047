"""The application that answers the plan's link. It has the plan's pages and their entrance, and uses no scripts."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from jinja2.environment import TemplateModule
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from threefold.features.plan.site import PlanSite
from threefold.features.plan.web import PLAN_ENTRANCE, entrance
from threefold.features.plan.web.access import deny
from threefold.features.plan.web.pages import PAGES, Handler
from threefold.features.plan.web.visit import STYLES, TEMPLATES, PlanVisit
from threefold.kernel.errors import NotFound, ThreefoldError
from threefold.ui.web import assets
from threefold.ui.web.access import Exposure, guarded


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
    with_link, without_link = guarded(app, partial(deny, site, exposure)), entrance.create_entrance(site, exposure)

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

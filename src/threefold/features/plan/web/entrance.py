"""The entrance is the one page of `threefold plan serve` without the secret. It asks for the link, and shows no data.

The CRM's pages lead here in an outage. They cannot contain the link, because it is only for the board.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from urllib.parse import parse_qsl

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from threefold.features.plan.site import PlanSite
from threefold.features.plan.web import PLAN_ENTRANCE
from threefold.features.plan.web.access import check_link, check_request
from threefold.features.plan.web.visit import STYLES, TEMPLATES
from threefold.ui.web import assets
from threefold.ui.web.access import Denial, Exposure, guarded


def create_entrance(site: Callable[[], PlanSite], exposure: Exposure) -> ASGIApp:
    """Create the application for the entrance. With ``?to=incidents`` the link opens the incidents."""

    async def deny(request: Request) -> Response | None:
        denial = check_request(request, exposure)
        return denial.as_text() if denial else None

    routes = [
        Route(PLAN_ENTRANCE, partial(_answer, site), methods=["GET", "POST"]),
        Mount(f"{PLAN_ENTRANCE}/static", StaticFiles(directory=assets.STATIC)),
        Mount(f"{PLAN_ENTRANCE}/styles", StaticFiles(directory=STYLES)),
    ]
    app = Starlette(routes=routes)
    app.router.redirect_slashes = False
    return guarded(app, deny)


async def _answer(site: Callable[[], PlanSite], request: Request) -> Response:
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

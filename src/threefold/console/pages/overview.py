"""The overview of one system."""

from __future__ import annotations

from starlette.responses import RedirectResponse, Response

from threefold.console.visit import SYSTEM, Visit, route


async def _first_page(visit: Visit) -> Response:
    return RedirectResponse(visit.base_of(visit.console.systems.all()[0].name), 303)


async def _overview(visit: Visit) -> Response:
    return visit.page("overview.html")


async def _state(visit: Visit) -> Response:
    return visit.page("state.html", status=await visit.system.status())


ROUTES = [route("/", _first_page), route(SYSTEM, _overview), route(f"{SYSTEM}/state", _state)]

"""The pages of `threefold plan serve`, in the console's frame."""

from __future__ import annotations

from functools import partial
from typing import Final

from jinja2.environment import TemplateModule
from starlette.responses import Response
from starlette.routing import Mount
from starlette.staticfiles import StaticFiles

from threefold.features.console.console_visit import SYSTEM, Visit, route
from threefold.features.console.plan_site import plan_site_of
from threefold.features.plan.web.pages import PAGES, Handler
from threefold.features.plan.web.plan_app import refresh_for_page
from threefold.features.plan.web.plan_visit import STYLES, PlanVisit

_PATH: Final = "/plan"


async def _answer(handler: Handler, visit: Visit) -> Response:
    def frame(status: int, content: TemplateModule) -> Response:
        return visit.page("plan.html", status, content=content)

    site = await plan_site_of(visit.console, visit.system).get()
    await refresh_for_page(site)
    return await handler(PlanVisit(visit.request, site, visit.base + _PATH, frame, shows_forms=visit.is_operator))


ROUTES = [
    *(route(SYSTEM + _PATH + path, partial(_answer, handler), method) for method, path, handler in PAGES),
    Mount(f"{SYSTEM}{_PATH}/styles", StaticFiles(directory=STYLES)),
]

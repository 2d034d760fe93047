"""Assembles the console's web application: the pages, their error page and the access check."""

from __future__ import annotations

from functools import partial
from typing import Final

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from threefold.features.console.access import ASSETS, deny
from threefold.features.console.pages import (
    actions,
    copies,
    drills,
    files,
    jobs,
    overview,
    plan,
    points,
    records,
    sites,
    stores,
    systems,
)
from threefold.features.console.state import Console
from threefold.features.console.visit import Visit
from threefold.kernel.errors import NotFound, ThreefoldError
from threefold.ui.web import assets
from threefold.ui.web.access import Exposure, guarded
from threefold.ui.web.undo.routes import status_of

_PAGES: Final = (
    systems,
    overview,
    points,
    copies,
    plan,
    sites,
    drills,
    records,
    files,
    stores,
    actions,
    jobs,
)


def create_app(console: Console, exposure: Exposure) -> ASGIApp:
    routes = [
        *(route for page in _PAGES for route in page.ROUTES),
        Mount("/static", StaticFiles(directory=assets.STATIC)),
        Mount("/assets", StaticFiles(directory=ASSETS)),
    ]
    app = Starlette(routes=routes, exception_handlers=dict.fromkeys((ThreefoldError, HTTPException, 500), _problem))
    app.router.redirect_slashes = False
    app.state.console = console
    return guarded(app, partial(deny, console.links, exposure))


async def _problem(request: Request, error: Exception) -> Response:
    """console.js asks for a part of a page, which gets no frame."""
    template = "problem_part.html" if "x-part" in request.headers else "problem.html"
    if isinstance(error, HTTPException):
        error = NotFound("page not found", hint="check the address")
    if isinstance(error, ThreefoldError):
        return Visit(request).page(template, status_of(error), error=error)
    return Visit(request).page(template, 500, error=ThreefoldError("internal error", hint="the console's log has it"))

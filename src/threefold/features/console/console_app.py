"""The console's web application: its pages, their error page and the access check, served until a signal stops it.

The check sees every request, and removes the secret from its path. A viewer can only GET.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Final

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import FileResponse, Response
from starlette.routing import Mount
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from threefold.features.console.access_links import ConsoleRole, Links
from threefold.features.console.console_state import RunningConsole
from threefold.features.console.console_visit import Visit
from threefold.features.console.pages import (
    action_page,
    copy_page,
    drills_page,
    files_page,
    overview_page,
    plan_page,
    points_page,
    records_page,
    sites_page,
    stores_page,
    systems_page,
)
from threefold.features.console.records_site import remove_abandoned_copies
from threefold.features.console.restored_files import keep_removing_expired, restored_folders
from threefold.kernel.errors import NotFound, ThreefoldError
from threefold.kernel.output.words import first_line
from threefold.kernel.report import log_event
from threefold.ui.web import assets, web_server
from threefold.ui.web.secret_link import Denial, Exposure, check_origin, check_size, guarded, split_link
from threefold.ui.web.undo.undo_routes import status_of

ASSETS: Final = Path(__file__).parent / "static"
_WITHOUT_LINK: Final = {"/": ("enter.html", 403), "/enter.js": ("enter.js", 200)}  # the CRM's bell links to "/"
_HOST_HINT = "use 127.0.0.1 or localhost, or set [console] public_url; a proxy must pass the Host header on"

_PAGES: Final = (
    systems_page,
    overview_page,
    points_page,
    copy_page,
    plan_page,
    sites_page,
    drills_page,
    records_page,
    files_page,
    stores_page,
    action_page,
)

_MIN_PAUSE_S: Final = 1.0
_MAX_PAUSE_S: Final = 30.0


async def deny(links: Links, exposure: Exposure, request: Request) -> Response | None:
    """The routes find the role in ``request.state.role``, and the path with the secret in ``request.state.root``."""
    denial = check_origin(request, exposure, "threefold console", _HOST_HINT) or check_size(request)
    if denial is None and (public := _WITHOUT_LINK.get(request.scope["path"])):
        return FileResponse(ASSETS / public[0], public[1])
    denial = denial or _check_link(links, request)
    return denial.as_text() if denial else None


def _check_link(links: Links, request: Request) -> Denial | None:
    secret, rest = split_link(request)
    try:
        role = links.role_of(secret)
    except ThreefoldError:
        return Denial(503, "the console cannot read its links", "on its host, run `threefold console --link`")
    if role is None:
        return Denial(
            403, "the link is wrong, or was replaced", "on its host, `threefold console --link` prints the link"
        )
    if role is not ConsoleRole.OPERATOR and request.method not in {"GET", "HEAD"}:
        return Denial(403, "the viewer's link changes nothing", "open the operator's link")
    request.scope.update(path=f"/{rest.rstrip('/')}", state={"role": role, "root": f"/{secret}"})
    return None


def create_app(console: RunningConsole, exposure: Exposure) -> ASGIApp:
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


async def serve(
    console: RunningConsole,
    listener: socket.socket,
    public_url: str | None,
    certificate: tuple[Path, Path] | None,
    on_ready: Callable[[], None],
) -> None:
    console.jobs.settle_all()
    console.also["the removal of past copies"] = partial(remove_abandoned_copies, console)
    console.also["the removal of restored files"] = partial(keep_removing_expired, console)
    console.needs.append(lambda: bool(restored_folders(console.folder)))
    app = create_app(console, Exposure(public_url, only_public_host=True))
    async with console.resources:
        console.resources.push_async_callback(console.systems.close)
        await web_server.serve_http(
            app, listener, on_ready, partial(_run_further_work, console), certificate, console.traffic
        )


async def _run_further_work(console: RunningConsole) -> None:
    async with asyncio.TaskGroup() as tasks:
        for name, work in console.also.items():
            tasks.create_task(_keep_running(console, name, work))
        await asyncio.Event().wait()


async def _keep_running(console: RunningConsole, name: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    pause = _MIN_PAUSE_S
    while True:
        try:
            return await work()
        except ThreefoldError as error:
            log_event(f"{name} failed, and starts again", level="warning", **error.for_log())
        except Exception as error:  # noqa: BLE001 - the pages must stay
            log_event(f"{name} failed, and starts again", level="error", reason=first_line(error), exc_info=True)
        await console.clock.sleep(pause)
        pause = min(2 * pause, _MAX_PAUSE_S)

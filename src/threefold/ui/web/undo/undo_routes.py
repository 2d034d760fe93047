"""The routes of the pages that take back a change. The host application checks access and provides the frame.

Every form starts a job and redirects to the job's page, so a reload repeats nothing. Queries use GET. A preview uses
POST, because it locks rows of the live database until it rolls back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from fastapi import APIRouter, Request, Response
from fastapi.responses import JSONResponse, RedirectResponse

from threefold.kernel.errors import BadInput, NotFound, Refused, ThreefoldError
from threefold.kernel.output.words import sentence
from threefold.ui.web.undo import job_view
from threefold.ui.web.undo.backend import Json, LoginBackend, RecordsBackend, Texts

_MAX_FIELDS: Final = 20
_STATUSES: Final = {BadInput: 400, NotFound: 404, Refused: 409}
_FAILED_DEPENDENCY: Final = 424  # the CRM's service worker replaces a 503 with its offline page


@dataclass(frozen=True, slots=True)
class PageHost:
    """What the host application provides for one request."""

    base: str  # the path of the first page
    backend: RecordsBackend | None  # None: not configured
    author: Texts
    render: Callable[[str, Json, int], Response]  # template, context, status
    before_result: Callable[[Json], Awaitable[Texts]] | None = None  # audits the view; returns record titles by key
    read_only: bool = False  # hides the forms; the host denies their requests
    logins: LoginBackend | None = None  # None: the pages ask for no password; the CRM has a role of its own

    def page(self, name: str, status: int = 200, **context: object) -> Response:
        shared = {"base": self.base, "view": job_view, "job": None, "fields": {}, "read_only": self.read_only}
        shared["asks_login"] = self.logins is not None
        return self.render(f"undo/{name}.html", shared | context, status)


Handler = Callable[[Request, PageHost, RecordsBackend], Awaitable[Response]]
Routes = tuple[tuple[str, str, Handler], ...]


def records_router(prefix: str, host_of: Callable[[Request], PageHost], routes: Routes = ()) -> APIRouter:
    """Build the router for the pages that take back wrong changes, below ``prefix``.

    ``host_of`` runs first for every request, and raises an error to deny it.
    """
    router = APIRouter(prefix=prefix, include_in_schema=False)
    for method, path, handler in routes or ROUTES:
        router.add_api_route(path, _endpoint(handler, host_of), methods=[method])
    return router


def status_of(error: ThreefoldError) -> int:
    return next((status for kind, status in _STATUSES.items() if isinstance(error, kind)), _FAILED_DEPENDENCY)


def _endpoint(handler: Handler, host_of: Callable[[Request], PageHost]) -> Callable[[Request], Awaitable[Response]]:
    async def endpoint(request: Request) -> Response:
        return await answer(handler, request, host_of(request))

    return endpoint


async def answer(handler: Handler, request: Request, host: PageHost) -> Response:
    if host.backend is None:
        return host.page("setup")
    try:
        return await handler(request, host, host.backend)
    except ThreefoldError as error:
        if "hx-request" in request.headers:
            raise  # the CRM shows it on the current page
        return host.page("problem", status_of(error), error=error)


async def _form_or_start(kind: str, request: Request, host: PageHost, backend: RecordsBackend) -> Response:
    return await _start(kind, request, host, backend) if request.query_params else host.page(kind)


async def _start(kind: str, request: Request, host: PageHost, backend: RecordsBackend) -> Response:
    sent = await request.form(max_files=0, max_fields=_MAX_FIELDS) if request.method == "POST" else request.query_params
    fields = {name: value.replace("\r\n", "\n") for name, value in sent.items() if isinstance(value, str)}
    after = fields.pop("after", "")  # the job whose page sent the form
    if after and host.logins and request.method == "POST":
        return _redirect(request, host, await host.logins.start(kind, fields, host.author, after))
    return _redirect(request, host, await backend.start(kind, fields, host.author))


async def _log_in(request: Request, host: PageHost, _backend: RecordsBackend) -> Response:
    if host.logins is None:
        raise Refused("these pages accept no login", hint="name a role in [records] dsn")
    form = await request.form(max_files=0, max_fields=_MAX_FIELDS)
    role, password = str(form.get("role", "")), str(form.get("password", ""))
    return _redirect(request, host, await host.logins.log_in(request.path_params["job"], role, password, host.author))


async def _show(request: Request, host: PageHost, backend: RecordsBackend) -> Response:
    job = await backend.job(request.path_params["job"])
    titles = await host.before_result(job) if host.before_result and job["state"] == "done" else {}
    return host.page(job["kind"], job=job, fields=job["fields"], titles=titles)


async def _progress(request: Request, _host: PageHost, backend: RecordsBackend) -> Response:
    job = await backend.job(request.path_params["job"])
    return JSONResponse({**job["progress"], "state": job["state"], "text": sentence(job["progress"]["text"])})


async def _apply(request: Request, host: PageHost, backend: RecordsBackend) -> Response:
    return _redirect(request, host, await backend.apply(request.path_params["job"], host.author))


async def _cancel(request: Request, host: PageHost, backend: RecordsBackend) -> Response:
    return _redirect(request, host, await backend.cancel(request.path_params["job"]))


async def _audit(_request: Request, host: PageHost, backend: RecordsBackend) -> Response:
    return host.page("applied", entries=await backend.audit())


def _redirect(request: Request, host: PageHost, job: Json) -> Response:
    target = f"{host.base}/jobs/{job['id']}"
    if "hx-request" in request.headers:
        return Response(headers={"HX-Redirect": target})
    return RedirectResponse(target, 303)


ROUTES: Final[Routes] = (
    ("GET", "", partial(_start, "changes")),
    ("GET", "/find", partial(_form_or_start, "find")),
    ("GET", "/history", partial(_form_or_start, "history")),
    ("POST", "/undo", partial(_start, "undo")),
    ("POST", "/restore", partial(_start, "restore")),
    ("GET", "/jobs/{job}", _show),
    ("GET", "/jobs/{job}/progress", _progress),
    ("POST", "/jobs/{job}/apply", _apply),
    ("POST", "/jobs/{job}/cancel", _cancel),
    ("GET", "/applied", _audit),
)
ROUTES_WITH_LOGIN: Final[Routes] = (*ROUTES, ("POST", "/jobs/{job}/login", _log_in))

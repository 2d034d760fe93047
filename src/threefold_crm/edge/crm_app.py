"""The CRM as one ASGI application: the gate as middleware, the API, the pages, and the edge's own endpoints."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from importlib.resources import files
from typing import Any, Final, Protocol
from urllib.parse import quote

from fastapi import APIRouter, FastAPI, Request
from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException
from starlette.responses import Response
from starlette.staticfiles import StaticFiles
from starlette.types import Scope

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.ui.web import assets
from threefold_crm.crm_services import EdgeServices, Services, provide
from threefold_crm.edge import account_routes, deferred_requests, people_routes, read_only_state, signin_routes
from threefold_crm.edge.connect_formats import json_response
from threefold_crm.edge.deferred_requests import Deferred, IntakeStores
from threefold_crm.edge.edge_components import Edge, EdgeRateLimits
from threefold_crm.edge.gate import LOST, EdgeMiddleware
from threefold_crm.edge.headers import origin_of
from threefold_crm.edge.problems import problem_of
from threefold_crm.edge.serving_tasks import BackgroundTask, running_tasks
from threefold_crm.edge.site_status import ReadOnlyMode, SiteInfo
from threefold_crm.edge.user_sessions import Lifetimes
from threefold_crm.model.crm_errors import ConnectionLost
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import Migration, read_set

_READY_TIMEOUT_SECONDS: Final = 3.0
_READY_CACHE_SECONDS: Final = 0.5
_IMMUTABLE: Final = "public, max-age=31536000, immutable"


class Resource(Protocol):
    """A resource with the lifetime of the application, such as the database's pool or the live hub."""

    async def open(self) -> None: ...

    async def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Pages:
    """What the edge needs of the CRM's pages (threefold_crm.pages)."""

    router: APIRouter
    shell: Callable[[], bytes]
    static: str
    problem_page: Callable[[Request, Mapping[str, Any]], Response | None] = lambda _request, _problem: None


@dataclass(frozen=True, slots=True)
class AppDeps:
    """The dependencies and settings of `create_app`.

    ``public_url``: the address at which browsers reach the CRM. It is the origin of proofs and cookies, and its host
    is the relying party of passkeys.
    ``trust_proxy``: the CRM is behind a trusted proxy; the last X-Forwarded-For value is the client's address.
    ``opens``: resources, opened in this order after the database, and closed in reverse.
    ``loops``: background tasks that run while the application serves.
    ``stores``: where deferred requests are stored; None: requests are not deferred.
    ``about``: information about the sites that the database does not have.
    ``read_only``: this process rejects changes, whatever the database's setting is.
    """

    database: Database
    clock: Clock
    public_url: str
    api: APIRouter | None = None
    pages: Pages | None = None
    title: str = "Threefold"
    trust_proxy: bool = False
    opens: Sequence[Resource] = ()
    loops: Sequence[BackgroundTask] = ()
    lifetimes: Lifetimes = field(default_factory=Lifetimes)
    rates: EdgeRateLimits = field(default_factory=EdgeRateLimits)
    stores: IntakeStores | None = None
    about: SiteInfo = field(default_factory=SiteInfo)
    read_only: read_only_state.ReadOnlyState = read_only_state.WRITABLE
    services: Services | None = None  # for the routes of ``api`` and ``pages``


def edge_migrations() -> list[Migration]:
    """The migrations of the edge's tables. `migrate` applies them after the CRM's."""
    return read_set("edge", files("threefold_crm.edge.schema"))


def create_app(parts: AppDeps) -> FastAPI:
    """Build the CRM's web application: the edge, with the API and the pages behind it.

    Raises BadInput for a public address at which browsers provide neither key storage nor secure cookies.
    """
    origin = origin_of(parts.public_url)
    if origin is None:
        raise BadInput(
            f"people cannot sign in at {parts.public_url}",
            hint="passkeys require https, or http://localhost on this machine; an IP address never works",
        )
    edge = Edge(
        parts.database,
        parts.clock,
        origin,
        parts.title,
        parts.trust_proxy,
        lifetimes=parts.lifetimes,
        rates=parts.rates,
        stores=parts.stores,
        about=parts.about,
        read_only=parts.read_only,
    )

    @asynccontextmanager
    async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
        opened: list[Resource] = []
        try:
            for part in (parts.database, *parts.opens):
                await part.open()
                opened.append(part)
            edge.filing.scope = {"app": app}
            async with edge.running(), running_tasks(parts.loops, parts.clock):
                yield
        finally:
            for part in reversed(opened):
                await part.close()

    app = FastAPI(title=parts.title, lifespan=lifespan, openapi_url=None, docs_url=None, redoc_url=None)
    read_only, invite = ReadOnlyMode(edge.database, edge), partial(account_routes.invitation_link, edge)
    provide(app, parts.services, EdgeServices(edge.standing.site, edge.deferral, read_only, invite))
    app.state.edge = edge  # for the edge's own routes: signin_routes.edge_of
    _add_error_handlers(app, edge)
    # Mounts first: a mount matches one prefix, an included router tries each of its routes.
    if parts.api is not None:
        app.include_router(parts.api)
    app.mount("/connect", _connect())
    app.include_router(_health(edge))
    if parts.pages is not None:
        edge.shell, edge.problem_page = parts.pages.shell, parts.pages.problem_page
        app.mount("/static", _Static(directory=parts.pages.static, packages=[assets.STATIC_PACKAGE]), name="static")
        app.include_router(parts.pages.router)
    app.add_middleware(EdgeMiddleware, edge=edge)
    return app


def _add_error_handlers(app: FastAPI, edge: Edge) -> None:
    """Register handlers for expected errors. The gate answers unexpected ones."""

    async def failed(request: Request, error: Exception) -> Response:
        problem = problem_of(error, edge.clock)
        request.scope[LOST] = isinstance(error, ConnectionLost)
        return edge.page_of(request, problem) or problem.response()

    async def deferred(request: Request, kept: Exception) -> Response:
        if not isinstance(kept, Deferred):  # for the type checker: the handler is registered for Deferred only
            raise kept
        status = deferred_requests.waiting_status(kept.envelope)
        where = f"/api/v1/intake/{status['id']}"
        more = {"Location": where, "Retry-After": "5"}
        if request.headers.get("hx-request"):  # the page shows a message and keeps its content
            more |= {"HX-Reswap": "none", "Threefold-Message": quote(deferred_requests.MESSAGE)}
        response = json_response({**status, "message": deferred_requests.MESSAGE, "goto": ""}, 202)
        response.headers.update(more)
        return response

    app.add_exception_handler(Deferred, deferred)
    for kind in (ThreefoldError, RequestValidationError, HTTPException):
        app.add_exception_handler(kind, failed)


def _connect() -> APIRouter:
    router = APIRouter()
    for part in (signin_routes.router, account_routes.router, people_routes.router):
        router.routes.extend(part.routes)
    return router


def _health(edge: Edge) -> APIRouter:
    router = APIRouter()
    looked: list[float] = []

    @router.get("/healthz")
    async def alive() -> Response:
        """Whether the process answers. The database is not checked: a restart of this process would not repair it."""
        return json_response({"status": "ok"})

    @router.get("/readyz")
    async def ready() -> Response:
        """Whether requests can be served. The database's answer is cached briefly: this endpoint is public."""
        if not looked or edge.clock.monotonic() - looked[-1] > _READY_CACHE_SECONDS:
            try:
                async with asyncio.timeout(_READY_TIMEOUT_SECONDS), edge.database.read() as connection:
                    await connection.execute("SELECT 1")
            except TimeoutError:
                raise Unavailable("the database does not answer", hint="ask again in a moment") from None
            looked[:] = [edge.clock.monotonic()]
        return json_response({"status": "ready"})

    return router


class _Static(StaticFiles):
    """Static files. A file requested by its digest (``?v=``) never changes and may be cached permanently."""

    async def get_response(self, path: str, scope: Scope) -> Response:
        response = await super().get_response(path, scope)
        if response.status_code == 200:
            response.headers["Cache-Control"] = _IMMUTABLE if b"v=" in scope["query_string"] else "no-cache"
        return response

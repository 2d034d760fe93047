"""The web application of `threefold records serve`: the pages, the JSON API and the access check.

The CRM calls the API (docs/reference/records-api.md).

Every request is checked: the pages need the access link, and the API the bearer token.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from fastapi import APIRouter, FastAPI, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.responses import HTMLResponse, JSONResponse
from pydantic import BaseModel, ConfigDict, Field
from starlette.exceptions import HTTPException
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from threefold.features.undo.web.form_queries import JobKind
from threefold.features.undo.web.records_jobs import error_json
from threefold.kernel.errors import BadInput, NotFound, ThreefoldError
from threefold.ui.web import assets
from threefold.ui.web.secret_link import Denial, Exposure, check_origin, check_size, guarded, matches, split_link
from threefold.ui.web.undo.backend import Json, LoginBackend
from threefold.ui.web.undo.undo_routes import ROUTES_WITH_LOGIN, PageHost, records_router, status_of

API_PREFIX: Final = "/api/v1"
_MIN_TOKEN_LENGTH: Final = 16

_OPTIONAL_UUID = r"^([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})?$"

_API_HINT = "see docs/reference/records-api.md"


@dataclass(frozen=True, slots=True)
class AccessSecrets:
    """The secret path of the pages' access link, and the API's bearer token. None turns the pages or the API off."""

    page_path: str | None = field(repr=False)
    api_token: str | None = field(repr=False)


def checked_token(token: str) -> str:
    """Return the configured API token if it is long enough and is ASCII without spaces, or else raise BadInput."""
    if not re.fullmatch(rf"[!-~]{{{_MIN_TOKEN_LENGTH},}}", token):
        raise BadInput(
            f"invalid [records] token: it needs at least {_MIN_TOKEN_LENGTH} ASCII characters without spaces",
            hint="create one with: openssl rand -hex 32",
        )
    return token


async def deny(secrets: AccessSecrets, request: Request) -> Response | None:
    """Check a request's origin, secret and size, and return the response that refuses it, or None to admit it."""
    is_api = request.scope["path"].startswith(f"{API_PREFIX}/")
    denial = (
        check_origin(request, Exposure(), "threefold records serve", "use 127.0.0.1 or localhost")
        or (_check_token(request, secrets.api_token) if is_api else _check_link(request, secrets.page_path))
        or check_size(request)
    )
    if denial is None:
        return None
    return _as_json(denial) if is_api else denial.as_text()


def _check_token(request: Request, secret: str | None) -> Denial | None:
    """Return a denial unless the API request has the right bearer token."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer" and matches(token, secret):
        return None
    hint = "give [crm] records_token the secret of [records] token, and start the service with --database"
    return Denial(401, "the records service rejected the token", hint)


def _check_link(request: Request, secret: str | None) -> Denial | None:
    """Return a denial unless the path of the page request begins with the secret of the access link."""
    if matches(split_link(request)[0], secret):
        return None
    hint = "open the link that `threefold records serve` printed; each start prints a new one"
    return Denial(403, "the access link is required", hint if secret else "use the CRM")


def _as_json(denial: Denial) -> Response:
    """Turn a denial into the API's JSON error response."""
    headers = {"WWW-Authenticate": "Bearer"} if denial.status == 401 else None
    return JSONResponse({"kind": "Refused", "error": denial.message, "hint": denial.hint}, denial.status, headers)


class _Body(BaseModel):
    model_config = ConfigDict(extra="forbid", str_min_length=0)  # a length limit also rejects unpaired surrogates


class _Author(_Body):
    name: str = Field(max_length=500, pattern=r"^[^\x00]+$")
    user: str = Field(default="", pattern=_OPTIONAL_UUID)
    device: str = Field(default="", pattern=_OPTIONAL_UUID)


class _Apply(_Body):
    author: _Author


class _Login(_Body):
    role: str = Field(max_length=500)
    password: str = Field(repr=False)
    author: _Author


class _Start(_Body):
    kind: JobKind
    fields: dict[str, str] = Field(default_factory=dict)
    author: _Author


def api_router(backend: LoginBackend) -> APIRouter:
    """Build the routes of the JSON API, each of which passes its request on to ``backend``."""
    router = APIRouter(prefix=API_PREFIX)

    @router.post("/jobs")
    async def start(body: _Start) -> Json:
        return await backend.start(body.kind, body.fields, body.author.model_dump())

    @router.get("/jobs/{job_id}")
    async def job(job_id: str) -> Json:
        return await backend.job(job_id)

    @router.post("/jobs/{job_id}/apply")
    async def apply(job_id: str, body: _Apply) -> Json:
        return await backend.apply(job_id, body.author.model_dump())

    @router.post("/jobs/{job_id}/login")
    async def log_in(job_id: str, body: _Login) -> Json:
        return await backend.log_in(job_id, body.role, body.password, body.author.model_dump())

    @router.post("/jobs/{job_id}/cancel")
    async def cancel(job_id: str) -> Json:
        return await backend.cancel(job_id)

    @router.get("/audit")
    async def audit() -> Json:
        return {"entries": await backend.audit()}

    return router


def create_app(backend: LoginBackend, secrets: AccessSecrets, *, system: str, operator: str) -> ASGIApp:
    """Build the web application: the API, the pages if they have an access link, and the check of each request.

    ``system`` is the name in the header of the pages. ``operator`` is the author of their applies, for the audit.
    """
    app = FastAPI(openapi_url=None)
    host = _page_host(f"/{secrets.page_path}", backend, system, operator)
    app.include_router(api_router(backend))
    if secrets.page_path:
        app.include_router(records_router(host.base, lambda _request: host, ROUTES_WITH_LOGIN))
        app.mount(f"{host.base}/static", StaticFiles(directory=assets.STATIC))
    _add_error_handlers(app, host)
    return guarded(app, partial(deny, secrets))


def _page_host(base: str, backend: LoginBackend, system: str, operator: str) -> PageHost:
    """Connect the shared records pages to this server: their base path, backend, author and templates."""
    templates = assets.environment(Path(__file__).parent / "templates")

    def render(template: str, context: Json, status: int) -> Response:
        """Render a page's template with the system's name, as an HTML response with this status."""
        return HTMLResponse(templates.get_template(template).render(context, system=system), status)

    return PageHost(base, backend, {"name": operator}, render, logins=backend)


def _add_error_handlers(app: FastAPI, host: PageHost) -> None:
    """Make the application answer errors in the API's JSON format, and a wrong page address with a page."""

    @app.exception_handler(ThreefoldError)
    async def known_error(_request: Request, error: ThreefoldError) -> Response:
        """Answer a ThreefoldError with its JSON and the HTTP status of its kind."""
        return JSONResponse(error_json(error), status_of(error))

    @app.exception_handler(RequestValidationError)
    async def invalid_body(request: Request, error: RequestValidationError) -> Response:
        """Answer an invalid request body as BadInput, naming its first invalid field."""
        first = error.errors()[0]
        message = f"invalid {'.'.join(map(str, first['loc']))}: {first['msg'].lower()}"
        return await known_error(request, BadInput(message, hint=_API_HINT))

    @app.exception_handler(HTTPException)
    async def routing_error(request: Request, error: HTTPException) -> Response:
        """Answer an unknown address or method, with JSON in the API and otherwise with a page."""
        kind = NotFound if error.status_code == 404 else BadInput
        if request.scope["path"].startswith(API_PREFIX):
            return JSONResponse(error_json(kind(error.detail.lower(), hint=_API_HINT)), error.status_code)
        return host.page("problem", error.status_code, error=kind(error.detail.lower(), hint="check the address"))

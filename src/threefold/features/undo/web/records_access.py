"""Checks every request of `threefold records serve`: the pages need the access link, and the API the bearer token."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final

from fastapi import Request, Response
from fastapi.responses import JSONResponse

from threefold.kernel.errors import BadInput
from threefold.ui.web.secret_link import Denial, Exposure, check_origin, check_size, matches, split_link

API_PREFIX: Final = "/api/v1"
_MIN_TOKEN_LENGTH: Final = 16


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

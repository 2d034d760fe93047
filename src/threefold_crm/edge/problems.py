"""Turns errors into problem+json responses (RFC 9457): what happened and what to do, without confidential details.

The response to an unexpected error contains an incident id, under which the log has the details. While the database is
unavailable the response is 503 with Retry-After. It never claims that a change was not saved if that is unknown.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Final

import psycopg
import psycopg_pool
from fastapi.exceptions import RequestValidationError
from psycopg import errors as pg
from starlette.exceptions import HTTPException
from starlette.responses import Response

from threefold.kernel import errors as kernel
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.report import log_event
from threefold_crm.edge import edge_errors
from threefold_crm.model import crm_errors

MEDIA_TYPE: Final = "application/problem+json"
_CHALLENGE: Final = 'DPoP algs="ES256"'


@dataclass(frozen=True, slots=True)
class ProblemDetails:
    status: int
    code: str
    detail: str
    hint: str = ""
    fields: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    more: Mapping[str, str] = field(default_factory=dict)

    def content(self) -> dict[str, Any]:
        content: dict[str, Any] = {
            "type": f"urn:threefold:problem:{self.code}",
            "title": HTTPStatus(self.status).phrase,
            "status": self.status,
            "detail": self.detail,
        }
        return content | {k: v for k, v in (("hint", self.hint), ("fields", dict(self.fields))) if v} | dict(self.more)

    def response(self) -> Response:
        return Response(json.dumps(self.content()).encode(), self.status, dict(self.headers), MEDIA_TYPE)


# The first matching class applies, so subclasses come before their base classes.
_RESPONSES: Final[tuple[tuple[type[ThreefoldError], int, str], ...]] = (
    (crm_errors.Invalid, 422, "invalid"),
    (crm_errors.Forbidden, 403, "forbidden"),
    (crm_errors.Conflict, 409, "conflict"),
    (crm_errors.Stale, 412, "stale"),
    (crm_errors.NotSaved, 503, "not-saved"),
    (edge_errors.Unauthenticated, 401, "unauthenticated"),
    (edge_errors.BadProof, 401, "proof"),
    (edge_errors.BadCredentials, 401, "credentials"),
    (edge_errors.UnknownDevice, 403, "unknown-device"),
    (edge_errors.NoLongerValid, 410, "gone"),
    (edge_errors.TooLarge, 413, "too-large"),
    (edge_errors.Misdirected, 421, "misdirected"),
    (edge_errors.TooMany, 429, "too-many"),
    (kernel.NotFound, 404, "not-found"),
    (kernel.BadInput, 400, "bad-input"),
    (edge_errors.ReadOnlyError, 503, "read-only"),
    (kernel.Unavailable, 503, "unavailable"),
    (kernel.Refused, 409, "refused"),
)
_LATER: Final = {"Retry-After": "2"}
_CODES: Final = {
    404: "not-found",
    405: "method",
    400: "bad-input",
    403: "forbidden",
    413: "too-large",
    415: "media-type",
}
_DETAILS: Final = {404: "there is nothing at this address", 405: "this address does not support that method"}


def problem_of(error: Exception, clock: Clock) -> ProblemDetails:
    """The response for an error. Logs unexpected errors."""
    if isinstance(error, ThreefoldError):
        for kind, status, code in _RESPONSES:
            if isinstance(error, kind):
                return _known_error(error, status, code, clock)
    if isinstance(error, RequestValidationError):
        return ProblemDetails(422, "invalid", "the request has invalid fields", fields=_fields(error))
    if isinstance(error, HTTPException):
        code = _CODES.get(error.status_code, "refused" if error.status_code < 500 else "unavailable")
        detail = _DETAILS.get(error.status_code, str(error.detail))
        return ProblemDetails(error.status_code, code, detail, headers=error.headers or {})
    if isinstance(error, psycopg.Error | psycopg_pool.PoolTimeout | psycopg_pool.TooManyRequests):
        found = _database_error(error)
        if found is not None:
            return found
    incident = clock.new_id()[:12]
    log_event("a request failed", level="error", incident=incident, exc_info=error)
    return ProblemDetails(
        500,
        "internal",
        "internal error",
        "report the incident id to your administrator; repeating the request may help",
        more={"incident": incident},
    )


def _known_error(error: ThreefoldError, status: int, code: str, clock: Clock) -> ProblemDetails:
    headers: dict[str, str] = {}
    more: dict[str, str] = {}
    if status == 503 or isinstance(error, crm_errors.InProgress):
        headers |= _LATER
    if isinstance(error, edge_errors.TooMany | edge_errors.ReadOnlyError):
        headers["Retry-After"] = str(math.ceil(error.wait))
    if status == 401:
        headers["WWW-Authenticate"] = _CHALLENGE
    if isinstance(error, edge_errors.BadProof):
        headers["WWW-Authenticate"] = f'{_CHALLENGE}, error="invalid_dpop_proof"'
        more["now"] = clock.now().strftime("%Y-%m-%dT%H:%M:%SZ")
    fields = getattr(error, "fields", {})  # of Invalid and similar errors
    return ProblemDetails(status, code, error.message, error.hint, fields, headers, more)


def _fields(error: RequestValidationError) -> dict[str, str]:
    """The message for each invalid field, without the value that was sent."""
    found: dict[str, str] = {}
    for each in error.errors():
        place = [str(part) for part in each["loc"] if part not in {"body", "query", "path", "header"}]
        message = str(each["msg"]).removeprefix("Value error, ")
        found.setdefault(".".join(place) or str(each["loc"][0] if each["loc"] else "body"), message)
    return found


def _database_error(error: Exception) -> ProblemDetails | None:
    """The response for an error of the database that the CRM did not handle; None for an unexpected one."""
    if isinstance(error, pg.ReadOnlySqlTransaction):
        return ProblemDetails(
            503, "read-only", "the CRM takes no changes at the moment", "ask again later", headers=_LATER
        )
    if isinstance(error, pg.QueryCanceled):
        return ProblemDetails(
            503, "unavailable", "the query took too long and was cancelled", "request less data", headers=_LATER
        )
    if isinstance(error, pg.SerializationFailure | pg.DeadlockDetected | pg.LockNotAvailable):
        return ProblemDetails(
            503, "unavailable", "a concurrent change interfered", "repeat the request", headers=_LATER
        )
    if isinstance(error, pg.UniqueViolation | pg.ExclusionViolation):
        return ProblemDetails(
            409, "conflict", "such a record exists already", "look for it, or change the fields that must be unique"
        )
    if isinstance(error, pg.IntegrityError):
        return ProblemDetails(
            409, "conflict", "the change conflicts with another record", "read the records that it refers to again"
        )
    if isinstance(error, psycopg.DataError):
        return ProblemDetails(422, "invalid", "invalid value", "remove control characters, and use smaller numbers")
    if isinstance(error, psycopg.OperationalError | psycopg_pool.PoolTimeout | psycopg_pool.TooManyRequests):
        return ProblemDetails(
            503, "unavailable", "the database does not answer", "ask again in a moment", headers=_LATER
        )
    return None

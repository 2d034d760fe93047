"""The formats of the requests and responses of the /connect endpoints.

A request with unknown fields is rejected, so that a misspelt one is noticed. A response has rows as JSON, times as ISO
8601 with Z, and ids as text.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Annotated, Any, Literal
from uuid import UUID

from pydantic import BaseModel, ConfigDict, Field
from starlette.responses import Response

from threefold_crm.edge.authentication import UserSession
from threefold_crm.request_context import Row

Line = Annotated[str, Field(min_length=1, max_length=200, pattern=r"^[^\x00-\x1f\x7f]*$")]
Secret = Annotated[str, Field(max_length=1024)]
Token = Annotated[str, Field(min_length=1, max_length=128, pattern=r"^[A-Za-z0-9_-]+$")]


class EdgeRequestModel(BaseModel):
    model_config = ConfigDict(extra="forbid", hide_input_in_errors=True)


class EmptyRequest(EdgeRequestModel):
    """An empty object, ``{}``."""


class TokenRequest(EdgeRequestModel):
    token: Token


class Enrolment(TokenRequest):
    device: Line
    registration: dict[str, Any] | None = None
    password: Secret | None = None
    bearer: bool = False


class Credentials(EdgeRequestModel):
    """A passkey's answer, or an e-mail address and a password."""

    assertion: dict[str, Any] | None = None
    email: Annotated[str, Field(max_length=320)] | None = None
    password: Secret | None = None


class Signin(Credentials):
    bearer: bool = False


class Reenrolment(Credentials):
    device: Line


class NameRequest(EdgeRequestModel):
    name: Line


class NewPasskey(NameRequest):
    registration: dict[str, Any]


class NewPassword(EdgeRequestModel):
    current: Secret | None = None
    new: Secret


class NewInvitation(EdgeRequestModel):
    """Contains ``contact_id``, ``user_id``, or the name, e-mail address and role of a new employee."""

    contact_id: UUID | None = None
    user_id: UUID | None = None
    full_name: Line | None = None
    email: Line | None = None
    role: Literal["employee", "administrator"] | None = None
    team_id: UUID | None = None
    hours: Annotated[int, Field(ge=1, le=168)] = 72


def json_default(value: object) -> Any:
    if isinstance(value, datetime):
        return value.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    if isinstance(value, UUID):
        return str(value)
    raise TypeError(type(value).__name__)


def json_response(content: Mapping[str, Any], status: int = 200) -> Response:
    return Response(json.dumps(content, default=json_default).encode(), status, media_type="application/json")


def no_content() -> Response:
    return Response(status_code=204)


def pick(row: Row, *names: str) -> dict[str, Any]:
    return {name: row[name] for name in names}


def person_json(row: Row) -> dict[str, Any]:
    return {"id": row["id"], "name": row["full_name"], **pick(row, "email", "role", "contact_id")}


def session_info(session: UserSession) -> dict[str, Any]:
    """The signed-in user, the device and the session."""
    actor = session.actor
    return {
        "user": {
            "id": actor.user,
            "name": actor.name,
            "email": session.email,
            "role": actor.role,
            "contact_id": actor.contact,
        },
        "device": {"id": actor.device, "name": session.device_name},
        "session": {"id": session.id, "expires_at": session.expires_at},
        "home": "/",
    }


def devices_json(rows: Iterable[Row], this: UUID | None) -> dict[str, Any]:
    return {"devices": [device_json(row, this) for row in rows]}


def device_json(row: Row, this: UUID | None) -> dict[str, Any]:
    return {**pick(row, "id", "name", "enrolled_at", "seen_at", "revoked_at"), "this": row["id"] == this}

"""The responses of the /connect endpoints: rows as JSON, times as ISO 8601 with Z, ids as text."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

from starlette.responses import Response

from threefold_crm.edge.authentication import Session
from threefold_crm.request_context import Row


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


def person(row: Row) -> dict[str, Any]:
    return {"id": row["id"], "name": row["full_name"], **pick(row, "email", "role", "contact_id")}


def session_info(session: Session) -> dict[str, Any]:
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


def devices(rows: Iterable[Row], this: UUID | None) -> dict[str, Any]:
    return {"devices": [device(row, this) for row in rows]}


def device(row: Row, this: UUID | None) -> dict[str, Any]:
    return {**pick(row, "id", "name", "enrolled_at", "seen_at", "revoked_at"), "this": row["id"] == this}

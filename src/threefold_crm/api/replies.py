"""Builds responses: JSON bodies, ETag headers and Location headers."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from fastapi import Response

from threefold_crm.request_context import Reply, Row

PREFIX: Final = "/api/v1"


def _plain(value: Any) -> Any:
    """Convert a value that the JSON encoder does not know, such as an id or a time."""
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, datetime):
        return value.astimezone(UTC).isoformat().replace("+00:00", "Z")
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, Decimal) and value == value.to_integral_value():
        return int(value)
    if isinstance(value, (set, frozenset, tuple)):
        return list(value)
    raise TypeError(f"{type(value).__name__} cannot be converted to JSON")


_encode: Final = json.JSONEncoder(
    ensure_ascii=False, check_circular=False, allow_nan=False, separators=(",", ":"), default=_plain
).encode


def encoded(value: Any) -> bytes:
    """Encode as JSON. Times are in UTC with Z, ids in lower case. Records contain no floating-point numbers."""
    return _encode(value).encode()


def tag(version: int) -> str:
    """Return the ETag of a record's version."""
    return f'"{version}"'


def record(row: Row, *, status: int = 200, kind: str = "") -> Reply:
    """Build a reply with a record and its ETag. With ``kind``, add the Location of a new record of that type."""
    headers = {"ETag": tag(row["version"])}
    if kind:
        headers["Location"] = f"{PREFIX}/{kind}/{row['id']}"
    return Reply(status, encoded(row), headers=headers)


def value(content: Any, *, status: int = 200, headers: Mapping[str, str] | None = None) -> Reply:
    """Build a reply with any content as JSON."""
    return Reply(status, encoded(content), headers=headers or {})


NOTHING: Final = Reply(204)


def response(reply: Reply) -> Response:
    """Convert a reply to the HTTP response that a handler returns."""
    if reply.status == 204:
        return Response(status_code=204, headers=dict(reply.headers))
    return Response(reply.body, reply.status, dict(reply.headers), reply.media_type)

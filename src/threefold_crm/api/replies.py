"""Builds responses with their ETags, and compares the conditions of a request with an ETag.

A conditional request (RFC 9110, section 13) has If-Match or If-None-Match. The ETag is the version of a record, or the
hash of a file or document.

A proxy that compresses responses changes the ETag: nginx makes it weak (``W/"3"``), Apache appends the encoding
(``"3-gzip"``). Both forms are accepted as the original version.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from fastapi import Request, Response
from starlette.exceptions import HTTPException

from threefold.kernel.errors import BadInput
from threefold_crm.api.models import MAX_INTEGER
from threefold_crm.request_context import Reply, Row

_ETAG_LIST: Final = re.compile(r'\s*(?:W/)?"[^"]*"\s*(?:,\s*(?:(?:W/)?"[^"]*"\s*)?)*')
_TAG: Final = re.compile(r'"([^"]*)"')
_ENCODING: Final = re.compile(r"--?(gzip|br|deflate|zstd)$")

PREFIX: Final = "/api/v1"


@dataclass(frozen=True, slots=True)
class IfMatch:
    """The versions in an If-Match header. Empty: any version (``If-Match: *``)."""

    versions: tuple[int, ...]

    async def version(self, current: Callable[[], Awaitable[int]]) -> int:
        """Return the version to compare with the record's.

        ``current`` reads the record's version. It is called only if the header allows several versions.
        """
        if len(self.versions) == 1:
            return self.versions[0]
        actual = await current()
        return actual if not self.versions or actual in self.versions else max(self.versions)


def require_if_match(request: Request) -> IfMatch:
    """Parse the If-Match header. It is required, because a change without it could overwrite another user's change."""
    headers = request.headers.getlist("if-match")
    if not headers:
        raise HTTPException(428, "the If-Match header is required: send the ETag of the version that you have read")
    text = ", ".join(headers).strip()
    if text == "*":
        return IfMatch(())
    digits = [tag for tag in parse_etags(text) if tag.isascii() and tag.isdigit()]
    if not digits:
        raise BadInput('invalid If-Match: it must be an ETag like "3"', hint="send the ETag that you have received")
    # Numbers with more than nine digits become MAX_INTEGER: they match no record, like any old version.
    return IfMatch(tuple(MAX_INTEGER if len(each) > 9 else int(each) for each in dict.fromkeys(digits)))


def unchanged(request: Request, etag: str) -> bool:
    """Decide whether If-None-Match contains this ETag, so that the response can be 304."""
    text = ", ".join(request.headers.getlist("if-none-match")).strip()
    return text == "*" or etag.strip('"') in parse_etags(text)


def parse_etags(text: str) -> Sequence[str]:
    """Return the ETags of a header without quotes, weak prefix and encoding suffix; none if it is invalid."""
    return [_ENCODING.sub("", tag) for tag in _TAG.findall(text)] if _ETAG_LIST.fullmatch(text) else []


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

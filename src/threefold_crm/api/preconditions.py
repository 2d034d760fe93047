"""Conditional requests (RFC 9110, section 13): compares If-Match and If-None-Match with a resource's ETag.

The ETag is the version of a record, or the hash of a file or document.

A proxy that compresses responses changes the ETag: nginx makes it weak (``W/"3"``), Apache appends the encoding
(``"3-gzip"``). Both forms are accepted as the original version.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

from fastapi import Request
from starlette.exceptions import HTTPException

from threefold.kernel.errors import BadInput
from threefold_crm.api.models import MAX_INTEGER

_ETAG_LIST: Final = re.compile(r'\s*(?:W/)?"[^"]*"\s*(?:,\s*(?:(?:W/)?"[^"]*"\s*)?)*')
_TAG: Final = re.compile(r'"([^"]*)"')
_ENCODING: Final = re.compile(r"--?(gzip|br|deflate|zstd)$")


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

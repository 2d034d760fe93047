"""Keyset pagination, forwards and backwards. Pure.

A cursor holds the sort value and the id of a record at the edge of a page. The next page starts after that record; the
previous page ends before it. Inserts and deletes between two requests neither skip nor repeat a record, and page 1000
costs as much as page 1. Paging backwards scans the same index in the opposite direction.

A page can be empty because its records were deleted. It still has a cursor back to the position of the request; that
cursor includes the record at the position itself (`PagePosition.at`), because no page has shown it yet.
"""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, LiteralString
from uuid import UUID

from threefold.kernel.errors import BadInput

Row = dict[str, Any]


@dataclass(frozen=True, slots=True)
class PagePosition:
    """A position in a sorted list: the sort order, the record's sort value (as PostgreSQL text) and its id.

    ``at``: the page includes the record at this position.
    """

    sort: str
    value: str | None
    id: UUID
    at: bool = False

    def encoded(self) -> str:
        parts = [self.sort, self.value, str(self.id), *(["at"] if self.at else [])]
        packed = json.dumps(parts, separators=(",", ":"), ensure_ascii=False)
        return base64.urlsafe_b64encode(packed.encode()).decode().rstrip("=")


def decode_cursor(text: str, sort: str) -> PagePosition:
    """Decode a cursor. Raises BadInput if it is invalid or belongs to another sort order."""
    try:
        packed = json.loads(base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True))
        sorted_by, value, record, *flags = packed
        if not (isinstance(sorted_by, str) and isinstance(record, str) and (value is None or isinstance(value, str))):
            raise ValueError
        if "\0" in (value or "") or flags not in ([], ["at"]):
            raise ValueError
        decoded = PagePosition(sorted_by, value, UUID(record), at=bool(flags))
    except (ValueError, TypeError, AttributeError, binascii.Error, UnicodeError, RecursionError):
        raise BadInput("invalid cursor", hint="use `next` or `prev` of the previous response unchanged") from None
    if decoded.sort != sort:
        raise BadInput(
            f"the cursor belongs to a list sorted by {decoded.sort[:60]}, not by {sort}",
            hint="start at the first page after you change the sort order",
        )
    return decoded


@dataclass(frozen=True, slots=True)
class PageRequest:
    """The requested page: the one after ``place``, the one before it (``back``), or the first one (no place)."""

    place: PagePosition | None = None
    back: bool = False

    def walk(self, sort: str) -> tuple[LiteralString, LiteralString]:
        """The SQL sort direction, and the operator that compares the page's records with the place."""
        descending = sort.startswith("-") is not self.back
        operator: LiteralString = "<" if descending else ">"
        inclusive = self.place is not None and self.place.at
        return "DESC" if descending else "ASC", operator + "=" if inclusive else operator


def page_request(after: str | None, before: str | None, sort: str) -> PageRequest:
    """The page that the cursors ask for. At most one of ``after`` and ``before`` may be set."""
    if after and before:
        raise BadInput("use either after or before, not both", hint="omit one of them")
    if before:
        return PageRequest(decode_cursor(before, sort), back=True)
    return PageRequest(decode_cursor(after, sort) if after else None)


def ends(
    turned: PageRequest, first: PagePosition | None, last: PagePosition | None, *, more: bool
) -> tuple[str | None, str | None]:
    """The cursors of the previous and the next page; None if there is no such page.

    ``first`` and ``last``: the places of the page's first and last record, None for an empty page. ``more``: further
    records exist in the scan direction.
    """
    came_from = turned.place
    if first is None or last is None:
        way_back = replace(came_from, at=not came_from.at).encoded() if came_from is not None else None
        return (None, way_back) if turned.back else (way_back, None)
    previous, following = first.encoded(), last.encoded()
    if turned.back:
        return previous if more else None, following
    return previous if came_from is not None else None, following if more else None


def cut(
    rows: list[Row], limit: int, turned: PageRequest, at: Callable[[Row], PagePosition]
) -> tuple[list[Row], str | None, str | None]:
    """The records of the page in list order, and the cursors of the previous and the next page.

    ``rows``: in scan order; one more than ``limit`` if there are further records. ``at``: the place of a row.
    """
    more = len(rows) > limit
    kept = rows[:limit]
    if turned.back:
        kept.reverse()
    first, last = (at(kept[0]), at(kept[-1])) if kept else (None, None)
    return (kept, *ends(turned, first, last, more=more))

"""List queries: filters, sort order and page cursor, parsed from a query string. Pure.

``?status=open&priority.le=2&account_id.in=a,b&email.empty=true&sort=-updated_at&limit=50&after=...&q=words``

``after`` and ``before`` are the cursors of a keyset pagination, forwards and backwards. A cursor holds the sort value
and the id of a record at the edge of a page. The next page starts after that record; the previous page ends before it.
Inserts and deletes between two requests neither skip nor repeat a record, and page 1000 costs as much as page 1. Paging
backwards scans the same index in the opposite direction.

A page can be empty because its records were deleted. It still has a cursor back to the position of the request; that
cursor includes the record at the position itself (`PagePosition.at`), because no page has shown it yet.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, LiteralString
from uuid import UUID

from threefold.kernel.errors import BadInput
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.field_validation import nullable, parse_text
from threefold_crm.model.record_types import Field, FieldType, RecordType

Row = dict[str, Any]

MAX_LIMIT: Final = 200
DEFAULT_LIMIT: Final = 50
_MAX_IN_VALUES: Final = 200
_MAX_FILTERS: Final = 20

_TEXT_TYPES: Final = (FieldType.TEXT, FieldType.LONG, FieldType.EMAIL)
_ORDERED_TYPES: Final = (
    FieldType.INTEGER,
    FieldType.CENTS,
    FieldType.TIME,
    FieldType.DATE,
    FieldType.TEXT,
    FieldType.EMAIL,
)
_OPERATORS: Final = ("eq", "ne", "lt", "le", "gt", "ge", "contains", "starts", "in", "empty")
_LIST_PARAMETERS: Final = ("sort", "after", "before", "limit", "deleted", "q")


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


@dataclass(frozen=True, slots=True)
class Filter:
    """One condition of a list: a field, an operator and a value.

    ``value`` has the field's type; for ``in`` it is a tuple of such values, and for ``empty`` a boolean.
    """

    field: str
    op: str
    value: Any


@dataclass(frozen=True, slots=True)
class ListQuery:
    """A parsed list query.

    An empty ``sort`` means the default order of the record type. ``text`` is a full-text query, which matches the same
    words as the search.
    """

    filters: tuple[Filter, ...] = ()
    sort: str = ""
    after: str | None = None
    limit: int = DEFAULT_LIMIT
    deleted: bool = False
    text: str = ""
    before: str | None = None

    def page_request(self, sort: str) -> PageRequest:
        """The requested page. ``sort``: the order to use if the query names none."""
        return page_request(self.after, self.before, self.sort or sort)


def parse(kind: RecordType, params: Sequence[tuple[str, str]]) -> ListQuery:
    """Parse a query string. Raises Invalid with one message per invalid parameter."""
    problems: dict[str, str] = {}
    given: dict[str, str] = {}
    filters: list[Filter] = []
    for name, text in params:
        if name in _LIST_PARAMETERS:
            if name in given:
                problems[name] = "is given twice"
            given[name] = text
            continue
        try:
            filters.append(_filter(kind, name, text))
        except ValueError as error:
            problems[name[:60]] = str(error)
    if len(filters) > _MAX_FILTERS:
        problems[filters[-1].field] = f"more than {_MAX_FILTERS} filters"
    sort, limit = given.get("sort", "") or kind.sort, given.get("limit", str(DEFAULT_LIMIT))
    problems.update(_invalid_options(kind, given, sort, limit))
    if problems:
        raise Invalid("invalid parameters", problems, hint="see `fields` for each parameter")
    after, before = given.get("after") or None, given.get("before") or None
    page_request(after, before, sort)  # raises BadInput for an invalid cursor
    text = given.get("q", "").strip()
    return ListQuery(tuple(filters), sort, after, int(limit), given.get("deleted") == "true", text, before)


def _invalid_options(kind: RecordType, given: dict[str, str], sort: str, limit: str) -> Iterator[tuple[str, str]]:
    if problem := unsortable(kind, sort):
        yield "sort", problem
    if not (limit.isascii() and limit.isdigit() and len(limit) < 10 and 1 <= int(limit) <= MAX_LIMIT):
        yield "limit", f"must be a whole number from 1 to {MAX_LIMIT}"
    if given.get("deleted", "false") not in ("true", "false"):
        yield "deleted", "must be true or false"
    if given.get("q") and not kind.searched:
        yield "q", f"{kind.name} have no full-text search"
    elif len(given.get("q", "")) > 200:
        yield "q", "is longer than 200 characters"


def unsortable(kind: RecordType, sort: str) -> str:
    """Why lists of this record type cannot be sorted by ``sort``; empty if they can."""
    field = kind.field(sort.removeprefix("-"))
    if field is None:
        return "unknown field"
    sortable = field.type in _ORDERED_TYPES or field.type in (FieldType.CHOICE, FieldType.BOOLEAN, FieldType.ID)
    return "" if sortable else "lists cannot be sorted by this field"


def _filter(kind: RecordType, name: str, text: str) -> Filter:
    field_name, _, op = name.partition(".")
    op = op or "eq"
    field = kind.field(field_name)
    if field is None:
        raise ValueError("unknown field")
    if op not in _OPERATORS:
        raise ValueError(f"unknown operator; must be one of {', '.join(_OPERATORS)}")
    if "\0" in text:
        raise ValueError("contains a control character")
    return Filter(field_name, op, _operand(field, op, text))


def _operand(field: Field, op: str, text: str) -> Any:
    if op == "empty":
        if text not in ("true", "false"):
            raise ValueError("must be true or false")
        return text == "true"
    if op in ("contains", "starts") and field.type in _TEXT_TYPES:
        if len(text) > 200:
            raise ValueError("is longer than 200 characters")
        return text
    if not _supports(field, op):
        raise ValueError(f"{field.name} does not support the operator {op}")
    if op == "in":
        parts = text.split(",")
        if len(parts) > _MAX_IN_VALUES:
            raise ValueError(f"has more than {_MAX_IN_VALUES} entries")
        return tuple(_parse_value(field, part) for part in parts)
    return _parse_value(field, text)


def _supports(field: Field, op: str) -> bool:
    if field.type is FieldType.IDS:
        return op == "contains"
    if op in ("eq", "ne", "in"):
        return field.type not in (FieldType.LONG, FieldType.PHONES)
    return op in ("lt", "le", "gt", "ge") and field.type in _ORDERED_TYPES


def _parse_value(field: Field, text: str) -> Any:
    """Convert a filter value to the field's type.

    The field's own limits do not apply: a filter value that no record can have is valid and matches nothing.
    """
    if field.type is FieldType.IDS:
        return parse_text(Field(field.name, FieldType.ID), text)
    if field.type in (FieldType.TEXT, FieldType.EMAIL):
        if len(text) > 400:
            raise ValueError("is longer than 400 characters")
        return text.lower() if field.type is FieldType.EMAIL else text
    if field.type in (FieldType.INTEGER, FieldType.CENTS) and not re.fullmatch(r"([+-]?[0-9]{1,19})?", text.strip()):
        raise ValueError("must be a whole number")  # 12.00 must not be taken for 12 cents
    if field.type is FieldType.INTEGER:
        field = Field(field.name, FieldType.INTEGER, required=True, maximum=2**31 - 1, minimum=-(2**31))
    elif field.type is FieldType.CENTS:  # a filter gives cents, as JSON does
        field = Field(field.name, FieldType.INTEGER, required=True, maximum=2**63 - 1, minimum=-(2**63))
    value = parse_text(field, text)
    if value is None:
        raise ValueError("is required" if not nullable(field) else f"is empty; use {field.name}.empty=true")
    return value

"""List queries: filters, sort order and page cursor, parsed from a query string.

``?status=open&priority.le=2&account_id.in=a,b&email.empty=true&sort=-updated_at&limit=50&after=...&q=words``

``after`` and ``before`` are cursors (paging.py). Pure.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from threefold_crm.model.errors import Invalid
from threefold_crm.model.paging import PageRequest, page_request
from threefold_crm.model.record_types import Field, FieldType, RecordType
from threefold_crm.model.validation import nullable, parse_text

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

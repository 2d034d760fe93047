"""Reads and writes the URL of a list page: filters, search, sort order, columns and saved view.

The filter form sends empty fields, one value for each ticked box, and "none" for "no person". `pairs_of` converts that
to the parameters that list_query.py parses. All links of a list page are built from these pairs.
 Pure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final
from urllib.parse import urlencode
from uuid import UUID

from threefold_crm.model.crm_errors import Invalid, InvalidValue
from threefold_crm.model.field_validation import parse_text
from threefold_crm.model.record_types import Field, FieldType, RecordType
from threefold_crm.pages import record_forms
from threefold_crm.pages.formatting import Titles, readable

Pairs = list[tuple[str, str]]
_PAGE_PARAMETERS: Final = ("view", "columns", "ff", "fo", "fv", "after", "before", *record_forms.TYPING_FIELDS)
_NO_PERSON: Final = "none"
# The sortable columns of long lists: 003-indexes.sql and 020-pages.sql have an index for each. Record types that are
# not listed here are short, and every column is sortable.
SORTED: Final[Mapping[str, tuple[str, ...]]] = {
    "accounts": ("name", "updated_at"),
    "contacts": ("full_name", "email", "updated_at"),
    "affiliations": ("updated_at",),
    "products": ("name", "updated_at"),
    "prices": ("valid_from",),
    "queries": ("resolution_due_at", "updated_at", "number"),
    "requests": ("resolution_due_at", "updated_at", "number"),
    "interactions": ("created_at",),
    "notes": ("created_at",),
    "tasks": ("due_at", "updated_at"),
    "deals": ("value_cents", "close_on", "updated_at"),
    "taggings": ("updated_at",),
}
OPS: Final = {
    "contains": "contains",
    "starts": "begins with",
    "eq": "is",
    "ne": "is not",
    "ge": "is at least",
    "le": "is at most",
    "empty": "is empty",
}


_ME: Final = "me"
# The built-in views of each record type. `_ME` is replaced with the id of the current user.
PRESETS: Final[Mapping[str, tuple[tuple[str, Pairs], ...]]] = {
    "queries": (
        ("Open", [("status.in", "new,open,waiting")]),
        ("Mine", [("assignee_id", _ME), ("status.in", "new,open,waiting")]),
    ),
    "requests": (
        ("Open", [("status.in", "new,assigned,in progress,waiting")]),
        ("Mine", [("assignee_id", _ME), ("status.in", "new,assigned,in progress,waiting")]),
    ),
    "tasks": (
        ("To do", [("done_at.empty", "true"), ("sort", "due_at")]),
        ("Mine", [("assignee_id", _ME), ("done_at.empty", "true"), ("sort", "due_at")]),
    ),
    "deals": (
        ("Open", [("stage.in", "lead,qualified,proposal,negotiation")]),
        ("Mine", [("owner_id", _ME), ("stage.in", "lead,qualified,proposal,negotiation")]),
    ),
    "accounts": (("Mine", [("owner_id", _ME)]),),
}


@dataclass(frozen=True, slots=True)
class Chip:
    """An active filter: its text, and the URL of the list without it."""

    text: str
    without: str


def pairs_of(given: Sequence[tuple[str, str]]) -> Pairs:
    """The parameters for list_query.parse, in order. Several ticked values of one field become one ``in`` filter."""
    texts = dict(given)
    found: dict[str, list[str]] = {}
    for name, text in given:
        if name in _PAGE_PARAMETERS or not text.strip():
            continue
        if text == _NO_PERSON and name.endswith("_id"):
            found[f"{name}.empty"] = ["true"]
        else:
            found.setdefault(name, []).append(text.strip())
    field, op, value = texts.get("ff", ""), texts.get("fo", ""), texts.get("fv", "").strip()
    if field and op in OPS and (value or op == "empty"):
        found[f"{field}.{op}"] = ["true" if op == "empty" else value]
    pairs: Pairs = []
    for name, several in found.items():
        if name.endswith(".in"):
            pairs.append((name, ",".join(dict.fromkeys(part for text in several for part in text.split(",")))))
        else:
            pairs.append((name, several[-1]))
    return pairs


def with_typed_value(kind: RecordType, pairs: Pairs, texts: Mapping[str, str]) -> Pairs:
    """Convert the value typed under "Another field" to its form in a URL: a price to cents, a day to ISO 8601.

    Raises Invalid if it cannot be read, or if no field is chosen for it.
    """
    field, op, text = kind.field(texts.get("ff", "")), texts.get("fo", ""), texts.get("fv", "").strip()
    if not text or op == "empty":
        return pairs
    if field is None:
        raise Invalid("invalid filter", {"filter": f"please choose a field for “{text[:60]}”"})
    if field.type not in (FieldType.CENTS, FieldType.INTEGER, FieldType.DATE) and field.name != "country":
        return pairs
    if op in ("contains", "starts"):  # the first operator of the form; for these fields it can only mean "is"
        if field.name == "country" and len(text) < 3:
            return pairs
        pairs, op = [pair for pair in pairs if pair[0] != f"{field.name}.{op}"], "eq"
    try:
        value = parse_text(replace(field, minimum=0, maximum=10**15), text, record_forms.writing_of(texts))
    except InvalidValue as error:
        raise Invalid("invalid filter", {field.title: f"“{text[:60]}” {error}"}) from None
    name = f"{field.name}.{op}"
    return [*(pair for pair in pairs if pair[0] != name), (name, str(value))]


def presets(kind: RecordType, me: UUID | None) -> list[tuple[str, Pairs]]:
    """The built-in views with their filters. Views with `_ME` are left out if ``me`` is None."""
    return [
        (name, [(field, str(me) if text == _ME else text) for field, text in pairs])
        for name, pairs in PRESETS.get(kind.name, ())
        if me is not None or all(text != _ME for _, text in pairs)
    ]


def address(path: str, pairs: Pairs, **changes: str | None) -> str:
    """Build a URL. ``changes`` replaces parameters; None removes one."""
    left = [(name, text) for name, text in pairs if name not in changes]
    left += [(name, text) for name, text in changes.items() if text is not None]
    return f"{path}?{urlencode(left)}" if left else path


def pager(path: str, pairs: Pairs, prev: str | None, following: str | None) -> dict[str, str]:
    """The links for the pager of parts.html. A link is empty if there is no such page."""
    return {
        "first_page": address(path, pairs) if prev else "",
        "prev_page": address(path, pairs, before=prev) if prev else "",
        "next_page": address(path, pairs, after=following) if following else "",
    }


def chips(kind: RecordType, path: str, pairs: Pairs, titles: Titles) -> list[Chip]:
    made = []
    for name, text in pairs:
        if name in ("sort", "limit", "q", "view", "columns"):
            continue
        field_name, _, op = name.partition(".")
        field = kind.field(field_name)
        if field is None:
            continue
        made.append(
            Chip(
                f"{field.title} {_describe_filter(kind, field, op or 'eq', text, titles)}",
                address(path, [p for p in pairs if p[0] != name]),
            )
        )
    return made


def _describe_filter(kind: RecordType, field: Field, op: str, text: str, titles: Titles) -> str:
    if op == "empty":
        return "is empty" if text == "true" else "is not empty"
    values = [_value(kind, field, part, titles) for part in (text.split(",") if op == "in" else [text])]
    sign = {"in": "is", "eq": "is", "ge": "≥", "le": "≤", "gt": ">", "lt": "<"}.get(op, OPS.get(op, op))
    return f"{sign} {' or '.join(values)}"


def _value(kind: RecordType, field: Field, text: str, titles: Titles) -> str:
    try:
        if field.type is FieldType.BOOLEAN:
            return "yes" if text == "true" else "no"
        return str(readable(kind, field.name, text, titles))
    except ValueError:
        return text


def sortable(kind: RecordType, column: str) -> bool:
    return kind.name not in SORTED or column in SORTED[kind.name]


def settable(kind: RecordType) -> list[Field]:
    """The fields that a bulk edit can set: those with a list of choices, booleans and dates."""
    return [
        field
        for field in kind.fields
        if not field.kept
        and (
            field.type in (FieldType.BOOLEAN, FieldType.DATE)
            or (field.type is FieldType.CHOICE and field.name != "record_kind")
            or field.name == "priority"
            or (field.type is FieldType.ID and field.refers in ("users", "teams"))
        )
    ]


def filterable(kind: RecordType) -> list[Field]:
    """The fields with a control of their own in the filter form. `comparable` lists the others."""
    return [
        field
        for field in kind.fields
        if field.name != "record_kind"
        and (
            field.type in (FieldType.CHOICE, FieldType.BOOLEAN)
            or field.name == "priority"
            or (field.type is FieldType.ID and field.refers in ("users", "teams"))
        )
    ]


def comparable(kind: RecordType) -> list[Field]:
    """The fields offered under "Another field" in the filter form."""
    return [
        field
        for field in kind.fields
        if field.type in (FieldType.TEXT, FieldType.EMAIL, FieldType.INTEGER, FieldType.CENTS, FieldType.DATE)
        and field.name != "priority"
    ]


def cell_class(field: Field, value: object) -> str:
    """How a cell uses its width (lists.css). A long text may break anywhere, so that it cannot widen the table."""
    if field.type in (FieldType.CENTS, FieldType.INTEGER):
        return "" if field.name == "priority" else "number one-line"
    if field.type in (FieldType.TIME, FieldType.DATE):
        return "one-line"
    if not value:
        return ""
    if field.type in (FieldType.TEXT, FieldType.LONG):
        return "wraps" if len(str(value)) > (20 if field.name == "phone" else 12) else "one-line"
    if field.type is FieldType.EMAIL:
        return "wraps address"
    return "wraps" if field.type is FieldType.ID and field.refers != "users" else ""

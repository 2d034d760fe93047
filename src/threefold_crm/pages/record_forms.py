"""Converts records to the texts of form fields, and submitted texts back to values. Pure.

An edit form carries the original texts of its fields (`was`). Only the fields that the user changed are updated. If
another user has changed the record in the meantime, the page shows both versions of each conflicting field.

A form says when and where its texts were typed, so that "tomorrow" means the day after the user typed it. typed.js adds
the fields `typed_zone` and `typed_at` to every form with a date. They travel with the form, also through the outbox and
through a deferred request.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.time_text import read_moment
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.field_validation import Writing, parse_text
from threefold_crm.model.record_types import CASES, Field, FieldType, RecordType
from threefold_crm.model.written_numbers import read_amount
from threefold_crm.pages.formatting import amount, instant

TYPING_FIELDS: Final = ("typed_zone", "typed_at")


Texts = dict[str, str]
_MAX_WAS: Final = 100_000  # characters of `was`; the CRM's own forms stay below this
# Fields of a case that have their own controls on its page, because other fields change with them.
_OWN_CONTROLS: Final = frozenset({"status", "assignee_id", "team_id", "watchers", "satisfaction"})
_NOT_IN_NEW_FORM: Final = frozenset({"status", "watchers", "satisfaction"})


def writing_of(texts: Mapping[str, str], *, past: bool = False) -> Writing:
    """Read from a form when and in which time zone it was typed, so that its dates can be interpreted.

    Without a valid zone and time, only dates with a year and times with a zone can be read.
    """
    try:
        name = texts.get("typed_zone", "")
        at = read_moment(texts.get("typed_at", "")[:40])
        now: datetime | None = at.astimezone(UTC if name == "UTC" else ZoneInfo(name[:64]))
    except (BadInput, ZoneInfoNotFoundError, ValueError, OSError, OverflowError):
        now = None
    return Writing(now=now if now and 2000 <= now.year <= 3000 else None, past=past)


def editable(kind: RecordType, *, new: bool = False) -> list[Field]:
    """The fields in the form of a record type, in order."""
    excluded = _NOT_IN_NEW_FORM if new else _OWN_CONTROLS
    return [field for field in kind.fields if not field.kept and not (kind.name in CASES and field.name in excluded)]


def text_of(field: Field, value: Any) -> str:
    if value is None:
        return ""
    if field.type is FieldType.CENTS:
        return amount(value)
    if field.type is FieldType.TIME:
        return instant(value)
    if field.type is FieldType.BOOLEAN:
        return "true" if value else ""
    if field.type in (FieldType.IDS, FieldType.PHONES):
        return ("," if field.type is FieldType.IDS else "\n").join(map(str, value))
    return str(value)


def texts_of(fields: Iterable[Field], row: Mapping[str, Any]) -> Texts:
    return {field.name: text_of(field, row.get(field.name)) for field in fields}


def value_of(field: Field, texts: Mapping[str, str]) -> Any:
    """Parse one field of a submitted form. Raises ValueError with a message for the user."""
    text = texts.get(field.name, "")
    if not text.strip() and (field.required or unchosen(field, texts)):
        raise ValueError(_missing(field, unchosen(field, texts)))
    if field.type is FieldType.BOOLEAN:
        return text == "true"
    value = parse_text(field, text.replace("\r\n", "\n"), writing_of(texts))
    currency = texts.get("currency", "").strip().upper()
    if field.type is FieldType.CENTS and currency and not (typed := read_amount(text)).fits(currency):
        raise ValueError(f"is in {typed.currency}, but the currency is {currency}: change one of them")
    return value


def unchosen(field: Field, texts: Mapping[str, str]) -> str:
    """The name that was typed into the field's picker, if no record was chosen for it."""
    return "" if texts.get(field.name) else texts.get(f"{field.name}.typed", "").strip()


def _missing(field: Field, typed: str) -> str:
    if field.type not in (FieldType.ID, FieldType.CHOICE):
        return "please fill in this field"
    title = field.title.lower()
    choose = f"please choose {'an' if title[0] in 'aeio' else 'a'} {title}"
    return f"{choose} from the list" if typed else choose


def values_of(fields: Iterable[Field], texts: Mapping[str, str], *, given: bool = False) -> dict[str, Any]:
    """Parse the submitted texts. Raises Invalid with one message per invalid field.

    ``given``: leave out empty fields, so that a new record gets its defaults.
    """
    values: dict[str, Any] = {}
    wrong: dict[str, str] = {}
    for field in fields:
        if given and not (field.required or texts.get(field.name, "").strip() or unchosen(field, texts)):
            continue
        try:
            values[field.name] = value_of(field, texts)
        except ValueError as error:
            wrong[field.name] = str(error)
    if wrong:
        raise Invalid("invalid fields", wrong, hint="correct the marked fields")
    return values


def packed(texts: Texts) -> str:
    return json.dumps(texts, ensure_ascii=False, separators=(",", ":"))


def unpacked(text: str) -> Texts:
    """Read the original texts from the form field `was`. Malformed input gives an empty mapping."""
    try:
        found = json.loads(text[:_MAX_WAS])
    except ValueError:
        return {}
    return {str(name): str(value) for name, value in found.items()} if isinstance(found, dict) else {}


def changed(fields: Iterable[Field], typed: Mapping[str, str], was: Mapping[str, str]) -> list[Field]:
    """The fields that the user changed. Line endings are ignored, because browsers convert them."""
    return [
        field
        for field in fields
        if _normalized(typed.get(field.name, "")) != _normalized(was.get(field.name, "")) or unchosen(field, typed)
    ]


def _normalized(text: str) -> str:
    return text.replace("\r\n", "\n").strip()

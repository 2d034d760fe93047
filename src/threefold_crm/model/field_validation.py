"""Validates and normalises field values by the table of record types, from JSON and from plain text. Pure.

All fields are checked before an error is raised, so that one response names every invalid field. The result is what is
stored: text without surrounding white space, email addresses in lower case, UUIDs and times as Python objects.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any, Final
from uuid import UUID

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.time_text import read_moment
from threefold_crm.model import written_dates, written_numbers, written_values
from threefold_crm.model.crm_errors import Invalid, InvalidValue
from threefold_crm.model.record_types import PHONE, Field, FieldType, RecordType

_CONTROL: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")
_UPPER_CASE_FIELDS: Final = ("currency", "country")  # in capitals
_TEXT_TYPES: Final = (FieldType.TEXT, FieldType.LONG, FieldType.EMAIL)
_TEXT_READERS: Final = {"phone": written_values.read_phone, "country": written_values.read_country}


@dataclass(frozen=True, slots=True)
class Writing:
    """What is known about how a text was written.

    ``decimal``: the decimal mark, "." or ",". ``order``: "dmy" or "mdy". ``now``: when it was written, in the writer's
    time zone; without it, a date needs a year and a time needs a zone. ``past``: "Friday" means the latest Friday.
    """

    decimal: str = ""
    order: str = ""
    now: datetime | None = None
    past: bool = False


_UNKNOWN_WRITING: Final = Writing()


def validate_new(kind: RecordType, values: Mapping[str, Any]) -> dict[str, Any]:
    """Validate the values of a new record and add the defaults of all missing fields. The caller may set ``id``."""
    clean, problems = _validate_fields(kind, values, {"id"})
    for field in kind.fields:
        if field.name in clean or field.name in problems or field.kept:
            continue
        if field.required:
            problems[field.name] = "is required"
        else:
            clean[field.name] = list(field.default) if isinstance(field.default, tuple) else field.default
    if clean.get("other_phones") and not clean.get("phone"):
        clean["phone"] = clean["other_phones"].pop(0)
    return _validate_combinations(kind, clean, clean, problems)


def validate_change(kind: RecordType, changes: Mapping[str, Any], row: Mapping[str, Any]) -> dict[str, Any]:
    """Validate a change to ``row``; the result has the changed fields only."""
    clean, problems = _validate_fields(kind, changes, set())
    return _validate_combinations(kind, clean, {**row, **clean}, problems)


def _validate_fields(
    kind: RecordType, values: Mapping[str, Any], settable: set[str]
) -> tuple[dict[str, Any], dict[str, str]]:
    """The valid values and the problems, by field. ``settable``: service-maintained fields that are accepted here."""
    clean: dict[str, Any] = {}
    problems: dict[str, str] = {}
    for name, value in values.items():
        field = kind.field(name)
        if field is None:
            problems[name[:60]] = "unknown field"
        elif field.kept and name not in settable:
            problems[name] = "is read-only: the CRM sets it"
        else:
            try:
                clean[name] = validate_value(field, value)
            except ValueError as error:
                problems[name] = str(error)
    return clean, problems


def _validate_combinations(
    kind: RecordType, clean: dict[str, Any], record: Mapping[str, Any], problems: dict[str, str]
) -> dict[str, Any]:
    """Check fields that depend on each other. ``record``: all values that the record will have.

    Returns ``clean``; raises Invalid if there are any problems.
    """
    if (
        kind.name == "users"
        and not problems
        and (record["role"] == "customer") != (record.get("contact_id") is not None)
    ):
        problems["contact_id"] = "is required for customers and not allowed for other roles"
    if kind.name == "interactions" and record.get("query_id") and record.get("request_id"):
        problems["request_id"] = "cannot be combined with query_id: an interaction belongs to one issue"
    if (record.get("channel"), record.get("direction"), record.get("internal")) == ("note", "out", False):
        clean["internal"] = True  # customers read no notes, so a note is no answer
    if kind.name == "tasks" and (record.get("record_kind") is None) != (record.get("record_id") is None):
        problems["record_id"] = "must be set together with record_kind"
    if len(record.get("country") or "") == 1 and "country" in kind_fields(kind):
        problems.setdefault("country", "must be a two-letter code")
    if problems:
        raise Invalid("invalid fields", problems, hint="see `fields` for each field")
    return clean


def kind_fields(kind: RecordType) -> frozenset[str]:
    return frozenset(field.name for field in kind.fields)


def nullable(field: Field) -> bool:
    """Whether the field can be null. The columns of all other fields are NOT NULL."""
    if field.kept:
        return field.name not in ("id", "version", "created_at", "updated_at", "paused_seconds", "number")
    return not field.required and field.default is None


def validate_value(field: Field, value: object) -> Any:
    """The value as it is stored. Raises InvalidValue if it is invalid."""
    if value is None or (value == "" and field.type not in _TEXT_TYPES):
        if not nullable(field):
            raise InvalidValue("is required" if field.required else "cannot be empty")
        return None
    return _VALIDATORS[field.type](field, value)


def parse_text(field: Field, text: str, writing: Writing = _UNKNOWN_WRITING) -> Any:
    """Like `validate_value`, for text from a form, a CSV file or a query string. Empty text means no value."""
    text = text.strip() if field.type is not FieldType.LONG else text
    return validate_value(field, _read(field, text, writing))


def _read(field: Field, text: str, writing: Writing) -> object:
    if field.type is FieldType.BOOLEAN:
        return written_values.read_yes_no(text)
    if field.type is FieldType.IDS:
        return [part for part in re.split(r"[,;\s]+", text) if part]
    if field.type is FieldType.PHONES:
        return written_values.read_phones(text, field.maximum)
    if not text:
        return text
    if field.type is FieldType.EMAIL:
        return written_values.read_email(text)
    if field.type is FieldType.TEXT and field.name in _TEXT_READERS:
        return _TEXT_READERS[field.name](text)
    return _read_number_or_time(field, text, writing)


def _read_number_or_time(field: Field, text: str, writing: Writing) -> object:
    if field.type is FieldType.INTEGER:
        return written_numbers.read_whole(text, writing.decimal)
    if field.type is FieldType.CENTS:
        cents = written_numbers.read_amount(text, writing.decimal).cents
        if not field.minimum <= cents <= field.maximum:
            raise InvalidValue("cannot be negative" if cents < 0 else f"must be at most {field.maximum // 100:,}.00")
        return cents
    if field.type is FieldType.DATE:
        today = writing.now.date() if writing.now else None
        return written_dates.read_date(text, today, order=writing.order, past=writing.past)
    if field.type is FieldType.TIME and writing.now:
        return written_dates.read_time(text, writing.now, order=writing.order, past=writing.past)
    return text


def _a_text(field: Field, value: object) -> str:
    if not isinstance(value, str):
        raise InvalidValue("must be text")
    if field.type is not FieldType.LONG:
        value = value.strip()
        if "\n" in value or "\r" in value:
            raise InvalidValue("must be a single line")
    if _CONTROL.search(value):
        raise InvalidValue("contains a control character")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise InvalidValue("contains an invalid Unicode character") from None
    if field.required and not value.strip():
        raise InvalidValue("is required")
    if field.name == "currency" and value.upper() not in written_numbers.currency_codes():
        raise InvalidValue("must be the code of a currency, such as EUR" if value else "is required")
    if len(value) > field.maximum:
        raise InvalidValue(f"is longer than {field.maximum} characters")
    if value and len(value) < field.minimum:
        raise InvalidValue(f"must have at least {field.minimum} characters")
    return value.upper() if field.name in _UPPER_CASE_FIELDS else value


def _an_email(field: Field, value: object) -> str:
    text = written_values.visible(_a_text(field, value)).lower()
    if (text or field.required) and not written_values.EMAIL.fullmatch(text):
        raise InvalidValue("must be an email address")
    return text


def _a_number(field: Field, value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidValue("must be a whole number")
    if not field.minimum <= value <= _max_value(field):
        raise InvalidValue(f"must be from {field.minimum} to {_max_value(field)}")
    return value


def _max_value(field: Field) -> int:
    """Return the largest number that a field accepts.

    `maximum` does not apply to service-maintained numbers: there it is the default, which is meant for text.
    """
    return 2**31 - 1 if field.kept else field.maximum


def _a_boolean(_: Field, value: object) -> bool:
    if not isinstance(value, bool):
        raise InvalidValue("must be true or false")
    return value


def _an_id(_: Field, value: object) -> UUID:
    if isinstance(value, UUID):
        return value
    if isinstance(value, str) and len(value) == 36 and value.count("-") == 4:
        try:
            return UUID(value)
        except ValueError:
            pass
    raise InvalidValue("must be an id like 0199a3c2-7d10-7f3a-9c55-2f6f0d8a4b11")


def _ids(field: Field, value: object) -> list[UUID]:
    if not isinstance(value, (list, tuple)):
        raise InvalidValue("must be a list of ids")
    if len(value) > field.maximum:
        raise InvalidValue(f"has more than {field.maximum} entries")
    return list(dict.fromkeys(_an_id(field, each) for each in value))


def _phones(field: Field, value: object) -> list[str]:
    if not isinstance(value, (list, tuple)):
        raise InvalidValue("must be a list of telephone numbers")
    if len(value) > field.maximum:
        raise InvalidValue(f"has more than {field.maximum} numbers")
    try:
        return list(dict.fromkeys(filter(None, (_a_text(PHONE, each) for each in value))))
    except InvalidValue as error:
        raise InvalidValue(f"has a number that {error}") from None


def _a_choice(field: Field, value: object) -> str:
    if value not in field.choices:
        raise InvalidValue(f"must be one of {', '.join(field.choices)}")
    return str(value)


def _a_time(_: Field, value: object) -> datetime:
    try:
        time = read_moment(value) if isinstance(value, str) else value
    except BadInput:
        time = None
    if not isinstance(time, datetime) or time.tzinfo is None or not 1900 <= time.year <= 9000:
        raise InvalidValue("must be a time with a time zone, like 2026-11-24T15:00:00Z")
    return time.astimezone(UTC)


def _a_date(_: Field, value: object) -> date:
    try:
        day = date.fromisoformat(value) if isinstance(value, str) else value
    except ValueError:
        day = None
    if not isinstance(day, date) or isinstance(day, datetime) or not 1900 <= day.year <= 9000:
        raise InvalidValue("must be a date like 2026-11-24")
    return day


_VALIDATORS: Final = {
    FieldType.TEXT: _a_text,
    FieldType.LONG: _a_text,
    FieldType.EMAIL: _an_email,
    FieldType.INTEGER: _a_number,
    FieldType.CENTS: _a_number,
    FieldType.BOOLEAN: _a_boolean,
    FieldType.ID: _an_id,
    FieldType.IDS: _ids,
    FieldType.PHONES: _phones,
    FieldType.CHOICE: _a_choice,
    FieldType.TIME: _a_time,
    FieldType.DATE: _a_date,
}

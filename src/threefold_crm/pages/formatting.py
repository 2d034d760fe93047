"""How pages show values: the template filters for money, times, names and states, and the fields of a record. Pure.

Times are formatted in UTC; times.js converts them to the reader's time zone. `readable` gives the text of a value for
the history and for comparisons.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from datetime import UTC, date, datetime
from typing import Any, Final
from uuid import UUID

from threefold.kernel.output.words import size
from threefold_crm.model import opt_outs, phone_numbers
from threefold_crm.model.phone_numbers import dialled, is_one_number
from threefold_crm.model.record_types import CASES, PRIORITIES, Field, FieldType, RecordType, list_name
from threefold_crm.model.written_numbers import money

_TONES: Final = {
    "new": "blue",
    "open": "violet",
    "assigned": "violet",
    "in progress": "violet",
    "waiting": "amber",
    "answered": "green",
    "done": "green",
    "won": "green",
    "closed": "grey",
    "cancelled": "grey",
    "lost": "grey",
    "lead": "blue",
    "qualified": "blue",
    "proposal": "violet",
    "negotiation": "amber",
    "urgent": "red",
    "revoked": "red",
}
_COLOURS: Final = ("blue", "violet", "amber", "green", "red", "accent", "grey")

Titles = Mapping[UUID, str]


def amount(cents: int | None) -> str:
    """The text of an amount in a form field: ``1299.99``."""
    if cents is None:
        return ""
    sign = "-" if cents < 0 else ""
    return f"{sign}{abs(cents) // 100}.{abs(cents) % 100:02d}"


def capped(count: int, limit: int) -> str:
    """The text of a count that stops at ``limit``: ``99+`` for 100 of 100."""
    return str(count) if count < limit else f"{limit - 1}+"


def instant(at: datetime | date | str | None) -> str:
    """ISO 8601 in UTC, for attributes that scripts read."""
    if at is None:
        return ""
    if isinstance(at, datetime):
        return at.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
    return str(at)


def plain_time(at: datetime | date | None) -> str:
    """The readable text in UTC, for browsers without scripts."""
    if at is None:
        return ""
    if isinstance(at, datetime):
        return f"{at.astimezone(UTC):%-d %b %Y, %H:%M} UTC"
    return f"{at:%-d %b %Y}"


def tone(value: str | None) -> str:
    """The name of the colour for a state."""
    return _TONES.get(str(value or "").lower(), "grey")


def priority(number: int | None) -> str:
    return PRIORITIES.get(number or 3, "normal").capitalize()


def initials(name: str | None) -> str:
    words = [word for word in str(name or "?").split() if word[0].isalnum()] or ["?"]
    return (words[0][0] + (words[-1][0] if len(words) > 1 else "")).upper()


def colour_of(name: str | None) -> str:
    """The colour of a name. It is the same on every page."""
    return _COLOURS[zlib.crc32(str(name or "").encode()) % len(_COLOURS)]


FILTERS: Final[dict[str, Any]] = {
    "money": money,
    "instant": instant,
    "plain_time": plain_time,
    "tone": tone,
    "priority": priority,
    "dialled": dialled,
    "is_one_number": is_one_number,
    "initials": initials,
    "colour_of": colour_of,
    "bytes_size": size,
}


def shown_fields(kind: RecordType) -> list[Field]:
    """The fields under "Details" on a record's page.

    Left out are internal fields, the clocks, and fields that the page shows elsewhere.
    """
    hidden = {"first_response_due_at", "first_responded_at", "resolution_due_at", "resolved_at", "paused_at"}
    hidden |= {"paused_seconds", "body", "subject", "status", "priority", "record_kind", kind.title}
    if kind.name in CASES:  # the page shows these in other sections
        hidden |= {"assignee_id", "team_id", "watchers", "satisfaction", "merged_into_id", "number"}
    return [
        each for each in kind.fields if each.name not in hidden or (each.name == "body" and kind.name == "products")
    ]


def readable(kind: RecordType, name: str, value: Any, titles: Titles) -> Any:
    """A value as text for the history and for filters, where no template formats the field."""
    field = kind.field(name)
    if value in (None, "", [], ()):
        return ""
    if field is None:
        return str(value)
    if field.type in (FieldType.ID, FieldType.IDS):
        several = value if isinstance(value, list | tuple) else [value]
        return ", ".join(
            titles.get(_uuid(one), "a former user" if field.refers == "users" else str(one)[:8]) for one in several
        )
    if field.type is FieldType.BOOLEAN:
        return "yes" if value else "no"
    if field.type is FieldType.CENTS:
        return f"{int(value) // 100:,}.{int(value) % 100:02d}"
    if field.name in opt_outs.SOURCE_FIELDS.values():
        return f"import {value[-6:]}" if opt_outs.is_from_import(value) else value  # the end of its id
    if field.name == "priority":
        return PRIORITIES.get(int(value), value)
    if field.name == "record_kind":
        value = list_name(value)
    return phone_numbers.SEPARATOR.join(value) if isinstance(value, list) else value


def author_without_name(entry: Mapping[str, Any]) -> str:
    """The author of a log entry that has no user name. The CRM's own changes have a reason; SQL changes have none."""
    if entry["actor"]:
        return "Unknown user"
    return "The system" if entry["reason"] else "Direct database change"


def _uuid(value: Any) -> UUID:
    return value if isinstance(value, UUID) else UUID(str(value))

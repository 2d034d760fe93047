"""The fields that a record's page shows, and the text of a value for history and comparisons.

Pure.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from uuid import UUID

from threefold_crm.model import opt_outs, phone_numbers
from threefold_crm.model.record_types import CASES, PRIORITIES, Field, FieldType, RecordType, list_name

Titles = Mapping[UUID, str]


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

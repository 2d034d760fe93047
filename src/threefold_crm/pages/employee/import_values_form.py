"""Prepares and reads two parts of an import's page: the meanings of values, and the finished records.

The select ``mean.<column>.<value>`` has the position of the column, and that of the value in the column's counts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from threefold_crm.datalog import history
from threefold_crm.exchange import import_choices, import_kinds, import_rules, imports, value_counts, value_questions
from threefold_crm.exchange.value_counts import NOTHING
from threefold_crm.exchange.value_questions import ValueColumn
from threefold_crm.model import opt_outs
from threefold_crm.model.record_types import RECORD_TYPES, FieldType, RecordType
from threefold_crm.request_context import Connection, Row

_NAMED_VALUES: Final = {
    value_counts.EMPTY: "An empty cell",
    value_counts.DATE: "Any date",
    value_counts.OTHER: "Any other value",
}
_VERDICTS: Final = {"create": "New", "update": "Updated", "skip": "Exists; gets only the opt-out"}
# These fields are shown also if they are empty, so that a missing value is seen.
_ALWAYS_SHOWN: Final = ("email", "phone", "account_id", "contact_id", "close_on")


async def context(connection: Connection, row: Row, sent: Mapping[str, str]) -> dict[str, Any]:
    """Return the template's values for an import that is not finished. ``sent``: a form that was refused."""
    columns = [] if import_kinds.is_refused_kind(row) else await _value_columns(connection, row)
    kind = RECORD_TYPES[row["kind"]]
    return {
        "asked_columns": [each for each in columns if each.is_asked],
        "other_columns": [each for each in columns if not each.is_asked],
        "has_open_values": bool(import_kinds.open_values(row)),
        "meaning_labels": value_questions.MEANINGS,
        "named_values": _NAMED_VALUES,
        "sent": sent,
        "records": [_finished(kind, each) for each in await imports.finished_records(connection, row["id"])],
    }


async def _value_columns(connection: Connection, row: Row) -> list[ValueColumn]:
    survey = await import_choices.with_remembered(connection, await import_choices.survey_of(connection, row))
    return await asyncio.to_thread(value_questions.value_columns, survey)


def _finished(kind: RecordType, record: Row) -> dict[str, Any]:
    """Prepare a record for the macros of values.html. A linked record has only its name, because it may not exist."""
    names = {field.name for field in kind.fields if field.type is FieldType.ID}
    values = history.python_values(kind, {name: each for name, each in record["values"].items() if name not in names})
    values = record["values"] | values
    hidden = (kind.title, *opt_outs.SOURCE_FIELDS.values())
    fields = [
        field
        for field in (*kind.fields, kind.field("created_at"))
        if field
        and field.name in values
        and field.name not in hidden
        and (values[field.name] or field.name in _ALWAYS_SHOWN or field.type is FieldType.CENTS)
    ]
    return {"row": record["row"], "verdict": _VERDICTS[record["verdict"]], "record": values, "fields": fields}


async def meanings(connection: Connection, row: Row, texts: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the meanings that a form gives, by the label of the column and the value."""
    if texts.get("kind", row["kind"]) != row["kind"] or not any(name.startswith("mean.") for name in texts):
        return {}
    found = {}
    for column in await _value_columns(connection, row):
        chosen = {
            each.value: meaning
            for place, each in enumerate(column.values)
            if (meaning := texts.get(f"mean.{column.at}.{place}"))
        }
        old = row["columns"][column.at]["field"]
        new = texts.get(f"map.{column.at}", old)
        says_something = bool(set(chosen.values()) - {NOTHING})
        if new == old or (new in import_rules.OPT_OUTS and not old and says_something):
            found[column.column] = chosen
    return found

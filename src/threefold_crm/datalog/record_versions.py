"""Reconstructs earlier versions of a record from its current row and its log entries.

Each log entry has the old and the new values of a change. Starting with the current state, the entries are undone one
by one, back to the state in which the record was created. At each step the new values must match the state. If they do
not, the record or the log was changed outside the CRM.
 Pure.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from datetime import date, datetime
from typing import Any
from uuid import UUID

from threefold.kernel.errors import Damaged, NotFound
from threefold_crm.model.record_types import COMMON_FIELDS, FieldType, RecordType

Values = dict[str, Any]  # in their JSON form
LogEntry = Mapping[str, Any]  # a row of crm.log; `changes` decoded

_ENTRY_COLUMNS = {field.name for field in COMMON_FIELDS} - {"deleted_at"}  # these are columns of the entry itself


def last_state(columns: Sequence[str], row: Mapping[str, Any] | None, entries: Sequence[LogEntry]) -> Values:
    """The newest state: the row, or an empty state for a deleted record. ``entries``: newest first."""
    if row is not None:
        return {name: row[name] for name in columns}
    if not entries or entries[0]["op"] != "delete":
        raise Damaged("the record is missing, but its log has no deletion")
    return {**dict.fromkeys(columns), "version": entries[0]["version"]}


def walk_back(state: Mapping[str, Any], entry: LogEntry) -> Values:
    """The state before ``entry``. ``state`` is the state after it."""
    if state["version"] != entry["version"]:
        raise Damaged(f"the record has version {state['version']}, but its log has {entry['version']}")
    if entry["changes"] is None:
        raise NotFound("the earlier versions were erased")
    before = dict(state)
    for name, (old, new) in entry["changes"].items():
        if state.get(name) != new:
            raise Damaged(f"{name} does not have the value of version {entry['version']}")
        before[name] = old
    before["version"] = entry["version"] - 1
    return before


def at_version(state: Mapping[str, Any], entries: Iterable[LogEntry], version: int) -> Values:
    """The state at ``version``. ``entries``: newest first, at least down to ``version``."""
    found = dict(state)
    for entry in entries:
        if entry["version"] <= version:
            break
        found = walk_back(found, entry)
    return found


def created_texts(created: Mapping[str, Any]) -> Iterable[str]:
    """The possible texts for the digest of a create entry: the record in the format of row_to_json.

    The record may have got new columns since then. They are at the end, so each text leaves out one more of them.
    Such a column is null, false or an empty list, or it is the number that 044-issue-numbers.sql gave to an issue.
    """
    values = dict(created)
    while True:
        yield json.dumps(values, ensure_ascii=False, separators=(",", ":"))
        last = next(reversed(values), None)
        if last is None or (values.pop(last) not in (None, False, []) and last != "number"):
            return


def readable_changes(
    kind: RecordType, entry: LogEntry, created: Mapping[str, Any] | None
) -> dict[str, list[Any]] | None:
    """The changes of an entry as {field: [old, new]}, without internal fields.

    ``created``: the first state of the record, for its create entry.
    """
    if entry["op"] == "create":
        if created is None:
            return None
        defaults = {field.name: field.default for field in kind.fields}
        return {
            name: [None, value]
            for name, value in created.items()
            if name in defaults and value not in (None, "", [], defaults[name])
        }
    if entry["changes"] is None:
        return None
    return {name: list(change) for name, change in entry["changes"].items() if name not in _ENTRY_COLUMNS}


def python_values(kind: RecordType, values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert values from their JSON form to the Python types of a database row."""
    types = {field.name: field.type for field in (*COMMON_FIELDS, *kind.fields)}
    return {name: _typed(types[name], value) for name, value in values.items() if name in types}


def _typed(kind: FieldType, value: Any) -> Any:
    if value is None:
        return None
    if kind is FieldType.ID:
        return UUID(value)
    if kind is FieldType.IDS:
        return [UUID(each) for each in value]
    if kind is FieldType.TIME:
        return datetime.fromisoformat(value)
    if kind is FieldType.DATE:
        return date.fromisoformat(value)
    return value

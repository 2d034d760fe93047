"""Applies a user's choices to an import that is not finished: its record type, columns, options and answers.

For value_questions.py, the counted values of the import's file and the answers of users are stored. The answers of an
import are remembered when it is imported, and dropped when it is undone: they may be the reason for the undo.
"""

from __future__ import annotations

import asyncio
import io
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import IO, Any, Final
from uuid import UUID

from threefold_crm.clocks import policies
from threefold_crm.exchange import (
    csv_reading,
    file_reading,
    import_files,
    import_kinds,
    import_rules,
    value_counts,
    value_questions,
)
from threefold_crm.exchange.column_mapping import CHOSEN, Column
from threefold_crm.exchange.csv_reading import CsvSheet
from threefold_crm.exchange.import_kinds import TICKETS
from threefold_crm.exchange.value_counts import Counts
from threefold_crm.exchange.value_questions import ValueSurvey
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.request_context import Connection, Row, Tx

KINDS: Final = ("contacts", "queries", "deals")  # the record types whose values can be asked about
_MAX_STAGES: Final = 150  # a file can hold many pipelines, each with its own stages
_REMEMBER: Final = """
    INSERT INTO crm.import_meanings (import_id, key, meaning)
    SELECT %s, * FROM unnest(%s::bytea[], %s::text[]) ORDER BY 2
    ON CONFLICT (key) DO UPDATE SET meaning = excluded.meaning, import_id = excluded.import_id
"""


async def survey_of(connection: Connection, row: Row) -> ValueSurvey:
    """Return the survey of an import, without remembered answers. Its counts are empty until `counted` has run."""
    cursor = await connection.execute("SELECT value_counts, answers FROM crm.imports WHERE id = %s", [row["id"]])
    stored = (await cursor.fetchall())[0]
    counts = [
        [(value, many) for value, many in column] for column in stored["value_counts"] or [[]] * len(row["header"])
    ]
    columns = [Column(**each) for each in row["columns"]]
    confirms_all = row["options"].get("confirm") == "all"
    return ValueSurvey(
        row["kind"], row["header"], columns, counts, row["source"], confirms_all, stored["answers"] or {}
    )


async def counted(connection: Connection, import_id: UUID, sheet: CsvSheet, survey: ValueSurvey) -> ValueSurvey:
    """Count the values of the whole file, unless an earlier check has."""
    if survey.kind not in KINDS or any(survey.counts):
        return survey
    with tempfile.TemporaryFile() as file:
        await import_files.load(connection, import_id, file)
        return replace(survey, counts=await asyncio.to_thread(_count, file, sheet, survey.kind))


def _count(file: IO[bytes], sheet: CsvSheet, kind: str) -> list[Counts]:
    rows = (row.cells for row in csv_reading.rows(file, sheet) if not row.passed and not row.error)
    return value_counts.count(sheet.header, rows, _MAX_STAGES if kind == "deals" else value_counts.MAX_VALUES)


async def with_remembered(connection: Connection, survey: ValueSurvey) -> ValueSurvey:
    keys = await asyncio.to_thread(value_questions.memory_keys, survey)
    cursor = await connection.execute("SELECT key, meaning FROM crm.import_meanings WHERE key = ANY(%s)", [keys])
    return replace(survey, remembered={bytes(row["key"]): row["meaning"] for row in await cursor.fetchall()})


async def remember_answers(tx: Tx, import_id: UUID, survey: ValueSurvey) -> None:
    if found := await asyncio.to_thread(value_questions.to_remember, survey):
        await tx.connection.execute(_REMEMBER, [import_id, list(found), list(found.values())])


async def forget_answers(tx: Tx, import_id: UUID) -> None:
    await tx.connection.execute("DELETE FROM crm.import_meanings WHERE import_id = %s", [import_id])


@dataclass(frozen=True, slots=True)
class ImportChoices:
    """Changes to how a file is read. What is omitted stays as it is.

    ``columns``: the field of each column; None keeps a column as it is. ``mapping``: the fields by column name.
    ``meanings``: by the label of a column, what each of its values means.
    """

    columns: Sequence[str | None] | None = None
    mapping: Mapping[str, str] | None = None
    duplicates: str | None = None
    options: Mapping[str, str] = field(default_factory=dict)
    kind: str | None = None
    meanings: Mapping[str, Mapping[str, str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Configured:
    """The result of applying a user's choices to an import.

    ``row`` is the import with the choices applied. ``changes`` holds the columns of that row that must be stored.
    """

    row: Row
    changes: dict[str, Any]
    survey: ValueSurvey


async def apply(tx: Tx, row: Row, choices: ImportChoices, *, reads_file: bool) -> Configured:
    """Apply choices to a locked import. ``reads_file``: also count the file's values, which can take long.

    This does not write the import's row: a lock on it would keep the progress of a long check from being stored.
    """
    if row["status"] in ("done", "cancelled"):
        raise Conflict(f"this import is {row['status']}", hint="upload the file again")
    changes = await _chosen_settings(tx, row, choices)
    chosen = {**row, **changes}
    survey = await survey_of(tx.connection, chosen)
    # The answers about a column end when it gets another field.
    old, new = fields_of(row), fields_of(chosen)
    same = {at: each for at, each in survey.answers.items() if old[int(at)] == new[int(at)]}
    survey = replace(survey, answers=same)
    if row["kind"] != chosen["kind"]:  # the record type also decides how many values are counted
        survey = replace(survey, answers={}, counts=[[] for _ in row["header"]])
    survey = replace(survey, answers=value_questions.checked_answers(survey, choices.meanings))
    if not import_kinds.is_refused_kind(chosen):
        if reads_file:
            survey = await counted(tx.connection, row["id"], sheet_of(row), survey)
        survey = await with_remembered(tx.connection, survey)
        survey = replace(survey, columns=await asyncio.to_thread(value_questions.with_consent_marked, survey))
    columns = await asyncio.to_thread(value_questions.value_columns, survey)
    changes |= stored_columns(row["header"], survey.columns) | {
        "value_counts": survey.counts,
        "answers": survey.answers,
    }
    changes["value_columns"] = [asdict(each) for each in columns if each.is_asked or survey.columns[each.at].field]
    return Configured({**row, **changes}, changes, survey)


async def _chosen_settings(tx: Tx, row: Row, choices: ImportChoices) -> dict[str, Any]:
    kind = RECORD_TYPES[choices.kind or row["kind"]]
    if kind.name == row["kind"]:
        columns = _chosen_columns(row, choices)
    else:
        permissions.check(tx.actor, permissions.Permission.BULK, kind.name)
        columns = await asyncio.to_thread(import_kinds.propose, kind, row["header"], await sample(tx.connection, row))
    duplicates = choices.duplicates or row["duplicates"]
    options = import_kinds.options_with_defaults({**row["options"], **choices.options})
    if kind.name == TICKETS and "zone" not in options:
        options["zone"] = (await policies.office_of(tx.connection)).zone
    import_kinds.check_mapping(kind, row["header"], [each.field for each in columns], duplicates)
    return {"kind": kind.name, "duplicates": duplicates, "options": options, **stored_columns(row["header"], columns)}


def _chosen_columns(row: Row, choices: ImportChoices) -> list[Column]:
    old = [Column(**each) for each in row["columns"]]
    chosen = choices.columns
    if chosen is None and choices.mapping is not None:
        chosen = import_rules.by_position(row["header"], choices.mapping, fields_of(row))
    if chosen is None:
        return old
    if len(chosen) != len(old):
        raise Invalid("invalid column mapping", {"columns": f"must have {len(old)} entries, one for each column"})
    newly_chosen = {target for column, target in zip(old, chosen, strict=True) if target and target != column.field}
    columns = []
    for column, target in zip(old, chosen, strict=True):
        if target is None:
            is_settled = column.question in newly_chosen and column.question not in (
                *import_rules.PHONES,
                *import_rules.CODES,
            )
            columns.append(Column("", CHOSEN) if is_settled else column)
        else:
            columns.append(column if target == column.field and not column.question else Column(target, CHOSEN))
    return columns


async def sample(connection: Connection, row: Row) -> list[list[str]]:
    """Return the first rows of an import's file."""
    start = await import_files.chunk(connection, row["id"], import_files.UPLOAD, 0)
    return await asyncio.to_thread(file_reading.sample, io.BytesIO(start), sheet_of(row))


def sheet_of(row: Row) -> CsvSheet:
    return CsvSheet(row["encoding"], row["delimiter"], tuple(row["header"]), row["header_row"])


def fields_of(row: Row) -> list[str]:
    return [column["field"] for column in row["columns"]]


def stored_columns(header: Sequence[str], columns: Sequence[Column]) -> dict[str, Any]:
    mapping = import_rules.by_name(header, [column.field for column in columns])
    return {"columns": [asdict(column) for column in columns], "mapping": mapping}

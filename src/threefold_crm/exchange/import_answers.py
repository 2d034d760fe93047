"""Stores what value_questions.py needs: the counted values of an import's file, and the answers of users.

The answers of an import are remembered when it is imported, and dropped when it is undone: they may be the reason for
the undo.
"""

from __future__ import annotations

import asyncio
import tempfile
from dataclasses import replace
from typing import IO, Final
from uuid import UUID

from threefold_crm.exchange import csv_reading, import_files, value_counts, value_questions
from threefold_crm.exchange.column_mapping import Column
from threefold_crm.exchange.csv_reading import Sheet
from threefold_crm.exchange.value_counts import Counts
from threefold_crm.exchange.value_questions import Survey
from threefold_crm.request_context import Connection, Row, Tx

KINDS: Final = ("contacts", "queries", "deals")  # the record types whose values can be asked about
_MAX_STAGES: Final = 150  # a file can hold many pipelines, each with its own stages
_REMEMBER: Final = """
    INSERT INTO crm.import_meanings (import_id, key, meaning)
    SELECT %s, * FROM unnest(%s::bytea[], %s::text[]) ORDER BY 2
    ON CONFLICT (key) DO UPDATE SET meaning = excluded.meaning, import_id = excluded.import_id
"""


async def survey_of(connection: Connection, row: Row) -> Survey:
    """Return the survey of an import, without remembered answers. Its counts are empty until `counted` has run."""
    cursor = await connection.execute("SELECT value_counts, answers FROM crm.imports WHERE id = %s", [row["id"]])
    stored = (await cursor.fetchall())[0]
    counts = [
        [(value, many) for value, many in column] for column in stored["value_counts"] or [[]] * len(row["header"])
    ]
    columns = [Column(**each) for each in row["columns"]]
    confirms_all = row["options"].get("confirm") == "all"
    return Survey(row["kind"], row["header"], columns, counts, row["source"], confirms_all, stored["answers"] or {})


async def counted(connection: Connection, import_id: UUID, sheet: Sheet, survey: Survey) -> Survey:
    """Count the values of the whole file, unless an earlier check has."""
    if survey.kind not in KINDS or any(survey.counts):
        return survey
    with tempfile.TemporaryFile() as file:
        await import_files.load(connection, import_id, file)
        return replace(survey, counts=await asyncio.to_thread(_count, file, sheet, survey.kind))


def _count(file: IO[bytes], sheet: Sheet, kind: str) -> list[Counts]:
    rows = (row.cells for row in csv_reading.rows(file, sheet) if not row.passed and not row.error)
    return value_counts.count(sheet.header, rows, _MAX_STAGES if kind == "deals" else value_counts.MAX_VALUES)


async def with_remembered(connection: Connection, survey: Survey) -> Survey:
    keys = await asyncio.to_thread(value_questions.memory_keys, survey)
    cursor = await connection.execute("SELECT key, meaning FROM crm.import_meanings WHERE key = ANY(%s)", [keys])
    return replace(survey, remembered={bytes(row["key"]): row["meaning"] for row in await cursor.fetchall()})


async def remember(tx: Tx, import_id: UUID, survey: Survey) -> None:
    if found := await asyncio.to_thread(value_questions.to_remember, survey):
        await tx.connection.execute(_REMEMBER, [import_id, list(found), list(found.values())])


async def forget(tx: Tx, import_id: UUID) -> None:
    await tx.connection.execute("DELETE FROM crm.import_meanings WHERE import_id = %s", [import_id])

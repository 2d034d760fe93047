"""Builds the report of a write within its transaction, so that examples show what the database really holds."""

from __future__ import annotations

import heapq
import re
from collections.abc import Callable
from typing import Any, Final

from threefold.features.undo.merge import DELETED, INSERTED, NO_COLUMNS, UPDATED, Columns, TablePlan
from threefold.features.undo.names import key_text
from threefold.features.undo.results import WRITES, ExampleRow, Outcome, TableReport, ValueChange
from threefold.features.undo.tables import TEXTS, shortened
from threefold.features.undo.write.live_rows import LiveRows
from threefold.features.undo.write.stage import Stage, among

_WRITTEN_EXAMPLES: Final = 3
_SKIPPED_EXAMPLES: Final = 20
_WITHOUT_EXAMPLES: Final = (Outcome.ERASED, Outcome.CREATED_KEPT, Outcome.ALREADY_BACK)
_NO_KEY: Final = "the table has no key, so a row that was edited since also looks deleted"
_NAME_COLUMN: Final = re.compile(r"name|title|subject", re.IGNORECASE)
_SECRET_COLUMN: Final = re.compile(r"pass|secret|token|hash|key", re.IGNORECASE)
_LONG_PREFIX: Final = 150  # values that begin with this many equal characters are shown from their difference
_CONTEXT: Final = 40
# The number of characters to skip in the values ``v``: a binary search for the length of their common prefix.
_SKIP: Final = f"""
    SELECT CASE WHEN v.b <> other AND left(v.b, {_LONG_PREFIX}) = left(other, {_LONG_PREFIX}) THEN (
        WITH RECURSIVE search (same, step) AS (
            SELECT 0, 1 << ceil(log(2, length(v.b)))::int
            UNION ALL SELECT same + step * (left(v.b, same + step) = left(other, same + step))::int, step / 2
            FROM search WHERE step > 0)
        SELECT max(same) - {_CONTEXT} FROM search) ELSE 0 END AS skip
    FROM (SELECT coalesce(nullif(v.live, v.b), v.a)) o (other) OFFSET 0"""


async def table_report(
    live: LiveRows, stage: Stage, plan: TablePlan, left: Columns, *, values: bool, limit: int | None = None
) -> TableReport:
    """Build the report on one table after its write: the number of rows with each outcome, and examples.

    ``left`` are the columns that were left to triggers. Examples are added only with ``values``, up to ``limit`` for
    each outcome.
    """
    examples = []
    for outcome in Outcome if values else ():
        number = limit or (_WRITTEN_EXAMPLES if outcome in WRITES else _SKIPPED_EXAMPLES)
        if outcome not in _WITHOUT_EXAMPLES and (rows := heapq.nsmallest(number, plan.outcomes[outcome])):
            await live.follow({stage: rows})
            found = await live.session.rows(_example_query(stage, rows))
            examples += [_example(stage, plan, each, outcome, left) for each in found]
    counts = {str(outcome): len(rows) for outcome, rows in plan.outcomes.items()}
    return TableReport(stage.table.name, left_to_triggers=tuple(sorted(left)), examples=tuple(examples), **counts)


def _example(stage: Stage, plan: TablePlan, found: tuple[Any, ...], outcome: Outcome, left: Columns) -> ExampleRow:
    """Build one sample row for the report of an undo: what the undo does with the row, and to which values.

    A column is left out if its old value, its value now and its value after the undo are equal. ``found`` is a result
    of `_example_query`, and ``left`` has the columns that are left to triggers.
    """
    row, kind, present, key, text, *lists = found
    written = plan.written.get(row, NO_COLUMNS)
    values = []
    for name, differs, before, after, current in zip(stage.writable, *(each or () for each in lists), strict=True):
        if outcome is Outcome.INSERTED_BACK:
            values.append(ValueChange(name, before, None, current if present else before))
        elif outcome is Outcome.REMOVED:
            values.append(ValueChange(name, None, after, None))
        elif kind != UPDATED or name in written or (differs and name not in left):
            values.append(ValueChange(name, before, after if name in written else current, current))
    obstacle = plan.obstacles.get(row)
    reason = obstacle.reason if obstacle and obstacle.outcome is outcome else ""
    return ExampleRow(
        key_text(key),
        outcome,
        _NO_KEY if outcome is Outcome.DELETED_SINCE and not stage.key else reason,
        tuple(each for each in values if not each.was == each.now == each.becomes),
        existed=kind != INSERTED,
        exists=kind != DELETED if outcome in WRITES else present,
        will_exist=outcome is not Outcome.REMOVED if outcome in WRITES else present,
        label=text or "",
    )


def _example_query(stage: Stage, rows: list[int]) -> str:
    """Return the query for the examples of a report: each row's key, label, and BEFORE, AFTER and live values."""
    key = ", ".join(map(stage.original, stage.key))
    sides = (
        f"ARRAY[{', '.join(map(side, stage.writable))}]::text[]" for side in (stage.before, stage.after, stage.live)
    )
    shown = ("v.b IS DISTINCT FROM v.a", *map(_excerpt, ("v.b", "v.a", "v.live")))
    return f"""SELECT s.n, s.kind, t.ctid IS NOT NULL, ARRAY[{key}]::text[], {label(stage, stage.live)}, lists.*
        FROM {stage.sql} s LEFT JOIN {stage.table.only} t ON {stage.match()}, LATERAL (
            SELECT {", ".join(f"array_agg({each} ORDER BY v.place)" for each in shown)}
            FROM unnest({", ".join(sides)}) WITH ORDINALITY v (b, a, live, place), LATERAL ({_SKIP}) d) lists
        WHERE {among(rows)} ORDER BY s.n"""


def _excerpt(text: str) -> str:
    """Return SQL that shortens a value for an example, so that the place where long values differ is visible.

    The prefix that the values share is skipped. A value that does not share it is shown from its beginning.
    """
    return f"""CASE WHEN d.skip > 0 AND left({text}, d.skip) = left(v.b, d.skip)
        THEN '...' || {shortened(f"substr({text}, d.skip + 1)")} ELSE {shortened(text)} END"""


def label(stage: Stage, other: Callable[[str], str]) -> str:
    """Return SQL for a text by which users recognise a row: a name, or else the first text column.

    Key columns and columns that look like secrets are not used. ``other`` is the side that is read where the stage has
    no old value.
    """
    texts = [name for name in stage.writable if stage.table.columns[name].type in TEXTS and name not in stage.key]
    texts = [name for name in texts if not _SECRET_COLUMN.search(name)]
    if not texts:
        return "NULL"
    name = next(filter(_NAME_COLUMN.search, texts), texts[0])
    return shortened(f"coalesce({stage.before(name)}, {other(name)}, {stage.after(name)})")

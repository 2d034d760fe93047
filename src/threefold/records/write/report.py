"""Builds the report of a write within its transaction, so that examples show what the database really holds."""

from __future__ import annotations

import heapq
from typing import Final

from threefold.records.merge import DELETED, INSERTED, NO_COLUMNS, UPDATED, Columns, TablePlan
from threefold.records.names import key_text
from threefold.records.results import WRITES, ExampleRow, Outcome, TableReport, ValueChange
from threefold.records.tables import shortened
from threefold.records.write.live_rows import LiveRows
from threefold.records.write.stage import Stage

_WRITTEN_EXAMPLES: Final = 3
_SKIPPED_EXAMPLES: Final = 20
_WITHOUT_EXAMPLES: Final = (Outcome.ERASED, Outcome.CREATED_KEPT, Outcome.ALREADY_BACK)
_NO_KEY: Final = "the table has no key, so a row that was edited since also looks deleted"


async def table_report(live: LiveRows, stage: Stage, plan: TablePlan, left: Columns, *, values: bool) -> TableReport:
    """``values``: add example rows."""
    examples = []
    for outcome in Outcome if values else ():
        if outcome not in _WITHOUT_EXAMPLES:
            limit = _WRITTEN_EXAMPLES if outcome in WRITES else _SKIPPED_EXAMPLES
            for row in heapq.nsmallest(limit, plan.outcomes[outcome]):
                examples += [await _example(live, stage, plan, row, outcome, left)]
    counts = {str(outcome): len(rows) for outcome, rows in plan.outcomes.items()}
    return TableReport(stage.table.name, left_to_triggers=tuple(sorted(left)), examples=tuple(examples), **counts)


async def _example(
    live: LiveRows, stage: Stage, plan: TablePlan, row: int, outcome: Outcome, left: Columns
) -> ExampleRow:
    await live.follow({stage: [row]})
    ((kind, present, key, *lists),) = await live.session.rows(_example_query(stage, row))
    written = plan.written.get(row, NO_COLUMNS)
    values = []
    for name, differs, before, after, current in zip(stage.writable, *lists, strict=True):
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
        tuple(values),
        existed=kind != INSERTED,
        exists=kind != DELETED if outcome in WRITES else present,
        will_exist=outcome is not Outcome.REMOVED if outcome in WRITES else present,
    )


def _example_query(stage: Stage, row: int) -> str:
    names = stage.writable
    key = ", ".join(map(stage.original, stage.key))
    differs = ", ".join(f"{stage.before(name)} IS DISTINCT FROM {stage.after(name)}" for name in names)
    sides = (", ".join(shortened(side(name)) for name in names) for side in (stage.before, stage.after, stage.live))
    return f"""SELECT s.kind, t.ctid IS NOT NULL, ARRAY[{key}]::text[], ARRAY[{differs}]::bool[],
               {", ".join(f"ARRAY[{side}]::text[]" for side in sides)}
        FROM {stage.sql} s LEFT JOIN {stage.table.only} t ON {stage.match()} WHERE s.n = {row}"""

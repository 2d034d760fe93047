"""Builds the report of a write within its transaction, so that examples show what the database really holds.

It names the rows of a transaction that an undo of chosen records leaves out. They may belong to the chosen records
without a foreign key, as attachments often do.

It also says what the write does to the time stamps and the history that an application keeps without triggers.
"""

from __future__ import annotations

import heapq
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from threefold.features.undo.merge import (
    AS_AFTER,
    DELETED,
    INSERTED,
    NO_COLUMNS,
    UPDATED,
    Columns,
    TablePlan,
    by_columns,
)
from threefold.features.undo.names import key_text
from threefold.features.undo.records_results import (
    WRITES,
    ExampleRow,
    LeftOutRow,
    LeftOutRows,
    RowOutcome,
    TableReport,
    ValueChange,
)
from threefold.features.undo.tables import TEXTS, shortened
from threefold.features.undo.write import statements
from threefold.features.undo.write.live_rows import LiveRows
from threefold.features.undo.write.stage import StageTable, among

_WRITTEN_EXAMPLES: Final = 3
_SKIPPED_EXAMPLES: Final = 20
_WITHOUT_EXAMPLES: Final = (RowOutcome.ERASED, RowOutcome.CREATED_KEPT, RowOutcome.ALREADY_BACK)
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

_CHANGES: Final = {DELETED: "deleted", UPDATED: "updated", INSERTED: "inserted"}
_LEFT_OUT_EXAMPLES: Final = 20

STAMP_NAME: Final = re.compile(r"updat|modif|(?<!ex)chang|edit(ed|_)|write_?date|stamp|version|revision", re.IGNORECASE)
_AUTHOR_NAME: Final = re.compile(r"(by|user|uid|_id)$", re.IGNORECASE)
_NAMED_COLUMNS: Final = 3


async def table_report(
    live: LiveRows, stage: StageTable, plan: TablePlan, left: Columns, *, values: bool, limit: int | None = None
) -> TableReport:
    """Build the report on one table after its write: the number of rows with each outcome, and examples.

    ``left`` are the columns that were left to triggers. Examples are added only with ``values``, up to ``limit`` for
    each outcome.
    """
    examples = []
    for outcome in RowOutcome if values else ():
        number = limit or (_WRITTEN_EXAMPLES if outcome in WRITES else _SKIPPED_EXAMPLES)
        if outcome not in _WITHOUT_EXAMPLES and (rows := heapq.nsmallest(number, plan.outcomes[outcome])):
            await live.follow({stage: rows})
            found = await live.session.rows(_example_query(stage, rows))
            examples += [_example(stage, plan, each, outcome, left) for each in found]
    counts = {str(outcome): len(rows) for outcome, rows in plan.outcomes.items()}
    return TableReport(stage.table.name, left_to_triggers=tuple(sorted(left)), examples=tuple(examples), **counts)


async def preview_code(live: LiveRows, plans: Mapping[StageTable, TablePlan]) -> str:
    """Return a short hash of the rows that a restore has written, and of the values that it has overwritten."""
    total = 0
    for stage, plan in plans.items():
        returned = (NO_COLUMNS, plan.outcomes[RowOutcome.INSERTED_BACK])
        for columns, rows in (returned, *by_columns(plan.written).items()):
            texts = statements.text_array([*map(stage.before, stage.places), *map(stage.after, sorted(columns))])
            query = f"SELECT sum(hashtextextended({texts}::text, 0)) FROM {stage.sql} s WHERE {among(rows)}"
            total += int(await live.session.value(query) or 0)
    return f"{total % 2**40:010x}"


def _example(
    stage: StageTable, plan: TablePlan, found: tuple[Any, ...], outcome: RowOutcome, left: Columns
) -> ExampleRow:
    """Build one sample row for the report of an undo: what the undo does with the row, and to which values.

    A column is left out if its old value, its value now and its value after the undo are equal. ``found`` is a result
    of `_example_query`, and ``left`` has the columns that are left to triggers.
    """
    row, kind, present, key, text, *lists = found
    written = plan.written.get(row, NO_COLUMNS)
    values = []
    for name, differs, before, after, current in zip(stage.writable, *(each or () for each in lists), strict=True):
        if outcome is RowOutcome.INSERTED_BACK:
            values.append(ValueChange(name, before, None, current if present else before))
        elif outcome is RowOutcome.REMOVED:
            values.append(ValueChange(name, None, after, None))
        elif kind != UPDATED or name in written or (differs and name not in left):
            values.append(ValueChange(name, before, after if name in written else current, current))
    obstacle = plan.obstacles.get(row)
    reason = obstacle.reason if obstacle and obstacle.outcome is outcome else ""
    return ExampleRow(
        key_text(key),
        outcome,
        _NO_KEY if outcome is RowOutcome.DELETED_SINCE and not stage.key else reason,
        tuple(each for each in values if not each.was == each.now == each.becomes),
        existed=kind != INSERTED,
        exists=kind != DELETED if outcome in WRITES else present,
        will_exist=outcome is not RowOutcome.REMOVED if outcome in WRITES else present,
        label=text or "",
    )


def _example_query(stage: StageTable, rows: list[int]) -> str:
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


def label(stage: StageTable, other: Callable[[str], str]) -> str:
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


async def left_out(live: LiveRows, stage: StageTable, limit: int | None) -> LeftOutRows | None:
    """Report the rows of one table that the user did not choose and that are still as the transaction left them.

    Returns None if there are none. Call it after the write, whose cascades and triggers may have set some rows back.
    """
    rows = stage.left_out - await _settled(live, stage)
    if not rows:
        return None
    counts, examples = {}, []
    for kind, change in _CHANGES.items():
        own = rows & stage.rows[kind]
        counts[change] = len(own)
        if own and stage.table.readable:
            found = await live.session.rows(_left_out_query(stage, heapq.nsmallest(limit or _LEFT_OUT_EXAMPLES, own)))
            examples += [LeftOutRow(change, key_text(key), text or "") for key, text in found]
    return LeftOutRows(stage.table.name, examples=tuple(examples), **counts)


async def _settled(live: LiveRows, stage: StageTable) -> set[int]:
    """Return the rows that were not chosen but need no mention, because they have changed since the transaction.

    Rows that cannot be compared are not among them.
    """
    settled: set[int] = set()
    reassigned = set[int]().union(*stage.reassigned.values())

    async def compare() -> None:
        """Compare the rows that were not chosen with the live rows, and collect those that have changed since."""
        as_after = f"""CASE s.kind WHEN '{UPDATED}' THEN strpos({statements.column_states(stage)}, '{AS_AFTER}') > 0
            WHEN '{DELETED}' THEN NOT ({statements.equals(stage, stage.writable, stage.before)}) ELSE true END"""
        found = await live.read(stage, stage.left_out, as_after)
        settled.update(row for row in stage.left_out - reassigned if not found.get(row, row in stage.rows[DELETED]))

    if stage.left_out and stage.key and stage.table.readable:
        await live.attempt(compare())  # the type of its key may have changed
    return settled


def _left_out_query(stage: StageTable, rows: list[int]) -> str:
    """Return the query for the key and the label of these rows, which the report shows as left out."""
    key = ", ".join(map(stage.original, stage.key))
    return f"SELECT ARRAY[{key}]::text[], {label(stage, stage.after)} FROM {stage.sql} s WHERE {among(rows)} ORDER BY n"


def application_notes(
    plans: Mapping[StageTable, TablePlan], left_to_triggers: Mapping[StageTable, Columns]
) -> list[str]:
    """Return a note that the application's own history and time stamps miss this write, or [] if nothing is written.

    The note is given for every write, because a history cannot be recognised. It names the columns that look like time
    stamps, and says whether they were set back or are unchanged.
    """
    written = {stage: plan for stage, plan in plans.items() if any(plan.outcomes[each] for each in WRITES)}
    if not written:
        return []
    old: list[str] = []
    kept: list[str] = []
    for stage, plan in written.items():
        set_back = NO_COLUMNS.union(*set(plan.written.values()))
        for name in _stamps(stage):
            if name in set_back or plan.outcomes[RowOutcome.INSERTED_BACK]:
                old.append(f"{stage.table.name}.{name}")
            elif plan.written and name not in left_to_triggers[stage]:
                kept.append(f"{stage.table.name}.{name}")
    details = [f"{what}: {_listed(names)}" for what, names in (("set back", old), ("unchanged", kept)) if names]
    named = f" ({'; '.join(details)})" if details else ""
    note = (
        f"the application does not see this write: its own history gets no entry, and its own time stamps do not "
        f"advance{named}. Exports and caches that rely on them can keep the wrong values"
    )
    return [note]


def _stamps(stage: StageTable) -> list[str]:
    """Return the time and number columns whose names suggest a mark of the last change, such as ``updated_at``.

    Columns that the table's triggers mention are omitted, and so are those that name an author.
    """
    triggers = " ".join(" ".join([each.source, *each.arguments]) for each in stage.table.triggers).lower()
    return [
        name
        for name in stage.writable
        if stage.table.columns[name].category in "DN" and STAMP_NAME.search(name)
        if not (_AUTHOR_NAME.search(name) or name.lower() in triggers)
    ]


def _listed(names: list[str]) -> str:
    """Join the first three column names for a note, and add how many more there are."""
    more = f" and {len(names) - _NAMED_COLUMNS} more" if len(names) > _NAMED_COLUMNS else ""
    return ", ".join(names[:_NAMED_COLUMNS]) + more

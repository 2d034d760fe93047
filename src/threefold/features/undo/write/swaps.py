"""Sets back unique values that rows have exchanged or shifted, so that each holds the old value of another.

PostgreSQL checks a unique index row by row, so the rows first get temporary values, within the same transaction.
"""

from __future__ import annotations

from itertools import product
from typing import Final

from psycopg import Rollback

from threefold.features.undo.merge import Columns, TablePlan, by_columns
from threefold.features.undo.results import Outcome
from threefold.features.undo.write import statements
from threefold.features.undo.write.live_rows import LiveRows, old_values
from threefold.features.undo.write.stage import Batch, Stage, among
from threefold.kernel.output.sql_text import identifier

_ATTEMPTS: Final = 5  # each leaves out the rows that failed in the one before


async def write_swapped(live: LiveRows, stage: Stage, plan: TablePlan) -> None:
    """Set back the rows of ``plan`` that block each other, because each holds the old unique value of another.

    For example, two rows have exchanged their positions 1 and 2, so neither can be updated first.
    """
    indexes = [frozenset(unique.columns) for unique in stage.table.uniques if set(unique.columns) <= set(stage.changed)]
    taken = {
        row: obstacle.columns if obstacle.columns in indexes else columns & obstacle.columns
        for row, columns in plan.to_update.items()
        if (obstacle := plan.obstacles.get(row)) and obstacle.outcome is Outcome.KEY_TAKEN
    }
    for columns, blocked in by_columns(taken).items():
        rows = await live.session.column(_in_each_others_way(stage, columns, blocked))
        for _ in range(_ATTEMPTS):
            if len(rows) < 2:
                break
            written = await _write_in_two_steps(live, stage, columns, rows)
            if len(written) == len(rows):
                for row in rows:
                    plan.mark_updated([row], columns & plan.to_update[row])
                break
            rows = written


def _in_each_others_way(stage: Stage, columns: Columns, rows: list[int]) -> str:
    """Return a query for those ``rows`` whose old value in ``columns`` is the new one of another, or the reverse."""
    before, after = (f"ARRAY[{', '.join(map(side, sorted(columns)))}]" for side in (stage.before, stage.after))
    return f"""WITH r AS (SELECT n, {before} AS old, {after} AS new FROM {stage.sql} s WHERE {among(rows)})
        SELECT n FROM r WHERE old IN (SELECT new FROM r) UNION SELECT n FROM r WHERE new IN (SELECT old FROM r)"""


async def _write_in_two_steps(live: LiveRows, stage: Stage, columns: Columns, rows: list[int]) -> list[int]:
    """Set back exchanged unique values, by first giving the rows temporary values and then their old ones.

    Returns the rows that can be written. Unless these are all of ``rows``, everything is rolled back.
    """
    written: list[int] = []
    parked: list[int] = []

    async def park(name: str, null: bool) -> None:
        """Give the rows a temporary value in the column ``name``, which frees their unique values."""
        value = await _temporary_value(live, stage, name, null=null)
        parked.extend(await live.update(stage, rows, {name: value}, statements.guard(stage, columns)))

    async def write(batch: Batch) -> None:
        """Give a batch of rows their old values in place of the temporary ones."""
        written.extend(await live.update(stage, batch[stage], old_values(stage, columns)))

    async with live.session.connection.transaction():
        for name, null in product(sorted(columns), (True, False)):
            if not await live.attempt(park(name, null)):
                break
        await live.isolate({stage: parked}, write, lenient=True)
        if len(written) < len(rows):
            raise Rollback
    return written


async def _temporary_value(live: LiveRows, stage: Stage, name: str, *, null: bool) -> str:
    """Return SQL for a temporary value of the column ``name`` that no other row is likely to have.

    With ``null`` it is NULL, if the column allows that and is neither a key nor referenced.
    """
    table, column = stage.table, stage.table.columns[name]
    referenced = any(name in key.columns.values() for key in table.referrers)
    if null and not (column.not_null or referenced or name in stage.key):
        return "NULL"
    if column.category == "N":
        highest = await live.session.value(
            f"""SELECT greatest((SELECT max({identifier(name)})::numeric FROM {table.only}),
                                (SELECT max({stage.before(name)}::numeric) FROM {stage.sql} s))"""
        )
        return f"('{highest}'::numeric + s.n)::text"
    if column.type == "pg_catalog.uuid":
        return "lpad(s.n::text, 32, '0')"
    unlimited = column.modifier < 0 or column.modifier > 64
    return f"('0' || s.n || {stage.after(name)})" if unlimited else "('~' || s.n)"

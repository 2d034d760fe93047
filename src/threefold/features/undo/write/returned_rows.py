"""Corrects what triggers do to rows whose old values return.

A parent returns with its old counter, and the triggers then count its returning children a second time. If all children
are as they were, the counter is set to its old value again. Otherwise the undo is repeated with the counter at its
default, so that the triggers count what is there.

For example, a trigger adds each line of an invoice to the invoice's total. A deleted invoice had lines of 30 and 70. It
returns with its total of 100, and its returning lines raise that to 200, so `write_old_values` writes 100 again. If the
line of 70 cannot return, because its product is gone, both 100 and the resulting 130 are wrong. Then
`counters_to_restart` finds the total and `restart_counters` stages it as 0, and the repeated undo leaves it at 30.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from itertools import product
from typing import Final

from threefold.features.undo.merge import (
    AS_AFTER,
    DELETED,
    NEWER,
    NO_COLUMNS,
    UPDATED,
    Columns,
    TablePlan,
    by_columns,
    with_state,
)
from threefold.features.undo.records_results import RowOutcome
from threefold.features.undo.write import statements
from threefold.features.undo.write.live_rows import LiveRows, deleted_relatives, old_values, references, related
from threefold.features.undo.write.stage import StageTable, among
from threefold.features.undo.write.triggers import TriggerEffects

Cells = dict[StageTable, dict[int, Columns]]
_DEFAULT: Final = "SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE adrelid = $1 AND adnum = $2"


async def counters_to_restart(live: LiveRows, plans: Mapping[StageTable, TablePlan], effects: TriggerEffects) -> Cells:
    """Find the values in returned rows that triggers must recompute, because the old values no longer fit.

    These are the columns that triggers write in a row that was inserted again, if one of its descendants is missing or
    differs. An example is an invoice's total that a trigger keeps, when one of its lines could not be restored. Returns
    the columns by stage and row.
    """
    cells: Cells = defaultdict(dict)
    for (source, target), columns in effects.columns.items():
        if returned := plans[target].outcomes[RowOutcome.INSERTED_BACK]:
            different = await _not_as_before(live, source, plans[source], effects.left[source])
            for row in (await deleted_relatives(live.session, source, different, up=True))[target] & returned:
                cells[target][row] = cells[target].get(row, NO_COLUMNS) | columns
    return cells


async def _not_as_before(live: LiveRows, stage: StageTable, plan: TablePlan, left: Mapping[int, Columns]) -> set[int]:
    """Return the updated and deleted rows of one table that the write has not brought back to their old state.

    Rows that were not chosen are among them. The columns in ``left`` are left to triggers, and may differ.
    """
    found = await _differing(live, stage, stage.chosen(UPDATED))
    same = {row for row, columns in found.items() if columns <= left.get(row, NO_COLUMNS)}
    return stage.rows[UPDATED] - same | stage.rows[DELETED] - plan.outcomes[RowOutcome.INSERTED_BACK]


async def _differing(live: LiveRows, stage: StageTable, rows: Collection[int]) -> dict[int, Columns]:
    """Return for each of these rows that exists the columns in which its live row differs from its BEFORE image."""
    names = stage.writable
    states = await live.read(stage, rows, statements.states_against_before(stage))
    return {row: with_state(names, found, NEWER) for row, found in states.items()}


async def restart_counters(live: LiveRows, cells: Cells) -> None:
    """Replace the staged old values of these counters by their columns' defaults, or by 0 without a default.

    The repeated write then inserts, for example, an invoice with a total of 0, to which the trigger adds the lines that
    return. Columns that are not numbers keep their old values.
    """
    for stage, rows in cells.items():
        for name in NO_COLUMNS.union(*rows.values()):
            column = stage.table.columns[name]
            if column.category == "N":
                start = await live.session.value(_DEFAULT, stage.table.oid, column.number) or "0"
                chosen = among(row for row, columns in rows.items() if name in columns)
                await live.session.run(
                    f"UPDATE {stage.sql} s SET {stage.slot('b', name)} = ({start})::text WHERE {chosen}"
                )


async def adopt_recreated(live: LiveRows, stage: StageTable, plans: Mapping[StageTable, TablePlan]) -> bool:
    """Count a deleted row as returned if a trigger has recreated it for its returned parent.

    An example is an empty profile that a trigger adds for each inserted user. No other transaction can have created
    such a row, because only this one sees the parent. The row gets its old key here if possible, and its other old
    values from `write_old_values`. Returns whether there were any such rows.
    """
    plan, adopted = plans[stage], False
    for (key, parent), unique in product(stage.parents, stage.table.uniques):
        returned = plans[parent].outcomes[RowOutcome.INSERTED_BACK] if parent.table.triggers and key.enforced else ()
        if (
            plan.to_insert
            and returned
            and stage.key
            and key.columns.keys() <= set(unique.columns) <= stage.places.keys()
        ):
            same = " AND ".join(
                stage.table.columns[c].equals(stage.cast(c, stage.before(c, "c"))) for c in unique.columns
            )
            rows = await live.session.column(f"""
                UPDATE {stage.sql} c SET {", ".join(f"k{stage.places[c]} = {stage.live(c)}" for c in stage.key)}
                FROM {stage.table.only} t, {parent.sql} p WHERE {among(plan.to_insert, "c")} AND {same}
                    AND {among(returned, "p")} AND {references(key, stage, parent, StageTable.before)} RETURNING c.n""")
            plan.mark(rows, RowOutcome.INSERTED_BACK)
            other_key = f"NOT ({statements.equals(stage, stage.key, stage.before)})"
            await live.attempt(live.update(stage, rows, old_values(stage, stage.key), other_key))
            adopted |= bool(rows)
    return adopted


async def write_old_values(
    live: LiveRows, stage: StageTable, plan: TablePlan, restarted: Mapping[int, Columns]
) -> dict[int, Columns]:
    """Give returned rows their old values again in the columns that triggers have changed since the insert.

    The ``restarted`` counters, and the columns that the application's rules fill, are skipped. Returns for each row the
    columns in which triggers do not allow the old value.
    """
    differing = await _differing(live, stage, plan.outcomes[RowOutcome.INSERTED_BACK])
    own = frozenset(stage.insert_values)
    wanted = {row: rest for row, each in differing.items() if (rest := each - own - restarted.get(row, NO_COLUMNS))}
    for columns, rows in by_columns(wanted).items():
        if accepted := [name for name in columns if await _accepts(live, stage, rows[0], name)]:
            await live.update(stage, rows, old_values(stage, accepted))
            wanted |= dict.fromkeys(rows, columns.difference(accepted))
    return {row: columns for row, columns in wanted.items() if columns}


async def write_own_values(
    live: LiveRows,
    plans: Mapping[StageTable, TablePlan],
    effects: TriggerEffects,
    states: Mapping[StageTable, Mapping[int, str]],
) -> None:
    """Give children their own old values where a trigger has copied the parent's old value over them.

    For example, a trigger copies an order's status to its lines, but the lines had different ones before. ``states``
    has the columns' states from before the write, and only a column that then had its AFTER value is written. Time
    stamps are skipped.
    """
    for (source, target), columns in effects.columns.items():
        if source is target or all(child is not target for _, child in source.children):
            continue
        children = await related(live.session, source, plans[source].written, target) & states[target].keys()
        now = await live.read(target, children, statements.column_states(target))
        names = target.changed
        wanted = {
            row: columns & with_state(names, states[target][row], AS_AFTER) & with_state(names, found, NEWER)
            for row, found in now.items()
        }
        for differing, rows in by_columns(wanted).items():
            own = frozenset(name for name in differing if target.table.columns[name].category != "D")  # no time stamps
            if own and not await live.attempt(live.update(target, rows, old_values(target, own))):
                plans[target].mark_updated(rows, own)


async def _accepts(live: LiveRows, stage: StageTable, row: int, column: str) -> bool:
    """Try whether one column of a row keeps its old value when that is written, and roll the trial back."""
    async with live.trial():
        await live.attempt(live.update(stage, [row], old_values(stage, [column])))
        return bool((await live.read(stage, [row], statements.equals(stage, [column], stage.before))).get(row))

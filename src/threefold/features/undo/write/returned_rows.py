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
from threefold.features.undo.write.write_report import STAMP_NAME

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
    live: LiveRows, stage: StageTable, plan: TablePlan, effects: TriggerEffects, restarted: Mapping[int, Columns]
) -> dict[int, Columns]:
    """Give written rows their old values again in the columns that triggers have changed.

    Returns for each row the columns in which triggers insist on another value. Counters and stamps are not among them.
    """
    counters = NO_COLUMNS.union(*(columns for (_, target), columns in effects.columns.items() if target is stage))
    stamps, left = frozenset(filter(STAMP_NAME.search, stage.writable)), effects.left[stage]

    async def altered() -> dict[Columns, list[int]]:
        """Group the written rows by the columns in which a trigger has replaced the old value."""
        returned = await _differing(live, stage, plan.outcomes[RowOutcome.INSERTED_BACK])
        found = {row: names.difference(stage.insert_values, restarted.get(row, ())) for row, names in returned.items()}
        for row, states in (await live.read(stage, plan.written, statements.column_states(stage))).items():
            own = plan.written[row] | left.get(row, NO_COLUMNS) - with_state(
                stage.changed, effects.states[stage][row], NEWER
            )
            found[row] = own & with_state(stage.changed, states, NEWER) - stamps - counters
        return by_columns(found)

    for columns, rows in (groups := await altered()).items():
        if accepted := [name for name in columns if await _accepts(live, stage, rows[0], name)]:
            await live.update(stage, rows, old_values(stage, accepted))
    insisted: dict[int, Columns] = {}
    for columns, rows in (groups and await altered()).items():
        for name in columns - stamps - counters:
            if not await _is_stamp(live, stage, rows[0], name, is_left=name in left.get(rows[0], ())):
                insisted |= {row: insisted.get(row, NO_COLUMNS) | {name} for row in rows}
    return insisted


async def _is_stamp(live: LiveRows, stage: StageTable, row: int, column: str, *, is_left: bool) -> bool:
    """Try whether a trigger sets a column on each update, whatever is written to it, as with a version number.

    A hash of the written value is no stamp. With a salt it looks random, so a random text does not count either.
    """
    present, results = stage.live(column), []
    for value in (stage.before(column), present, present):
        async with live.trial():
            await live.attempt(live.update(stage, [row], {column: value}))
            results.append(await live.read(stage, [row], present))
    from_old, from_present, again = results
    is_random = from_present != again and stage.table.columns[column].category not in "SU"
    return is_random or (from_old == from_present and (is_left or again != await live.read(stage, [row], present)))


async def write_own_values(live: LiveRows, plans: Mapping[StageTable, TablePlan], effects: TriggerEffects) -> None:
    """Give children their own old values where a trigger has copied the parent's old value over them.

    For example, a trigger copies an order's status to its lines, but the lines had different ones before. Only a column
    that had its AFTER value before the write is written. Time stamps are skipped.
    """
    states = effects.states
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

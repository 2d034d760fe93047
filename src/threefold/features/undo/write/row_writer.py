"""Carries out the plans (merge.py) in rounds, until no more rows can be written.

A round inserts parents first, updates, and removes children first. A row that meets an obstacle is tried again in the
next round, because another write may have removed the obstacle.

Rows may have exchanged or shifted unique values, so that each holds the old value of another. PostgreSQL checks a
unique index row by row, so the rows first get temporary values, within the same transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Final

from psycopg import Rollback

from threefold.features.undo.merge import (
    AS_AFTER,
    AS_BEFORE,
    INSERTED,
    NO_COLUMNS,
    Columns,
    RowObstacle,
    TablePlan,
    by_columns,
    with_state,
)
from threefold.features.undo.records_results import RowOutcome
from threefold.features.undo.write import moved_keys, screening, statements
from threefold.features.undo.write.live_rows import SUPPRESSED, Action, LiveRows, SuppressedError, old_values, size
from threefold.features.undo.write.moved_keys import write_linked
from threefold.features.undo.write.side_effects import row_statistics
from threefold.features.undo.write.stage import Batch, StageTable, among, in_order
from threefold.kernel.output.sql_text import identifier

_ATTEMPTS: Final = 5  # each leaves out the rows that failed in the one before


Screens = Callable[[StageTable, Batch], Iterable[screening.Screen]]


async def write_swapped(live: LiveRows, stage: StageTable, plan: TablePlan) -> None:
    """Set back the rows of ``plan`` that block each other, because each holds the old unique value of another.

    For example, two rows have exchanged their positions 1 and 2, so neither can be updated first.
    """
    indexes = [frozenset(unique.columns) for unique in stage.table.uniques if set(unique.columns) <= set(stage.changed)]
    taken = {
        row: obstacle.columns if obstacle.columns in indexes else columns & obstacle.columns
        for row, columns in plan.to_update.items()
        if (obstacle := plan.obstacles.get(row)) and obstacle.outcome is RowOutcome.KEY_TAKEN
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


def _in_each_others_way(stage: StageTable, columns: Columns, rows: list[int]) -> str:
    """Return a query for those ``rows`` whose old value in ``columns`` is the new one of another, or the reverse."""
    before, after = (f"ARRAY[{', '.join(map(side, sorted(columns)))}]" for side in (stage.before, stage.after))
    return f"""WITH r AS (SELECT n, {before} AS old, {after} AS new FROM {stage.sql} s WHERE {among(rows)})
        SELECT n FROM r WHERE old IN (SELECT new FROM r) UNION SELECT n FROM r WHERE new IN (SELECT old FROM r)"""


async def _write_in_two_steps(live: LiveRows, stage: StageTable, columns: Columns, rows: list[int]) -> list[int]:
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


async def _temporary_value(live: LiveRows, stage: StageTable, name: str, *, null: bool) -> str:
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


class RowWriter:
    """Writes what the plans of all tables ask for, and records in them what was written and what is blocked.

    With ``lenient``, as in a trial, any error but a lock timeout only skips its row.
    """

    def __init__(self, live: LiveRows, plans: Mapping[StageTable, TablePlan], *, lenient: bool = False) -> None:
        """Sort the tables of ``plans`` into the groups in whose order they are written. Nothing is written yet."""
        self._live = live
        self._plans = plans
        self._lenient = lenient
        self.groups = in_order(list(plans))

    async def run(self) -> None:
        """Write rows until the plans are done or no further row can be written.

        It repeats ordinary rounds. Only when a round achieves nothing does it update linked rows together, and after
        that the unblocked columns of blocked rows. Any progress leads back to the rounds.
        """
        steps, at = [self._round, self._update_together, self._update_other_columns], 0
        while at < len(steps) and (before := self._state())[0]:
            await steps[at]()
            at = at + 1 if self._state() == before else 0

    def _state(self) -> tuple[int, int]:
        """Return the amount of remaining work and the number of obstacles, by which `run` notices progress."""
        plans = self._plans.values()
        return sum(plan.remaining for plan in plans), sum(len(plan.obstacles) for plan in plans)

    async def _round(self) -> None:
        """Try each pending write once: updates of referenced keys, inserts, the other updates, and removals.

        Referenced keys come first, so that rows return to the right parent. The other updates take children before
        parents, which their triggers may write.
        """
        stages = [stage for group in self.groups for stage in group]
        for stage in filter(_changes_referenced_key, stages):
            remaining = 0
            while remaining != (remaining := self._plans[stage].remaining):
                await self._update_table(stage)
        for group in self.groups:
            await self.insert(group)
        for stage in reversed(stages):
            await self._update_table(stage)
        for group in reversed(self.groups):
            await self._remove(group)

    async def _update_table(self, stage: StageTable) -> None:
        """Try the pending updates of one table, including those of rows that have exchanged unique values.

        References to the table's own changed keys come last, because the cascade from these keys sets most of them.
        """
        plan, own = self._plans[stage], _own_references(stage)
        for left_out in (own, NO_COLUMNS) if own else (NO_COLUMNS,):
            pending = {row: each - left_out for row, each in plan.to_update.items()} if left_out else plan.to_update
            for columns, rows in by_columns(pending).items():
                await self._update(stage, columns, rows)
            await write_swapped(self._live, stage, plan)

    async def insert(self, group: Sequence[StageTable]) -> None:
        """Insert the pending deleted rows of a group of tables again, and record the obstacles of those that fail.

        Rows with an obstacle of their own are tried apart, so that the others can reference each other.
        """

        async def write(batch: Batch) -> None:
            """Insert one batch of rows, and record them as inserted again."""
            await self._live.insert(batch)
            self._mark(batch, RowOutcome.INSERTED_BACK)

        apart = {stage: self._blocked(stage, RowOutcome.KEY_TAKEN, RowOutcome.REJECTED) for stage in group}
        for choose in (set.difference, set.intersection):
            batch = {stage: sorted(choose(self._plans[stage].to_insert, apart[stage])) for stage in group}
            if any(stage.moving_parents or stage.orphans for stage in group):
                await self._screen(batch, partial(moved_keys.for_insert, self._plans))
            await self._write(batch, write, screening.for_insert)

    async def _update(
        self, stage: StageTable, columns: Columns, rows: list[int], unguarded: Columns = NO_COLUMNS
    ) -> None:
        """Set these ``columns`` of the ``rows`` back where they still equal AFTER, and record the result in the plan.

        The columns in ``unguarded`` are written without that comparison, because the undo's own cascade has changed
        them.
        """
        missed: set[int] = set()

        async def write(batch: Batch) -> None:
            """Update one batch of rows, and note which of them were written and which the UPDATE did not match."""
            guard = statements.guard(stage, columns - unguarded)
            written = await self._live.update(stage, batch[stage], old_values(stage, columns), guard)
            self._plans[stage].mark_updated(written, columns)
            if len(written) < len(batch[stage]):
                missed.update(set(batch[stage]).difference(written))

        batch = await self._screen({stage: rows}, partial(screening.for_key_change, columns))
        if stage.moving_parents or stage.orphans:
            await self._screen(batch, partial(moved_keys.for_update, self._plans, columns))
        await self._write(batch, write, partial(screening.for_update, columns))
        cascaded = NO_COLUMNS if unguarded else _cascaded_columns(stage) & columns
        await self._compare_again(stage, missed, cascaded)
        if cascaded:  # the undo's own cascade has carried these references to a third value
            pending = self._plans[stage].to_update
            for rest, again in by_columns({row: pending[row] & columns for row in missed if row in pending}).items():
                await self._update(stage, rest, again, cascaded)

    async def _compare_again(self, stage: StageTable, rows: set[int], cascaded: Columns) -> None:
        """Find out what became of rows that an UPDATE did not match, and adjust the plan.

        The rows are locked, so a cascade or a trigger has changed them. A column that has its old value counts as
        written. One with a third value is given up, unless it is among the ``cascaded`` columns.
        """
        plan = self._plans[stage]
        states = await self._live.read(stage, rows, statements.column_states(stage))
        for row in rows:
            wanted = plan.to_update[row]
            plan.obstacles[row] = SUPPRESSED
            if row in states:
                if back := wanted & with_state(stage.changed, states[row], AS_BEFORE):
                    plan.mark_updated([row], back)
                plan.cancel(row, wanted - cascaded - with_state(stage.changed, states[row], AS_AFTER))

    async def _remove(self, group: Sequence[StageTable]) -> None:
        """Delete the created rows of a group of tables that the plans remove, unless other rows depend on them."""

        async def write(batch: Batch) -> None:
            """Delete the rows of one batch that no remaining row references, and record them as removed."""
            if unreferenced := await self._screen(dict(batch), screening.for_removal):
                await _remove_created(self._live, unreferenced, self._plans)
                self._mark(unreferenced, RowOutcome.REMOVED)

        for stage in group:  # a trigger may have removed some already
            plan = self._plans[stage]
            present = await self._live.read(stage, plan.to_remove, "true")
            plan.mark(list(plan.to_remove - present.keys()), RowOutcome.REMOVED)
        await self._isolate({stage: sorted(self._plans[stage].to_remove) for stage in group}, write)

    async def _update_together(self) -> None:
        """Try the updates that foreign keys block again, with each key and its references in one statement."""
        batch: Batch = {stage: [] for stage in self._plans}
        for stage, plan in self._plans.items():
            batch[stage] += self._blocked(stage, RowOutcome.PARENT_GONE, RowOutcome.KEPT_NEWER) & plan.to_update.keys()
        await write_linked(self._live, self._plans, batch)

    async def _update_other_columns(self) -> None:
        """Set back the columns of blocked rows that meet no obstacle, so that only those at fault are skipped."""
        for stage, plan in self._plans.items():
            first = {row: plan.obstacles[row] for row in plan.to_update}
            trying = dict(plan.to_update)
            while trying:
                await self._find_causes(stage, trying)
                trying = {row: rest for row, each in trying.items() if (rest := each - plan.obstacles[row].columns)}
                for columns, rows in by_columns(trying).items():
                    await self._update(stage, columns, rows)
                trying = {row: each for row, each in trying.items() if each <= plan.to_update.get(row, frozenset())}
            plan.obstacles.update(first)

    async def _find_causes(self, stage: StageTable, blocked: Mapping[int, Columns]) -> None:
        """Find the columns at fault in blocked rows whose error names none of them, by trying each column alone."""
        obstacles = self._plans[stage].obstacles
        for row, columns in blocked.items():
            if columns.isdisjoint(obstacles[row].columns):
                failing = [name for name in columns if len(columns) > 1 and await self._fails(stage, row, name)]
                obstacles[row] = replace(obstacles[row], columns=frozenset(failing) or columns)

    async def _fails(self, stage: StageTable, row: int, column: str) -> bool:
        """Try whether setting back one column of a row causes an error, and roll the trial back."""
        async with self._live.trial():
            return await self._live.attempt(self._live.update(stage, [row], old_values(stage, [column]))) is not None

    async def _write(self, batch: Batch, action: Action, screens: Screens) -> None:
        """Run the writing ``action`` for the whole batch, and if that fails, for all of its rows that allow it.

        The ``screens`` first take out many failing rows at once, and halving finds the rest. Their obstacles are
        recorded.
        """
        batch = {stage: rows for stage, rows in batch.items() if rows}
        if batch and await self._live.attempt(action(batch)):
            # A screen fails on a value that its type no longer accepts. Halving finds that row, too.
            await self._live.attempt(self._screen(batch, screens))
            await self._isolate(batch, action)

    async def _isolate(self, batch: Batch, action: Action) -> None:
        """Run ``action`` for all rows of ``batch`` that allow it, and record each other row's obstacle in its plan."""
        for stage, row, obstacle in await self._live.isolate(batch, action, lenient=self._lenient):
            self._plans[stage].obstacles[row] = obstacle

    async def _screen(self, batch: Batch, screens: Screens) -> Batch:
        """Remove from ``batch`` the rows that the ``screens`` find, record their obstacles, and return the batch.

        This is repeated, so that the rows that depend on the removed ones are taken out too.
        """
        await self._live.follow(batch)
        before = -1
        while before != (before := size(batch)):
            for stage in list(batch):
                found: dict[int, RowObstacle] = {}
                for query, obstacle in reversed(list(screens(stage, batch))):
                    found |= dict.fromkeys(await self._live.session.column(query), obstacle)
                self._plans[stage].obstacles.update(found)
                batch[stage] = [row for row in batch[stage] if row not in found]
                if not batch[stage]:
                    del batch[stage]
        return batch

    def _blocked(self, stage: StageTable, *outcomes: RowOutcome) -> set[int]:
        """Return the rows of one table whose recorded obstacle has one of these ``outcomes``."""
        return {row for row, obstacle in self._plans[stage].obstacles.items() if obstacle.outcome in outcomes}

    def _mark(self, batch: Batch, outcome: RowOutcome) -> None:
        """Record in the plans that the rows of ``batch`` were inserted or removed, as ``outcome`` says."""
        for stage, rows in batch.items():
            self._plans[stage].mark(rows, outcome)


async def _remove_created(live: LiveRows, batch: Batch, stages: Collection[StageTable]) -> None:
    """Delete created rows, unless a trigger would delete other rows with them, as it may where no foreign key exists.

    In that case it raises SuppressedError after the delete, and the caller rolls the delete back.
    """
    if not any(stage.table.triggers for stage in batch):
        await live.delete(batch)
        return
    before = await _other_rows_deleted(live, stages)
    await live.delete(batch)
    if any(rows > before.get(oid, 0) for oid, rows in (await _other_rows_deleted(live, stages)).items()):
        raise SuppressedError("a trigger would delete other rows with it", RowOutcome.KEPT_NEWER)


async def _other_rows_deleted(live: LiveRows, stages: Collection[StageTable]) -> dict[int, int]:
    """Return for each table a number that grows when this transaction deletes a row other than a created one."""
    counts = {oid: deleted - inserted for oid, (inserted, _, deleted) in (await row_statistics(live.session)).items()}
    for stage in stages:
        if stage.rows[INSERTED] and stage.table.readable and stage.table.oid in counts:
            await live.follow({stage: list(stage.rows[INSERTED])})
            query = f"SELECT count(*) FROM {stage.joined} WHERE s.kind = '{INSERTED}'"
            counts[stage.table.oid] += await live.session.value(query)
    return counts


def _changes_referenced_key(stage: StageTable) -> bool:
    """Tell whether the transaction has changed a column of this table that a foreign key references."""
    return any(name in stage.changed for key in stage.table.referrers for name in key.columns.values())


def _own_references(stage: StageTable) -> Columns:
    """Return the columns by which a table references its own changed keys with ON UPDATE CASCADE."""
    keys = [key for key, parent in stage.moving_parents if parent is stage and key.on_update == "c"]
    return frozenset(own for key in keys for own in key.columns if own not in key.columns.values())


def _cascaded_columns(stage: StageTable) -> Columns:
    """Return the columns of a table that ON UPDATE CASCADE writes when the undo sets its parents' keys back."""
    keys = [(key, parent) for key, parent in stage.parents if key.on_update == "c"]
    return frozenset(own for key, parent in keys for own, other in key.columns.items() if other in parent.changed)

"""Finds the columns that triggers write, by trying the undo's writes in a savepoint and comparing the rows.

Triggers stay on, so such a column is left to them. Otherwise a returning child would be counted twice, and a created
row that stays would not be counted. The trial also covers rows that the undo itself will not write.

For numbers and times, the SET clauses of the trigger count too (trigger_source.py).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import product
from typing import Final

from threefold.features.undo.merge import (
    AS_AFTER,
    AS_BEFORE,
    DELETED,
    INSERTED,
    NEWER,
    NO_COLUMNS,
    UPDATED,
    Columns,
    TablePlan,
    with_state,
)
from threefold.features.undo.write import statements
from threefold.features.undo.write.live_rows import Action, LiveRows, old_values, related
from threefold.features.undo.write.row_writer import RowWriter
from threefold.features.undo.write.side_effects import row_statistics
from threefold.features.undo.write.stage import Batch, StageTable
from threefold.features.undo.write.trigger_source import inserts_into, written_columns

_LOCK: Final = "NO KEY UPDATE"
_SAMPLE_ROWS: Final = 50  # of each pattern of changed columns
_MAX_SAMPLE_ROWS: Final = 1000

Hashes = dict[StageTable, dict[int, str]]


@dataclass(slots=True)
class TriggerEffects:
    """What the triggers will write during the undo, as the trial has found it.

    ``left`` has, for each updated row, the columns that are left to triggers. ``columns`` maps a table with a trigger,
    and a table that this trigger writes, to the written columns. ``logs`` are the tables to which triggers add rows
    when a change is taken back. Their created rows are kept.
    """

    states: Mapping[StageTable, Mapping[int, str]]  # of the updated rows' columns, before the write
    left: dict[StageTable, dict[int, Columns]] = field(default_factory=lambda: defaultdict(dict))
    columns: dict[tuple[StageTable, StageTable], Columns] = field(default_factory=dict)
    logs: set[StageTable] = field(default_factory=set)

    def leave(self, stage: StageTable, rows: Collection[int], columns: Columns) -> None:
        """Record that the undo leaves these ``columns`` to triggers, in those of the ``rows`` that were updated."""
        left, extended = self.left[stage], cache(columns.union)
        for row in rows:
            if columns and row in stage.rows[UPDATED]:
                left[row] = extended(left.get(row, NO_COLUMNS))


@dataclass(frozen=True, slots=True)
class _Finding:
    """One effect of a trigger: writing the ``rows`` of the source changes ``columns`` of the target.

    ``seen`` are the target's rows that changed in the trial.
    """

    source: StageTable
    rows: set[int]
    target: StageTable
    columns: Columns
    seen: set[int]


class TriggerTrial:
    """Tries the undo's writes on samples of rows and rolls them back, to find out what triggers write.

    ``states`` has the columns' states of the chosen updated rows. ``removable`` has the created rows that the undo is
    to remove.
    """

    def __init__(
        self, live: LiveRows, states: Mapping[StageTable, Mapping[int, str]], removable: Mapping[StageTable, set[int]]
    ) -> None:
        """Prepare the trial, and pick the tables that may be logs that triggers fill. Nothing is written yet."""
        self._live = live
        self._states = states
        self._removable = removable
        self._stages = list(states)
        self._possible_logs = [
            stage
            for stage, rows in removable.items()
            if rows and not (stage.parents or stage.all_rows - stage.rows[INSERTED])
        ]
        self._findings: list[_Finding] = []
        self._effects = TriggerEffects(states)

    async def run(self) -> TriggerEffects:
        """Try inserts, updates and deletes in each table with triggers, roll back, and return what triggers did."""
        sources = [stage for stage in self._stages if stage.table.triggers and stage.all_rows]
        if not sources:
            return self._effects
        async with self._live.trial():
            await self._live.session.run("SET CONSTRAINTS ALL IMMEDIATE")
            before = await row_statistics(self._live.session)
            await self._try_inserts(sources)
            for source in sources:
                await self._try_updates(source)
                await self._try_deletes(source)
                self._find_version_tables(source)
            written = await row_statistics(self._live.session, before)
        for stage in self._possible_logs:
            inserted, *others = written.get(stage.table.oid, (0,))
            if inserted and not any(others):
                self._effects.logs.add(stage)
        for finding in self._findings:
            await self._adopt(finding)
        return self._effects

    async def _try_inserts(self, sources: Sequence[StageTable]) -> None:
        """Insert the deleted rows on trial, and note which columns the triggers of the tables ``sources`` change.

        The inserted rows stay for the other trials, which may need them as parents.
        """
        if not any(self._removable.values()) and not any(self._watched(each) or each.changed for each in sources):
            return
        plans = {stage: TablePlan(to_insert=set(stage.chosen(DELETED))) for stage in self._stages}
        writer = RowWriter(self._live, plans, lenient=True)
        for group in writer.groups:
            before = {each: await self._hashes(each) for each in group if each in sources and plans[each].to_insert}
            await writer.insert(group)
            for source, hashes in before.items():
                await self._compare(source, hashes)
        for source in sources:
            untried = source.rows[DELETED] & source.unchosen
            await self._try(source, _spread(untried), self._live.insert)
            await self._try(source, _spread(plans[source].to_insert), self._overwrite, overwrites=True)
            self._read_source(source, DELETED, plans[source].to_insert | untried)

    async def _overwrite(self, batch: Batch) -> None:
        """Put deleted rows in the place of those that have taken their keys."""
        await self._live.delete(batch)
        await self._live.insert(batch)

    async def _try_updates(self, source: StageTable) -> None:
        """Set a sample of one table's updated rows back on trial, and note which columns its triggers change.

        Columns that the triggers set on every update of a row, such as ``updated_at``, are left to them.
        """
        if not source.changed:
            return
        states = self._states[source]
        sample = _by_pattern(states) + _spread(source.rows[UPDATED] & source.unchosen)
        overridden: set[str] = set()
        accepted: set[str] = set()  # a column that only some rows override has to be written

        async def write(batch: Batch) -> None:
            """Set a batch of rows back, and note which columns keep their old value and which a trigger overrides."""
            written = await self._live.update(source, batch[source], old_values(source, source.changed))
            for row, found in (await self._live.read(source, written, statements.column_states(source))).items():
                overridden.update(with_state(source.changed, found, AS_AFTER + NEWER))
                if row in states and not with_state(source.changed, states[row], AS_BEFORE + NEWER):
                    accepted.update(with_state(source.changed, found, AS_BEFORE))

        failed = await self._try(source, sample, write, overwrites=True)
        stamps = await self._stamps(source, [row for row in sample if row not in failed], sorted(overridden - accepted))
        stamps |= await self._stamps(source, list(failed & states.keys()), source.changed)
        self._effects.leave(source, source.rows[UPDATED], stamps)
        whole = {found for found in states.values() if with_state(source.changed, found, AS_BEFORE + NEWER) <= stamps}
        self._read_source(
            source, UPDATED, {row for row in source.rows[UPDATED] if states.get(row) not in whole} | failed
        )

    async def _stamps(self, source: StageTable, sample: list[int], overridden: Sequence[str]) -> Columns:
        """Find out by a trial which ``overridden`` columns a trigger also changes when they are not written.

        An example is ``updated_at``. A column whose value a trigger only normalises is not among them, because the undo
        has to write it.
        """
        if not (overridden and sample):
            return NO_COLUMNS
        values = old_values(source, set(source.changed).difference(overridden))
        values = values or {overridden[0]: source.live(overridden[0])}
        async with self._live.trial():
            before = await self._live.read(source, sample, _hashes_of(source, overridden), _LOCK)
            await self._live.isolate(
                {source: sample}, lambda b: self._live.update(source, b[source], values), lenient=True
            )
            after = await self._live.read(source, sample, _hashes_of(source, overridden))
        return _differences(overridden, before, after)[0]

    async def _try_deletes(self, source: StageTable) -> None:
        """Delete a sample of one table's created rows on trial, and note which columns its triggers change."""
        created = source.rows[INSERTED]
        if created and (self._watched(source) or any(self._removable.values())):
            failed = await self._try(source, _spread(created), self._live.delete)
            if source not in self._possible_logs:
                await self._try(
                    source, list(failed), self._live.insert
                )  # a delete fails for a row that was deleted since
            self._read_source(source, INSERTED, created - self._removable[source] | failed)

    async def _try(
        self, source: StageTable, sample: list[int], action: Action, *, overwrites: bool = False
    ) -> set[int]:
        """Run ``action`` on a ``sample`` of rows, note what the triggers change, and roll back.

        Returns the rows that could not be written. ``overwrites`` says that the action itself changes the sample's
        values, which then does not count as an effect.
        """
        if not sample:
            return set()
        async with self._live.trial():
            before = await self._hashes(source)
            for row in sample if overwrites and source in before else ():
                before[source].pop(row, None)  # the trial's own writes are no effect
            failures = await self._live.isolate({source: sample}, action, lenient=True)
            await self._compare(source, before)
        return {row for _, row, _ in failures}

    def _watched(self, source: StageTable) -> dict[StageTable, tuple[str, ...]]:
        """Return for each table the columns in which an effect of the triggers of ``source`` matters to the undo."""
        watched = {}
        for stage in self._stages:
            names = stage.writable if stage.chosen(DELETED) else stage.changed if stage.chosen(UPDATED) else ()
            # A foreign key's action changes these columns when the trial deletes or renames the parent.
            actions = {name for key in stage.table.references for name in key.columns}
            names = tuple(name for name in names if name not in actions)
            if names and (stage is not source or _may_write_itself(stage)):
                watched[stage] = names
        return watched

    async def _hashes(self, source: StageTable) -> Hashes:
        """Read hashes of the live columns that the triggers of ``source`` may change, to compare them after a trial.

        The rows are locked, because a commit of another transaction would look like a trigger's effect.
        """
        return {
            stage: await self._live.read(
                stage, stage.chosen(UPDATED) | stage.chosen(DELETED), _hashes_of(stage, names), _LOCK
            )
            for stage, names in self._watched(source).items()
        }

    async def _compare(self, source: StageTable, before: Hashes) -> None:
        """Record each watched column that differs from the hashes ``before`` as an effect of the source's triggers."""
        after = await self._hashes(source)
        for target, names in self._watched(source).items():
            columns, seen = _differences(names, before[target], after[target])
            if columns:
                self._findings.append(_Finding(source, source.all_rows, target, columns, seen))

    def _read_source(self, source: StageTable, kind: str, rows: set[int]) -> None:
        """Infer from the triggers' source code which columns they write for a ``kind`` of change of these ``rows``.

        This serves rows whose change is not reversed completely, so that its effect has to stay. The source does not
        tell which branches ran, so it is trusted only for numbers and times.
        """
        for target, names in self._watched(source).items() if rows else ():
            counters = {name for name in names if target.table.columns[name].category in "ND"}
            for trigger in source.table.triggers:
                if kind in trigger.events and (columns := written_columns(trigger, target.table) & counters):
                    self._findings.append(_Finding(source, rows, target, columns, set()))

    def _find_version_tables(self, source: StageTable) -> None:
        """Leave to triggers the columns by which they close a row's last version in a table of versions.

        Such a trigger of ``source`` closes the last version and adds the next one. Closed versions have to stay closed.
        """
        for target, trigger in product(self._stages, source.table.triggers if source.changed else ()):
            closes = target is not source and target.rows[INSERTED] and UPDATED in trigger.events
            if closes and inserts_into(trigger, target.table):
                self._effects.leave(target, target.rows[UPDATED], written_columns(trigger, target.table))

    async def _adopt(self, finding: _Finding) -> None:
        """Turn one finding of the trial into the columns that the undo leaves to triggers.

        They are left in the target's rows that are related to the source's rows, or in all if unrelated ones changed
        too.
        """
        source, target, columns = finding.source, finding.target, finding.columns
        if any((other.source, other.target) == (target, source) for other in self._findings):
            # The triggers may copy a value in both directions, so one side has to be written. Counters are numbers.
            columns = frozenset(name for name in columns if target.table.columns[name].category == "N")
        rows = await related(self._live.session, source, finding.rows, target)
        self._effects.leave(target, rows if finding.seen <= rows else target.rows[UPDATED], columns)
        self._effects.columns[source, target] = self._effects.columns.get((source, target), NO_COLUMNS) | columns


def _may_write_itself(stage: StageTable) -> bool:
    """Tell whether a table's triggers may write its own rows: it references itself, or their source says so."""
    table = stage.table
    return any(key.parent is table for key in table.references) or any(
        written_columns(t, table) for t in table.triggers
    )


def log_notes(stages: Iterable[StageTable]) -> list[str]:
    """Return the note that the created rows of these log tables are kept, or [] if there are no such tables."""
    names = ", ".join(sorted(stage.table.name for stage in stages))
    return [f"the created rows of {names} are kept, because triggers write them as a log"] if names else []


def _hashes_of(stage: StageTable, names: Sequence[str]) -> str:
    """Return SQL for a text with one hash for each of these live columns, separated by commas."""
    return f"ARRAY[{', '.join(f'hashtext({stage.live(name)})' for name in names)}]::text"


def _differences(names: Sequence[str], before: Mapping[int, str], after: Mapping[int, str]) -> tuple[Columns, set[int]]:
    """Compare two readings of column hashes, and return the columns and the rows that differ, of the rows in both."""
    rows = {row for row, hashes in before.items() if after.get(row, hashes) != hashes}
    columns = frozenset(
        name
        for row in rows
        for name, old, new in zip(names, before[row].split(","), after[row].split(","), strict=True)
        if old != new
    )
    return columns, rows


def _spread(rows: Collection[int], count: int = _SAMPLE_ROWS) -> list[int]:
    """Return a sample of at most ``count`` rows, evenly spread over the row numbers."""
    return sorted(rows)[:: len(rows) // count + 1]


def _by_pattern(states: Mapping[int, str]) -> list[int]:
    """Return a sample with rows of each pattern of column states, because a trigger may react to one column only."""
    patterns = defaultdict(list)
    for row, found in states.items():
        patterns[found].append(row)
    return _spread([row for rows in patterns.values() for row in _spread(rows)], _MAX_SAMPLE_ROWS)

"""Applies the rule to staged rows: locks and compares the live rows, finds the triggers' columns, and writes.

A row is locked by the statement that compares it, so no other transaction changes it between comparison and write.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from psycopg import Rollback

from threefold.features.undo.merge import DELETED, INSERTED, NO_COLUMNS, UPDATED, Columns, RowObstacle, TablePlan
from threefold.features.undo.records_results import RowOutcome
from threefold.features.undo.write import moved_keys, returned_rows, side_effects, statements
from threefold.features.undo.write.live_rows import LiveRows
from threefold.features.undo.write.row_writer import RowWriter
from threefold.features.undo.write.stage import StageTable
from threefold.features.undo.write.trigger_source import inserts_into
from threefold.features.undo.write.triggers import TriggerEffects, TriggerTrial, log_notes

_CHECK_NOW: Final = "SET CONSTRAINTS ALL IMMEDIATE"
_DEFERRABLE_TRIGGERS: Final = """
    SELECT string_agg(DISTINCT connamespace::regnamespace::text || '.' || quote_ident(conname), ', ') FROM pg_constraint
    WHERE contype = 't' AND condeferrable AND has_schema_privilege(connamespace, 'USAGE')"""


@dataclass(slots=True)
class MergeResult:
    """What `merge` has done: each table's finished plan, the columns that it left to triggers, and notes."""

    plans: dict[StageTable, TablePlan]
    left_to_triggers: dict[StageTable, Columns]
    notes: list[str]
    unplanned: dict[int, list[str]]  # a table's OID → what triggers have done in it


@dataclass(frozen=True, slots=True)
class _Comparison:
    """How the live rows of one table compare with their images, before anything is written."""

    states: Mapping[int, str]  # the columns' states of the updated rows that exist
    back: set[int]  # deleted rows that exist again as they were
    unchanged: Mapping[int, bool] | None  # whether each existing created row is unchanged; None: all are kept
    altered: dict[int, Columns] = field(default_factory=dict)  # rows that are skipped: triggers change these columns

    @property
    def removable(self) -> set[int]:
        """Return the created rows that may be removed, because they are still as the transaction left them."""
        return {row for row, same in (self.unchanged or {}).items() if same}


async def merge(live: LiveRows, stages: Sequence[StageTable], removing: Sequence[StageTable]) -> MergeResult:
    """Apply the rule of the undo to the chosen rows of all ``stages``, and write them in the open transaction.

    ``removing`` are the stages whose created rows are removed. If triggers insist on other values in a row, the write
    is rolled back and repeated without that row.
    """
    compared = {stage: await _compare(live, stage, remove=stage in removing) for stage in stages}
    states = {stage: each.states for stage, each in compared.items()}
    effects = await TriggerTrial(live, states, {stage: each.removable for stage, each in compared.items()}).run()
    while True:
        async with live.session.connection.transaction():
            if merged := await _write_exactly(live, compared, effects):
                return merged
            raise Rollback


async def _write_exactly(
    live: LiveRows, compared: Mapping[StageTable, _Comparison], effects: TriggerEffects
) -> MergeResult | None:
    """Write the rows, and repair what triggers change in them. Returns None after it has added to ``altered``.

    If a counter that a trigger keeps cannot get its old value, the write is rolled back and repeated with that counter
    at its default (returned_rows.py).
    """
    stages = list(compared)
    before = await side_effects.row_statistics(live.session)
    async with live.session.connection.transaction():
        plans = await _write(live, compared, effects)
        unplanned = dict(side_effects.unplanned_writes(await side_effects.row_statistics(live.session, before), plans))
        restarted = await returned_rows.counters_to_restart(live, plans, effects)
        if restarted:
            raise Rollback
    if restarted:
        await returned_rows.restart_counters(live, restarted)
        plans = await _write(live, compared, effects)
    await returned_rows.write_own_values(live, plans, effects)
    notes = [*(_restart_note(stage, rows) for stage, rows in restarted.items()), *log_notes(effects.logs)]
    has_triggers = any(each.table.triggers for each in stages)
    for stage, plan in reversed(plans.items()):
        if has_triggers:
            if altered := await returned_rows.write_old_values(live, stage, plan, effects, restarted.get(stage, {})):
                compared[stage].altered.update(altered)
                return None
            await side_effects.read_back(live, stage, plan)
        by_trigger = any(inserts_into(trigger, stage.table) for each in stages for trigger in each.table.triggers)
        found = RowOutcome.INSERTED_BACK if by_trigger and not stage.key_changed else RowOutcome.ALREADY_BACK
        plan.mark(list(await _as_before(live, stage, plan.to_insert)), found)
        plan.close()
        for row, columns in compared[stage].altered.items():
            plan.outcomes[RowOutcome.REJECTED].add(row)
            plan.obstacles[row] = RowObstacle(RowOutcome.REJECTED, f"a trigger changes {', '.join(sorted(columns))}")
    left = {stage: NO_COLUMNS.union(*set(effects.left[stage].values())) & set(stage.changed) for stage in stages}
    return MergeResult(plans, left, notes, unplanned if has_triggers else {})


async def _compare(live: LiveRows, stage: StageTable, *, remove: bool) -> _Comparison:
    """Lock the live rows that the transaction updated in one table, and compare the chosen rows with their images.

    With ``remove``, the created rows are locked and compared too. Updated rows that no longer exist are added to
    ``stage.gone``.
    """
    updated = stage.chosen(UPDATED) - stage.gone if stage.gone else stage.chosen(UPDATED)
    states = await live.read(stage, updated, statements.column_states(stage), "NO KEY UPDATE")
    stage.gone |= updated - states.keys()
    await moved_keys.mark_reassigned(live, stage, states)
    # Where keys were changed, the row under a deleted row's key may still move away.
    back = set() if stage.key_changed else await _as_before(live, stage, stage.chosen(DELETED))
    unchanged = None
    if remove:  # this lock also keeps new references out
        unchanged = await live.read(stage, stage.chosen(INSERTED), statements.unchanged_since(stage), "UPDATE")
    return _Comparison(states, back, unchanged)


async def _as_before(live: LiveRows, stage: StageTable, deleted: set[int]) -> set[int]:
    """Return those of the ``deleted`` rows that exist again in the live table with their old values."""
    columns = [name for name in stage.writable if name not in stage.insert_values]
    found = await live.read(stage, deleted, statements.equals(stage, columns, stage.before))
    return {row for row, equal in found.items() if equal}


def _plan(stage: StageTable, compared: _Comparison, effects: TriggerEffects) -> TablePlan:
    """Turn the comparison of one table's rows into the plan of what to update, insert and remove."""
    plan = TablePlan()
    plan.outcomes[RowOutcome.ERASED] = stage.erased
    plan.outcomes[RowOutcome.ALREADY_BACK] |= stage.back
    plan.add_updated(
        stage.chosen(UPDATED) - compared.altered.keys(), stage.changed, compared.states, effects.left[stage]
    )
    plan.add_deleted(stage.chosen(DELETED) - compared.altered.keys(), compared.back)
    if compared.unchanged is None or stage in effects.logs:
        plan.outcomes[RowOutcome.CREATED_KEPT] = stage.chosen(INSERTED)
    else:
        plan.add_created(stage.chosen(INSERTED), compared.unchanged)
    return plan


async def _write(
    live: LiveRows, compared: Mapping[StageTable, _Comparison], effects: TriggerEffects
) -> dict[StageTable, TablePlan]:
    """Plan and write the rows of all tables, and return the plans with their outcomes, parents first.

    Constraints are checked after each statement, so that a row can be skipped. Deferrable triggers wait for the end,
    because they check conditions over several tables. If one fails there, the write is repeated without deferring,
    which finds the row.
    """
    for deferrable in (await live.session.value(_DEFERRABLE_TRIGGERS), None):
        plans = {stage: _plan(stage, each, effects) for stage, each in compared.items()}
        writer = RowWriter(live, plans)
        async with live.session.connection.transaction():
            await live.session.run(_CHECK_NOW + (f"; SET CONSTRAINTS {deferrable} DEFERRED" if deferrable else ""))
            await writer.run()
            if deferrable and await live.attempt(live.session.run(_CHECK_NOW)):
                raise Rollback
            break
    plans = {stage: plans[stage] for group in writer.groups for stage in group}
    for stage in plans:
        if await returned_rows.adopt_recreated(live, stage, plans):
            await writer.run()  # their children can return now
    return plans


def _restart_note(stage: StageTable, rows: Mapping[int, Columns]) -> str:
    """Return the note that asks the user to check the counters that triggers have recomputed in these rows."""
    columns = ", ".join(sorted(NO_COLUMNS.union(*rows.values())))
    return (
        f"check {columns} in {len(rows)} of the returned rows of {stage.table.name}: some of their related rows are "
        "missing or changed, so triggers compute the value again, starting from the column's default for a number, "
        "and from the old value for any other type"
    )

"""Finds out what triggers have done beyond the plan, so that the report says it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from typing import Final

from threefold.features.undo.merge import AS_AFTER, NO_COLUMNS, RowObstacle, TablePlan, with_state
from threefold.features.undo.records_results import RowOutcome
from threefold.features.undo.tables import UserTable
from threefold.features.undo.undo_session import UndoSession
from threefold.features.undo.write import statements
from threefold.features.undo.write.live_rows import LiveRows
from threefold.features.undo.write.stage import StageTable

RowStatistics = dict[int, tuple[int, ...]]  # a table's OID → rows inserted, updated, deleted

_STATISTICS: Final = """
    SELECT coalesce(pg_partition_root(oid)::oid, oid), sum(pg_stat_get_xact_tuples_inserted(oid))::int8,
           sum(pg_stat_get_xact_tuples_updated(oid))::int8, sum(pg_stat_get_xact_tuples_deleted(oid))::int8
    FROM pg_class WHERE relkind = 'r' AND relpersistence = 'p' AND oid >= 16384 GROUP BY 1"""
_KEPT: Final = RowObstacle(RowOutcome.REJECTED, "a trigger keeps the present value")


async def row_statistics(session: UndoSession, since: RowStatistics | None = None) -> RowStatistics:
    """Return for each table how many rows this transaction has inserted, updated and deleted.

    Writes that were rolled back to a savepoint are included. The earlier result ``since`` is subtracted.
    """
    return {
        oid: tuple(now - then for now, then in zip(counts, (since or {}).get(oid, (0, 0, 0)), strict=True))
        for oid, *counts in await session.rows(_STATISTICS)
    }


def unplanned_writes(written: RowStatistics, plans: Mapping[StageTable, TablePlan]) -> Iterator[tuple[int, list[str]]]:
    """Yield each table's OID in which more rows were ``written`` than planned, with verbs such as "insert".

    Triggers or cascades have made these writes. A table is skipped if attempts have failed in it or rows may have moved
    between its partitions, because the numbers then say nothing.
    """
    by_oid = {stage.table.oid: (stage.table.partitioned, plan) for stage, plan in plans.items()}
    for oid, counts in written.items():
        partitioned, plan = by_oid.get(oid, (False, TablePlan()))
        own: dict[str, Sized] = {
            "insert": plan.outcomes[RowOutcome.INSERTED_BACK],
            "update": plan.written,
            "delete": plan.outcomes[RowOutcome.REMOVED],
        }
        verbs = [verb for (verb, rows), count in zip(own.items(), counts, strict=True) if count > len(rows)]
        if verbs and not (plan.obstacles or (partitioned and plan.written)):
            yield oid, verbs


def unplanned_notes(tables: Iterable[UserTable], unplanned: Mapping[int, Sequence[str]]) -> list[str]:
    """Return one note on what triggers or cascades have also written in these ``tables``, or [] if nothing.

    ``unplanned`` is the result of `unplanned_writes`.
    """
    by_verbs = defaultdict(list)
    for table in tables:
        if verbs := unplanned.get(table.oid):
            by_verbs[" and ".join(verbs)].append(table.name)
    writes = "; ".join(f"{verbs} rows of {', '.join(names)}" for verbs, names in by_verbs.items())
    return [f"triggers or cascades also {writes}"] if writes else []


async def read_back(live: LiveRows, stage: StageTable, plan: TablePlan) -> None:
    """Check that the updated rows really have their old values, and correct ``plan`` where a trigger prevented it.

    An update that a trigger has reverted counts as rejected.
    """
    for row, states in (await live.read(stage, plan.written, statements.column_states(stage))).items():
        if kept := plan.written[row] & with_state(stage.changed, states, AS_AFTER):
            plan.to_update[row] = plan.to_update.get(row, NO_COLUMNS) | kept
            plan.obstacles[row] = _KEPT
            if rest := plan.written.pop(row) - kept:
                plan.written[row] = rest

"""Deletes created rows, unless a trigger would delete other rows with them, as it may where no foreign key exists."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from threefold.records.merge import INSERTED
from threefold.records.results import Outcome
from threefold.records.write.live_rows import LiveRows, SuppressedError
from threefold.records.write.stage import Batch, Stage

_SHRINKAGE: Final = """
    SELECT coalesce(pg_partition_root(oid)::oid, oid),
           sum(pg_stat_get_xact_tuples_deleted(oid) - pg_stat_get_xact_tuples_inserted(oid))::int8
    FROM pg_class WHERE relkind = 'r' AND relpersistence = 'p' AND oid >= 16384 GROUP BY 1"""


async def remove_created(live: LiveRows, batch: Batch, stages: Collection[Stage]) -> None:
    """Raises SuppressedError, after which the caller rolls back."""
    if not any(stage.table.triggers for stage in batch):
        await live.delete(batch)
        return
    before = await _other_rows_deleted(live, stages)
    await live.delete(batch)
    if any(rows > before.get(oid, 0) for oid, rows in (await _other_rows_deleted(live, stages)).items()):
        raise SuppressedError("a trigger would delete other rows with it", Outcome.KEPT_NEWER)


async def _other_rows_deleted(live: LiveRows, stages: Collection[Stage]) -> dict[int, int]:
    """For each table, a number that grows when this transaction deletes a row other than a created one."""
    counts = dict(await live.session.rows(_SHRINKAGE))
    for stage in stages:
        if stage.rows[INSERTED] and stage.table.readable and stage.table.oid in counts:
            await live.follow({stage: list(stage.rows[INSERTED])})
            query = f"SELECT count(*) FROM {stage.joined} WHERE s.kind = '{INSERTED}'"
            counts[stage.table.oid] += await live.session.value(query)
    return counts

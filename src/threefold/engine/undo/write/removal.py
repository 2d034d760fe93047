"""Deletes created rows, unless a trigger would delete other rows with them, as it may where no foreign key exists."""

from __future__ import annotations

from collections.abc import Collection

from threefold.engine.undo.merge import INSERTED
from threefold.engine.undo.results import Outcome
from threefold.engine.undo.write.live_rows import LiveRows, SuppressedError
from threefold.engine.undo.write.side_effects import row_statistics
from threefold.engine.undo.write.stage import Batch, Stage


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
    counts = {oid: deleted - inserted for oid, (inserted, _, deleted) in (await row_statistics(live.session)).items()}
    for stage in stages:
        if stage.rows[INSERTED] and stage.table.readable and stage.table.oid in counts:
            await live.follow({stage: list(stage.rows[INSERTED])})
            query = f"SELECT count(*) FROM {stage.joined} WHERE s.kind = '{INSERTED}'"
            counts[stage.table.oid] += await live.session.value(query)
    return counts

"""Reports the rows of a transaction that an undo of chosen records leaves out.

They may belong to the chosen records without a foreign key, as attachments often do.
"""

from __future__ import annotations

import heapq
from typing import Final

from threefold.features.undo.merge import AS_AFTER, DELETED, INSERTED, UPDATED
from threefold.features.undo.names import key_text
from threefold.features.undo.results import LeftOut, LeftOutRow
from threefold.features.undo.write import statements
from threefold.features.undo.write.live_rows import LiveRows
from threefold.features.undo.write.report import label
from threefold.features.undo.write.stage import Stage, among

_CHANGES: Final = {DELETED: "deleted", UPDATED: "updated", INSERTED: "inserted"}
_EXAMPLES: Final = 20


async def left_out(live: LiveRows, stage: Stage, limit: int | None) -> LeftOut | None:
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
            found = await live.session.rows(_example_query(stage, heapq.nsmallest(limit or _EXAMPLES, own)))
            examples += [LeftOutRow(change, key_text(key), text or "") for key, text in found]
    return LeftOut(stage.table.name, examples=tuple(examples), **counts)


async def _settled(live: LiveRows, stage: Stage) -> set[int]:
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


def _example_query(stage: Stage, rows: list[int]) -> str:
    """Return the query for the key and the label of these rows, which the report shows as left out."""
    key = ", ".join(map(stage.original, stage.key))
    return f"SELECT ARRAY[{key}]::text[], {label(stage, stage.after)} FROM {stage.sql} s WHERE {among(rows)} ORDER BY n"

"""Sets back a key and the references to it in one statement: without a cascade, neither can change alone."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from threefold.features.undo.merge import Columns, TablePlan
from threefold.features.undo.order import reachable
from threefold.features.undo.tables import ForeignKey
from threefold.features.undo.write import moved_keys, screening, statements
from threefold.features.undo.write.live_rows import LiveRows, SuppressedError, old_values
from threefold.features.undo.write.relatives import references
from threefold.features.undo.write.stage import Batch, Stage, among

Family = frozenset[tuple[Stage, int]]  # rows that are connected by references
Parts = dict[tuple[Stage, Columns], list[int]]


async def write_linked(live: LiveRows, plans: Mapping[Stage, TablePlan], blocked: Batch) -> None:
    """Set back ``blocked`` rows that reference each other, each connected group within one statement."""
    if families := await _families(live, blocked):
        await _write(live, plans, families)


async def _families(live: LiveRows, blocked: Batch) -> list[Family]:
    """Group the ``blocked`` rows that were connected by references before the transaction. Lone rows are omitted."""
    links = defaultdict(list)
    for child, rows in blocked.items():
        for key, parent in child.parents:
            if rows and blocked.get(parent):
                query = f"""SELECT c.n, p.n FROM {child.sql} c, {parent.sql} p WHERE {among(rows, "c")}
                    AND {among(blocked[parent], "p")} AND {references(key, child, parent, Stage.before)}"""
                for own, other in await live.session.rows(query):
                    links[child, own].append((parent, other))
                    links[parent, other].append((child, own))
    families = []
    while links:
        families.append(reachable(next(iter(links)), links.pop))
    return families


async def _write(live: LiveRows, plans: Mapping[Stage, TablePlan], families: Sequence[Family]) -> None:
    """Set back these groups of connected rows in one statement, and record the written rows in ``plans``.

    A group that fails, for example because a newer row references its key, is found by halving and stays unwritten.
    """
    parts: Parts = defaultdict(list)
    for stage, row in (member for family in families for member in family):
        parts[stage, plans[stage].to_update[row]].append(row)
    if not await live.attempt(_write_parts(live, plans, parts)):
        for (stage, columns), rows in parts.items():
            plans[stage].mark_updated(rows, columns)
    elif middle := len(families) // 2:
        await _write(live, plans, families[:middle])
        await _write(live, plans, families[middle:])


async def _write_parts(live: LiveRows, plans: Mapping[Stage, TablePlan], parts: Parts) -> None:
    """Set back the rows of several tables in one statement, and check that each keeps the right parent.

    ``parts`` has the rows for each stage and set of columns. Raises SuppressedError if a row would end under another
    parent than its old or its present one.
    """

    def together(key: ForeignKey) -> Batch:
        """Return the rows whose reference by the foreign key ``key`` this same statement sets back."""
        batch: Batch = defaultdict(list)
        for (stage, columns), rows in parts.items():
            batch[stage] += rows if columns & key.columns.keys() else []
        return batch

    async def require_none(screens: Iterable[screening.Screen]) -> None:
        """Run these screening queries, and raise SuppressedError if one of them finds a row."""
        for query, obstacle in screens:
            if await live.session.column(query):
                raise SuppressedError(obstacle.reason)

    for (stage, _), rows in parts.items():
        await live.follow({stage: rows})
    updates = []
    for (stage, columns), rows in parts.items():
        await require_none(screening.for_key_change(columns, stage, {stage: rows}, together))
        updates.append(statements.update(stage, rows, old_values(stage, columns), statements.guard(stage, columns)))
    await live.write_all(updates, sum(map(len, parts.values())))
    for (stage, columns), rows in parts.items():
        await live.follow_keys(stage, rows, old_values(stage, columns))
        await live.follow({stage: rows})
    for (stage, columns), rows in parts.items():
        await require_none(moved_keys.for_update(plans, columns, stage, {stage: rows}))

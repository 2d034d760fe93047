"""Keeps each row with its parent where the transaction changed keys that other rows reference.

There, the old value of a reference may now be the key of another row. Three rules apply:

- A reference gets its old value only while its old parent is the row with that key.
- A reference that the transaction gave to another parent has changed, also if its value is the same. ON UPDATE CASCADE
  takes it along with that parent, so it is written afterwards.
- Without a cascade, a key changes only together with all rows that reference it (screening.py, `write_linked`).

`write_linked` sets back a key and the references to it in one statement, because neither can then change alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from threefold.features.undo.merge import (
    AS_AFTER,
    AS_BEFORE,
    DELETED,
    NEWER,
    NO_COLUMNS,
    UNTOUCHED,
    UPDATED,
    Columns,
    RowObstacle,
    TablePlan,
)
from threefold.features.undo.records_results import RowOutcome
from threefold.features.undo.tables import ForeignKey, reachable
from threefold.features.undo.undo_session import UndoSession
from threefold.features.undo.write import screening, statements
from threefold.features.undo.write.live_rows import LiveRows, SuppressedError, old_values, references
from threefold.features.undo.write.screening import Screen
from threefold.features.undo.write.stage import Batch, StageTable, among

Family = frozenset[tuple[StageTable, int]]  # rows that are connected by references
Parts = dict[tuple[StageTable, Columns], list[int]]


def different_rows(stage: StageTable) -> str:
    """Return the SQL condition that the deleted row ``c`` is another row than a created one with the same key.

    That is so if its key includes a reference to a parent that the transaction has deleted or given another key. The
    created row then has another parent.
    """
    had = (
        f"EXISTS (SELECT FROM {parent.sql} p WHERE (p.kind = '{DELETED}' OR {_moved(key, parent)}) "
        f"AND {references(key, stage, parent, StageTable.before)})"
        for key, parent in stage.moving_parents
        if key.columns.keys() <= set(stage.key)
    )
    return " OR ".join(had) or "false"


def has_moved_parent(stage: StageTable) -> str:
    """Return the SQL condition that the old reference of row ``s`` is the key that a parent has got since."""

    def side(each: StageTable, name: str, alias: str) -> str:
        """Return SQL for the BEFORE value of a column of the child ``s``, or for the AFTER value of a parent's."""
        return each.before(name, alias) if alias == "s" else each.after(name, alias)

    found = (
        f"EXISTS (SELECT FROM {parent.sql} p WHERE {_moved(key, parent)} "
        f"AND {references(key, stage, parent, side, alias='s')})"
        for key, parent in stage.moving_parents
        if key.on_update == "c"
    )
    return " OR ".join(found) or "false"


async def find_reassigned(session: UndoSession, stage: StageTable) -> None:
    """Find the rows whose reference kept its value while the transaction gave that key to another parent.

    For example, after customers 1 and 2 have exchanged their ids, an order that still has customer_id 1 belongs to the
    other customer. Such rows become updated rows, and are recorded in ``stage.reassigned``. The columns that a cascade
    will write count as changed.
    """
    carried: set[str] = set()
    for key, parent in stage.moving_parents:
        for own, other in key.columns.items() if key.on_update == "c" else ():
            if other not in parent.changed or own not in stage.writable:
                continue
            carried.add(own)
            same_values = ", ".join(
                f"{stage.slot('b', name)} = CASE kind WHEN '{UPDATED}' THEN {stage.before(name, 'c')} "
                f"ELSE {stage.after(name, 'c')} END"
                for name in stage.places
            )
            for row in await session.column(f"""
                UPDATE {stage.sql} c SET kind = '{UPDATED}', {same_values}
                WHERE (kind = '{UNTOUCHED}' OR {stage.before(own, "c")} = {stage.after(own, "c")})
                  AND EXISTS (SELECT FROM {parent.sql} p WHERE {_differs(parent, [other])}
                              AND {references(key, stage, parent, StageTable.after)}) RETURNING n"""):
                stage.rows[UPDATED].add(row)
                stage.reassigned.setdefault(own, set()).add(row)
    stage.changed = tuple(name for name in stage.writable if name in carried or name in stage.changed)


async def mark_reassigned(live: LiveRows, stage: StageTable, states: dict[int, str]) -> None:
    """Correct the state (merge.py) of each reassigned reference in ``states``, which its value alone cannot show.

    A reference with another value than AFTER is newer work. Otherwise it must be set back if it does not lead to its
    old parent, and is as before if it does.
    """
    for name, rows in stage.reassigned.items():
        present = sorted(rows & states.keys())
        astray: set[int] = set()  # the rows that do not lead to their old parent
        for query, obstacle in _screens({}, stage, stage.joined, present, _written(stage, NO_COLUMNS)):
            if name in obstacle.columns:
                astray.update(await live.session.column(query))
        is_unchanged = await live.read(stage, present, statements.guard(stage, [name]))

        place = stage.changed.index(name)  # a row's state has one letter for each changed column
        for row in is_unchanged:
            if not is_unchanged[row]:
                state = NEWER
            elif row in astray:
                state = AS_AFTER
            else:
                state = AS_BEFORE
            states[row] = states[row][:place] + state + states[row][place + 1 :]


def for_insert(plans: Mapping[StageTable, TablePlan], stage: StageTable, batch: Batch) -> Iterator[Screen]:
    """Return queries for the rows of ``batch`` that, once inserted, would not reference their old parent."""
    yield from _screens(plans, stage, f"{stage.sql} s", batch[stage], _written(stage, stage.places))
    yield from _orphans(plans, stage, batch[stage])


def for_update(
    plans: Mapping[StageTable, TablePlan], columns: Columns, stage: StageTable, batch: Batch
) -> Iterator[Screen]:
    """Return queries for the rows of ``batch`` that would miss their old parent if ``columns`` were set back."""
    screens = _screens(plans, stage, stage.joined, batch[stage], _written(stage, columns))
    for query, obstacle in (*screens, *_orphans(plans, stage, batch[stage])):
        if columns & obstacle.columns:
            yield query, obstacle


def _orphans(plans: Mapping[StageTable, TablePlan], stage: StageTable, rows: Sequence[int]) -> Iterator[Screen]:
    """Yield queries for the ``rows`` whose parent's key a stranger has (reused_keys.py), unless the parent is back."""
    for key, orphans in stage.orphans.items():
        values = {other: stage.cast(own, stage.before(own, "c")) for own, other in key.columns.items()}
        query = f"""SELECT c.n FROM {stage.sql} c
            WHERE {among(orphans.intersection(rows), "c")} AND {screening.has_row(key.parent, values)}"""
        if parent := dict(stage.parents).get(key):
            plan = plans[parent]
            whole = parent.paired & plan.written.keys() - plan.outcomes[RowOutcome.KEPT_NEWER] - plan.to_update.keys()
            query += f""" AND NOT EXISTS (SELECT FROM {parent.sql} p
                WHERE {references(key, stage, parent, StageTable.before)}
                AND ({among(whole | plan.outcomes[RowOutcome.INSERTED_BACK], "p")} OR {_moved(key, parent)}))"""
        reason = f"another row of {key.parent.name} has the {', '.join(key.columns.values())} of its parent now"
        yield query, RowObstacle(RowOutcome.PARENT_GONE, reason, frozenset(key.columns))


def _written(stage: StageTable, columns: Collection[str]) -> Callable[[str], str]:
    """Return a function that gives the SQL for a column's value in a row once these ``columns`` are set back."""
    return lambda name: stage.cast(name, stage.before(name)) if name in columns else stage.table.columns[name].typed()


def _screens(
    plans: Mapping[StageTable, TablePlan],
    stage: StageTable,
    source: str,
    rows: Sequence[int],
    value: Callable[[str], str],
) -> Iterator[Screen]:
    """Yield for each foreign key to changed keys a query for the ``rows`` that would miss their old parent.

    ``value`` gives the SQL for a column's value after the write, and ``source`` is the FROM clause. In the query, ``p``
    is the staged parent and ``o`` its live row. A row misses its old parent if that has another key now, if it is
    deleted and replaced, or if a moved row has the referenced key.
    """
    for key, parent in stage.moving_parents:
        columns = parent.table.columns
        is_old = references(key, stage, parent, StageTable.before, alias="s")
        has_key = " AND ".join(columns[other].equals(value(own), "o") for own, other in key.columns.items())
        returned = plans[parent].outcomes[RowOutcome.INSERTED_BACK] if parent in plans else set()
        whole = " AND ".join(
            f"{columns[name].text('o')} IS NOT DISTINCT FROM {parent.before(name, 'p')}" for name in parent.writable
        )
        live_row = f"{parent.table.only} o ON {parent.match('o', 'p')} AND NOT {among(parent.gone, 'p')}"
        pairs = f"SELECT s.n FROM {source} JOIN {parent.sql} p ON {is_old}"
        elsewhere = f"""{pairs} LEFT JOIN {live_row} WHERE {among(rows)} AND ({has_key}) IS NOT TRUE
            AND {_moved(key, parent)}"""
        replaced = f"""{pairs} JOIN {live_row} WHERE {among(rows)} AND p.kind = '{DELETED}'
            AND NOT ({among(returned, "p")} OR {whole})"""
        taken = f"""SELECT s.n FROM {source} JOIN ({parent.sql} p JOIN {live_row}) ON {has_key}
            WHERE {among(rows)} AND {_moved(key, parent)} AND ({is_old}) IS NOT TRUE"""
        reason = f"the row of {parent.table.name} that it referenced does not have its old key"
        obstacle = RowObstacle(RowOutcome.PARENT_GONE, reason, frozenset(key.columns))
        yield f"{elsewhere} UNION {replaced} UNION {taken}", obstacle


def _moved(key: ForeignKey, parent: StageTable) -> str:
    """Return the SQL condition that the key of parent ``p`` is changed by the transaction or by the undo's cascade."""
    carried = set[int]().union(*(parent.reassigned.get(name, ()) for name in key.columns.values()))
    return f"({_differs(parent, key.columns.values())} OR {among(carried, 'p')})"


def _differs(parent: StageTable, columns: Collection[str]) -> str:
    """Return the SQL condition that the transaction has updated one of these ``columns`` in the staged row ``p``."""
    differ = " OR ".join(f"{parent.before(name, 'p')} IS DISTINCT FROM {parent.after(name, 'p')}" for name in columns)
    return f"p.kind = '{UPDATED}' AND ({differ})"


async def write_linked(live: LiveRows, plans: Mapping[StageTable, TablePlan], blocked: Batch) -> None:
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
                    AND {among(blocked[parent], "p")} AND {references(key, child, parent, StageTable.before)}"""
                for own, other in await live.session.rows(query):
                    links[child, own].append((parent, other))
                    links[parent, other].append((child, own))
    families = []
    while links:
        families.append(reachable(next(iter(links)), links.pop))
    return families


async def _write(live: LiveRows, plans: Mapping[StageTable, TablePlan], families: Sequence[Family]) -> None:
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


async def _write_parts(live: LiveRows, plans: Mapping[StageTable, TablePlan], parts: Parts) -> None:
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
        await require_none(for_update(plans, columns, stage, {stage: rows}))

"""Queries that find, for many rows at once, those that a constraint does not allow. Pure.

For inserts and updates they only save time: PostgreSQL's own checks decide about all other rows. For removals and key
changes they are needed, because PostgreSQL would delete or change newer rows without an error.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from threefold.features.undo.merge import Columns, RowObstacle
from threefold.features.undo.records_results import RowOutcome
from threefold.features.undo.tables import ForeignKey, Unique, UserTable
from threefold.features.undo.write.stage import Batch, StageTable, among

Screen = tuple[str, RowObstacle]  # a query for row numbers, and what these rows meet


def for_insert(stage: StageTable, batch: Batch) -> Iterator[Screen]:
    """Yield queries for the rows of ``batch`` that cannot be inserted: a unique value is taken, or a parent is gone."""

    def value(name: str) -> str:
        """Return SQL for the value that a column of the returning row gets, which is its BEFORE value."""
        return stage.cast(name, stage.before(name))

    rows = f"SELECT s.n FROM {stage.sql} s WHERE {among(batch[stage])}"
    for unique in stage.table.uniques:
        if stage.has(unique.columns):
            yield f"{rows} AND {has_row(stage.table, {c: value(c) for c in unique.columns})}", _taken(unique)
    returning = {key: parent for key, parent in stage.parents if batch.get(parent)}
    for key in filter(_can_check, stage.table.references):
        if stage.has(key.columns):
            query = f"{rows} AND {_lacks_parent(key, value)}"
            if parent := returning.get(key):
                same = " AND ".join(
                    f"{parent.cast(p, parent.before(p, 'p'))} = {value(c)}" for c, p in key.columns.items()
                )
                query += f" AND NOT EXISTS (SELECT FROM {parent.sql} p WHERE {among(batch[parent], 'p')} AND {same})"
            yield query, _parent_gone(key)


def for_update(columns: Columns, stage: StageTable, batch: Batch) -> Iterator[Screen]:
    """Yield queries for the rows whose ``columns`` cannot be set back: a unique value is taken, or a parent is gone."""

    def value(name: str) -> str:
        """Return SQL for a column's value after the update: BEFORE if it is set back, or else the live value."""
        return stage.cast(name, stage.before(name)) if name in columns else stage.table.columns[name].typed()

    rows = f"SELECT s.n FROM {stage.joined} WHERE {among(batch[stage])}"
    for unique in stage.table.uniques:
        if not columns.isdisjoint(unique.columns):
            other = "(o.tableoid <> t.tableoid OR o.ctid <> t.ctid)"
            yield f"{rows} AND {has_row(stage.table, {c: value(c) for c in unique.columns}, other)}", _taken(unique)
    for key in filter(_can_check, stage.table.references):
        own_key_changes = key.parent is stage.table and not columns.isdisjoint(key.columns.values())
        if not columns.isdisjoint(key.columns) and not own_key_changes:
            yield f"{rows} AND {_lacks_parent(key, value)}", _parent_gone(key)


def for_key_change(
    columns: Columns, stage: StageTable, batch: Batch, together: Callable[[ForeignKey], Batch] | None = None
) -> Iterator[Screen]:
    """Yield queries for the rows whose key must stay, because other rows reference it without ON UPDATE CASCADE.

    If ``columns`` were set back, those references would be overwritten, or would pass to the next row with the key.
    ``together`` gives the rows whose references the same statement sets back, which are no obstacle.
    """
    for key in stage.table.referrers:
        overwrites = key.on_update in "nd"
        if key.on_update != "c" and not columns.isdisjoint(key.columns.values()) and (overwrites or key.child.readable):
            yield _referenced(stage, batch, key, _not_among(together(key), key) if together else "true")


def for_removal(stage: StageTable, batch: Batch) -> Iterator[Screen]:
    """Yield queries for the rows of ``batch`` that must not be removed, because a row that stays references them."""
    for key in stage.table.referrers:
        yield _referenced(stage, batch, key, _not_among(batch, key))


def _not_among(batch: Batch, key: ForeignKey) -> str:
    """Return the SQL condition that the row ``o``, which references by ``key``, is not itself in ``batch``."""
    for child, rows in batch.items():
        if child.table is key.child:
            return f"NOT EXISTS (SELECT FROM {child.sql} c WHERE {among(rows, 'c')} AND {child.match('o', 'c')})"
    return "true"


def _referenced(stage: StageTable, batch: Batch, key: ForeignKey, condition: str) -> Screen:
    """Return the query, and the obstacle, for rows that a live row ``o`` with this ``condition`` references."""
    exists = f"EXISTS (SELECT FROM {key.child.only} o WHERE {key.joins('o', 't')} AND {condition})"
    query = f"SELECT s.n FROM {stage.joined} WHERE {among(batch[stage])} AND {exists}"
    reason = f"a row of {key.child.name} references it"
    return query, RowObstacle(RowOutcome.KEPT_NEWER, reason, frozenset(key.columns.values()))


def has_row(table: UserTable, values: Mapping[str, str], condition: str = "true") -> str:
    """Return the SQL condition that ``table`` has a live row ``o`` with these column ``values`` and ``condition``."""
    same = " AND ".join(table.columns[name].equals(value, "o") for name, value in values.items())
    return f"EXISTS (SELECT FROM {table.only} o WHERE {same} AND {condition})"


def _can_check(key: ForeignKey) -> bool:
    """Tell whether a query can predict this foreign key's check: it is enforced, and its parent is readable."""
    return key.enforced and key.parent.readable


def _lacks_parent(key: ForeignKey, value: Callable[[str], str]) -> str:
    """Return the SQL condition that a reference with these values has no NULL, and matches no live parent."""
    given = " AND ".join(f"{value(name)} IS NOT NULL" for name in key.columns)
    return f"{given} AND NOT {has_row(key.parent, {other: value(own) for own, other in key.columns.items()})}"


def _taken(unique: Unique) -> RowObstacle:
    """Return the obstacle for a row whose old value in this unique index belongs to another row now."""
    reason = f"another row has this {', '.join(unique.columns)} now"
    return RowObstacle(RowOutcome.KEY_TAKEN, reason, frozenset(unique.columns))


def _parent_gone(key: ForeignKey) -> RowObstacle:
    """Return the obstacle for a row whose old reference by this foreign key leads to no row now."""
    reason = f"{', '.join(key.columns)} references a row of {key.parent.name} that does not exist"
    return RowObstacle(RowOutcome.PARENT_GONE, reason, frozenset(key.columns))

"""The rule of an undo: which rows and columns are written, and which are kept. Pure.

BEFORE is a row just before the transaction's commit, AFTER just after it, and LIVE now. A column is written only if the
transaction changed it and LIVE still equals AFTER. Any other value is newer work.

The database compares the values (write/statements.py) and reports one letter for each column.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from threefold.features.undo.records_results import RowOutcome

# What the transaction did to a row. Untouched rows are needed to count equal rows in a table without a key.
UPDATED: Final = "u"
DELETED: Final = "d"
INSERTED: Final = "i"
UNTOUCHED: Final = "="

# The state of a column.
UNCHANGED: Final = "."  # by the transaction
AS_AFTER: Final = "a"
AS_BEFORE: Final = "b"
NEWER: Final = "n"

Columns = frozenset[str]
NO_COLUMNS: Final[Columns] = frozenset()


@dataclass(frozen=True, slots=True)
class RowObstacle:
    """The reason why a row cannot be written. ``columns`` are those that cause it, or empty if they are unknown."""

    outcome: RowOutcome
    reason: str
    columns: Columns = NO_COLUMNS


@dataclass(slots=True)
class TablePlan:
    """What remains to be written in one table, and the outcomes so far. Rows are known by their numbers."""

    to_update: dict[int, Columns] = field(default_factory=dict)
    to_insert: set[int] = field(default_factory=set)
    to_remove: set[int] = field(default_factory=set)
    written: dict[int, Columns] = field(default_factory=dict)
    obstacles: dict[int, RowObstacle] = field(default_factory=dict)
    outcomes: dict[RowOutcome, set[int]] = field(default_factory=lambda: defaultdict(set))

    @property
    def remaining(self) -> int:
        """Count the work that is left: each column to update, and each row to insert or remove."""
        return sum(map(len, self.to_update.values())) + len(self.to_insert) + len(self.to_remove)

    def add_updated(
        self, rows: Iterable[int], names: tuple[str, ...], states: Mapping[int, str], left: Mapping[int, Columns]
    ) -> None:
        """Plan for the ``rows`` that the transaction updated: which columns to set back, and what else to report.

        ``states`` has one letter for each of the columns ``names``, for each row that still exists. Any other row
        counts as deleted since. ``left`` has the columns of each row that are left to triggers.
        """
        for row in rows:
            if row not in states:
                self.outcomes[RowOutcome.DELETED_SINCE].add(row)
                continue
            columns, outcome = merge_columns(names, states[row], left.get(row, NO_COLUMNS))
            if columns:
                self.to_update[row] = columns
            if outcome:
                self.outcomes[outcome].add(row)

    def add_deleted(self, rows: set[int], back: set[int]) -> None:
        """Plan to insert the deleted ``rows`` again, except those in ``back``, which exist with their old values."""
        self.outcomes[RowOutcome.ALREADY_BACK] |= rows & back
        self.to_insert = rows - back

    def add_created(self, rows: Iterable[int], unchanged: Mapping[int, bool]) -> None:
        """Plan to remove the ``rows`` that the transaction created, unless they have changed since.

        ``unchanged`` says for each row that still exists whether it is as the transaction left it.
        """
        for row in rows:
            if unchanged.get(row):
                self.to_remove.add(row)
            else:
                self.outcomes[RowOutcome.KEPT_NEWER if row in unchanged else RowOutcome.ALREADY_BACK].add(row)

    def mark_updated(self, rows: Iterable[int], columns: Columns) -> None:
        """Record that these ``columns`` of the ``rows`` were set back, and take them out of the pending updates."""
        for row in rows:
            self.written[row] = self.written[row] | columns if row in self.written else columns
            self.cancel(row, columns)

    def cancel(self, row: int, columns: Columns) -> None:
        """Take columns out of a row's pending update."""
        if rest := self.to_update.pop(row, NO_COLUMNS) - columns:
            self.to_update[row] = rest

    def mark(self, rows: Sequence[int], outcome: RowOutcome) -> None:
        """Record that ``rows`` need no further insert or removal, and report them with this ``outcome``."""
        self.outcomes[outcome].update(rows)
        self.to_insert.difference_update(rows)
        self.to_remove.difference_update(rows)

    def close(self) -> None:
        """Complete the outcomes: written rows count as set back, and each remaining row gets that of its obstacle."""
        self.to_update = dict(self.to_update.items())  # a dict keeps the memory of removed keys
        self.outcomes[RowOutcome.UPDATED_BACK] = set(self.written)
        self.obstacles = {row: self.obstacles[row] for row in (*self.to_update, *self.to_insert, *self.to_remove)}
        for row, obstacle in self.obstacles.items():
            self.outcomes[obstacle.outcome].add(row)


@lru_cache(maxsize=4096)  # rows with the same states share one set
def merge_columns(names: tuple[str, ...], states: str, left: Columns) -> tuple[Columns, RowOutcome | None]:
    """Apply the rule to one updated row: return the columns to set back, and any further outcome to report.

    ``states`` has one letter for each of the columns ``names``. The columns in ``left`` are left to triggers and
    ignored. For example, with the names (price, note) and the states "an", price is set back, and the outcome is
    `RowOutcome.KEPT_NEWER` because of note.
    """
    columns = with_state(names, states, AS_AFTER) - left
    if with_state(names, states, NEWER) - left:
        return columns, RowOutcome.KEPT_NEWER
    if not columns and with_state(names, states, AS_BEFORE) - left:
        return columns, RowOutcome.ALREADY_BACK
    return columns, None


@lru_cache(maxsize=4096)
def with_state(names: tuple[str, ...], states: str, wanted: str) -> Columns:
    """Return the columns among ``names`` whose letter in ``states`` is one of the ``wanted`` letters."""
    return frozenset(name for name, state in zip(names, states, strict=True) if state in wanted)


def by_columns(rows: Mapping[int, Columns]) -> dict[Columns, list[int]]:
    """Group rows by the columns to write, so that one UPDATE serves each group. Rows without columns are omitted."""
    groups = defaultdict(list)
    for row, columns in rows.items():
        if columns:
            groups[columns].append(row)
    return groups

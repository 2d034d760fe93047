"""Decides whether a transaction is a mass change, and puts its counts into words. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final

from threefold.features.undo.log.file_names import describe_counts
from threefold.features.undo.records_results import TableCounts
from threefold.settings.sections.alerts_section import AlertsSection

_MAX_TABLES_NAMED: Final = 3


@dataclass(frozen=True, slots=True)
class AlertRules:
    """The limits from which a transaction is a mass change: the settings of [alerts] with the same names."""

    rows: int
    table_rows: int
    table_percent: float
    ignore: tuple[str, ...]

    @classmethod
    def of(cls, alerts: AlertsSection) -> AlertRules:
        return cls(alerts.rows, alerts.table_rows, alerts.table_percent, alerts.ignore)

    @property
    def min_rows(self) -> int:
        """Return the fewest changed rows that can break a limit, below which a transaction needs no check."""
        return min(self.rows, self.table_rows)

    def broken_by(self, tables: Iterable[TableCounts], sizes: Mapping[str, int]) -> str:
        """Return the name of the rule that a transaction with these counts breaks, or "" for an ordinary change.

        The rules are ``replaced`` for a truncated or dropped table, ``rows`` and ``table_percent``. ``sizes`` has the
        estimated rows of each table. Inserts do not count.
        """
        watched = [each for each in tables if not self.ignores(each.table)]
        changed = {each.table: each.updated + each.deleted for each in watched}
        if any(each.replaced for each in watched):
            return "replaced"
        if sum(changed.values()) >= self.rows:
            return "rows"
        for table, rows in changed.items():
            if rows >= self.table_rows and 100 * rows >= self.table_percent * sizes.get(table, 0):
                return "table_percent"
        return ""

    def ignores(self, table: str) -> bool:
        return matches_table(table, self.ignore)


def matches_table(table: str, patterns: Iterable[str]) -> bool:
    """Tell whether one of the patterns matches the table. A pattern without a dot applies in any schema."""
    bare = table.partition(".")[2]
    return any(fnmatchcase(table if "." in pattern else bare, pattern) for pattern in patterns)


def describe_tables(counts: Iterable[TableCounts]) -> str:
    """Summarise a transaction for an alert, as in "public.orders: 1,200 updated; public.items: 3 deleted".

    Up to three tables are named, and those with only inserts come last.
    """
    tables = sorted(counts, key=lambda each: (not each.replaced, -each.updated - each.deleted))
    parts = [f"{each.table}: {describe_counts(each)}" for each in tables[:_MAX_TABLES_NAMED]]
    others = len(tables) - len(parts)
    return "; ".join([*parts, f"and {others} more"] if others else parts)

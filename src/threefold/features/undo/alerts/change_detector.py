"""Finds the mass changes in one part of the log, and continues as it grows.

`AlertRules` decides whether a transaction is a mass change, and `describe_change` words its alert.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from threefold.features.undo.log.file_names import describe_counts
from threefold.features.undo.log.scanner import LogScanner
from threefold.features.undo.log.server_names import ServerNames, search_names
from threefold.features.undo.records_results import ChangeSummary, TableCounts
from threefold.features.undo.undo_session import LiveDatabase
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal import readers as wal_readers
from threefold.postgres.wal.heap_counts import ChangeCounter, CountedTransaction

_MAX_TABLES_NAMED: Final = 3

_MAX_NEW_NAMES: Final = 200_000  # all names are read again after so many: temporary tables add them without end


@dataclass(frozen=True, slots=True)
class AlertRules:
    """The limits from which a transaction is a mass change: the settings of [alerts] with the same names."""

    rows: int
    table_rows: int
    table_percent: float
    ignore: tuple[str, ...]

    @property
    def min_rows(self) -> int:
        """Return the fewest changed rows that can break a limit, below which a transaction needs no check."""
        return min(self.rows, self.table_rows)

    def broken_by(self, tables: Iterable[TableCounts], sizes: Mapping[str, int]) -> str:
        """Return the name of the rule that a transaction with these counts breaks, or "" for an ordinary change.

        The rules are ``replaced`` for a truncated or dropped table, ``rows`` and ``table_percent``. ``sizes`` has the
        estimated rows of each table. Inserts do not count.
        """
        watched = [each for each in tables if not self._ignores(each.table)]
        changed = {each.table: each.updated + each.deleted for each in watched}
        if any(each.replaced for each in watched):
            return "replaced"
        if sum(changed.values()) >= self.rows:
            return "rows"
        for table, rows in changed.items():
            if rows >= self.table_rows and 100 * rows >= self.table_percent * sizes.get(table, 0):
                return "table_percent"
        return ""

    def _ignores(self, table: str) -> bool:
        """Tell whether a pattern of ``ignore`` matches the table. A pattern without a dot applies in any schema."""
        bare = table.partition(".")[2]
        return any(fnmatchcase(table if "." in pattern else bare, pattern) for pattern in self.ignore)


def describe_change(change: ChangeSummary) -> str:
    """Summarise a transaction for an alert, as in "public.orders: 1,200 updated; public.items: 3 deleted".

    Up to three tables are named, and those with only inserts come last.
    """
    tables = sorted(change.tables, key=lambda each: (not each.replaced, -each.updated - each.deleted))
    parts = [f"{each.table}: {describe_counts(each)}" for each in tables[:_MAX_TABLES_NAMED]]
    others = len(tables) - len(parts)
    return "; ".join([*parts, f"and {others} more"] if others else parts)


class DetectedChange(NamedTuple):
    """A transaction that deserves an alert, with the rule that it breaks and the LSN of its commit."""

    change: ChangeSummary
    rule: str
    commit: int  # an LSN


class MassChangeDetector:
    """Counts the rows of each transaction in the log, and reports those that break an alert rule.

    ``live`` finds the active server, whose catalogs name the tables. The names are kept, so that a dropped table still
    has its name.
    """

    def __init__(self, rules: AlertRules, live: Callable[[], Awaitable[LiveDatabase]]) -> None:
        self._rules, self._live = rules, live
        self._names = ServerNames()
        self._max_names = -1
        self._counter: ChangeCounter | None = None
        self._start = 0

    @property
    def unreadable(self) -> dict[str, ThreefoldError]:
        """Return the databases whose catalogs cannot be read, each with its error."""
        return self._names.unreadable

    def restart(self) -> None:
        """Count the open transactions again in the next `scan`. Required after an error and after a fork."""
        self._counter = None

    async def scan(self, scanner: LogScanner, position: int) -> AsyncGenerator[tuple[int, list[DetectedChange]], None]:
        """Check the commits from ``position`` on. Yields the next position, and the mass changes before it."""
        if self._names.size() > self._max_names:
            await self._read_all_names()
        counter = self._counter or await self._new_counter(scanner, position)
        refreshed: set[int] = set()
        async with aclosing(scanner.feed(counter, counter.end or self._start, scanner.end)) as slices:
            async for _ in slices:
                batch = counter.take()
                self._names.learn(batch, counter.magic)
                candidates = sorted(batch.large + batch.undecided, key=lambda each: each.start)
                if databases := {each.database for each in candidates} - refreshed:
                    await self._names.read_catalogs(await self._live(), databases)
                    self._names.prepare(counter)
                    refreshed |= databases
                found = [await self._judge(scanner, counter, each) for each in candidates]
                yield max(position, counter.end), [each for each in found if each is not None]

    async def _read_all_names(self) -> None:
        """Replace all known names of tables by those in the live catalogs, and count the open transactions again."""
        names = ServerNames()
        await names.read_catalogs(await self._live())
        self._names, self._max_names, self._counter = names, names.size() + _MAX_NEW_NAMES, None

    async def _new_counter(self, scanner: LogScanner, position: int) -> ChangeCounter:
        """Start counting for the commits from ``position`` on, from where the transactions open there have begun."""
        self._start = await scanner.open_since(Lsn(min(position, scanner.end)))
        self._counter = wal_readers.ChangeCounter(position, self._rules.min_rows)
        self._names.prepare(self._counter)
        return self._counter

    async def _judge(
        self, scanner: LogScanner, counter: ChangeCounter, transaction: CountedTransaction
    ) -> DetectedChange | None:
        """Apply the alert rules to one counted transaction, and return its mass change, or None if it is ordinary.

        If it would cause an alert with unknown tables, the log is first searched for their names.
        """
        names, database = self._names, self._names.of(transaction.database)

        def lacks_names() -> bool:
            """Tell whether the transaction breaks a rule while some of its tables still have no name."""
            counts = names.counts(transaction, counter)
            return not counts.complete and bool(self._rules.broken_by(counts.tables, database.sizes))

        if database.database not in names.unreadable and lacks_names():
            await search_names(scanner, names, self._start, transaction.start, lacks_names)
        names.assign_roles(transaction, None, final=True)
        counts = names.counts(transaction, counter)
        rule = self._rules.broken_by(counts.tables, database.sizes)
        return DetectedChange(names.summary(transaction, counts), rule, transaction.start) if rule else None

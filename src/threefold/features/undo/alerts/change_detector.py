"""Finds the mass changes in one part of the log, and continues as it grows."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Final, NamedTuple

from threefold.features.undo.log.alert_rules import AlertRules
from threefold.features.undo.log.scanner import LogScanner
from threefold.features.undo.log.server_names import ServerNames, search_names
from threefold.features.undo.records_results import ChangeSummary
from threefold.features.undo.undo_session import LiveDatabase
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal import readers as wal_readers
from threefold.postgres.wal.heap_counts import ChangeCounter, CountedTransaction

_MAX_NEW_NAMES: Final = 200_000  # all names are read again after so many: temporary tables add them without end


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

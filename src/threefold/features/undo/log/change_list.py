"""Lists the newest and the largest transactions of a period, from the log in the stores.

One pass is usually enough. A transaction in a file that no longer exists is deferred until the log has named the file.
If too many are deferred, a second pass counts with all names known.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from heapq import heappush, heappushpop
from typing import Final, TypeVar

from threefold.features.undo.log.scanner import LogScanner
from threefold.features.undo.log.server_names import ServerNames, search_names
from threefold.features.undo.names import choose_table
from threefold.features.undo.records_results import ChangeList, ChangeSummary
from threefold.features.undo.undo_session import LiveDatabase
from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.output.progress import Progress
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.wal import readers as wal_readers
from threefold.postgres.wal.heap_counts import CountedTransaction
from threefold.recover.plan.recovery_log import OpenLog

_MAX_DEFERRED: Final = 20_000

_Entry = TypeVar("_Entry", tuple[int, CountedTransaction], tuple[int, int, CountedTransaction])


@dataclass(frozen=True, slots=True)
class _Period:
    """A period as positions in the log: it has the commits from ``first_commit`` up to ``end``.

    Reading begins at ``start``, because these transactions have all their records after it.
    """

    start: int
    first_commit: int
    end: int


class _Ranking:
    """Collects the largest and the newest transactions during one pass over the log.

    ``final`` says that all names of tables that can be found are known, so that no transaction waits for one.
    """

    def __init__(self, names: ServerNames, period: _Period, table: str | None, limit: int, *, final: bool) -> None:
        """Prepare to rank up to ``limit`` transactions of ``period``. With ``table``, only that table counts."""
        self.counter = wal_readers.ChangeCounter(period.first_commit)
        self.counter.keep_latest = min(limit, 2**31)  # the compiled counter has 64 bits
        names.prepare(self.counter)
        self.total = 0
        self.overflowed = False
        self.unnamed: set[str] = set()  # the databases with unknown relations
        self._names, self._table, self._limit, self._final = names, table, limit, final
        self._deferred: list[CountedTransaction] = []
        self._unnamed: list[CountedTransaction] = []
        self._largest: list[tuple[int, int, CountedTransaction]] = []  # a heap by size
        self._newest: list[tuple[int, CountedTransaction]] = []  # a heap by the position of the commit

    def take_batch(self) -> None:
        """Take the transactions that the counter has found since the last call, and keep the largest and the newest."""
        batch = self.counter.take()
        self._names.learn(batch, self.counter.magic)
        self.total += batch.matches
        for transaction in batch.largest(self._limit):
            _keep(self._largest, (transaction.rows, transaction.start, transaction), self._limit)
        if len(self._largest) == self._limit:
            self.counter.min_rows = self._largest[0][0]
        for transaction in batch.latest:
            _keep(self._newest, (transaction.start, transaction), self._limit)
        for transaction in batch.undecided:
            self._decide(transaction)

    def lacks_names(self) -> bool:
        """Tell whether a deferred transaction still has a table without a name, so that a search is worthwhile."""
        while self._unnamed and self._names.counts(self._unnamed[-1], self.counter).complete:
            self._unnamed.pop()
        return bool(self._unnamed)

    def finish(self) -> tuple[list[CountedTransaction], list[CountedTransaction]]:
        """Rank the deferred transactions too, and return two lists: the largest first, and the newest first."""
        self._final = True
        for transaction in self._deferred:
            self._decide(transaction)
        largest, newest = sorted(self._largest, reverse=True), sorted(self._newest, reverse=True)
        return [each for _, _, each in largest], [each for _, each in newest]

    def _decide(self, transaction: CountedTransaction) -> None:
        """Rank a transaction that the counter could not judge by itself, or defer it while a name is missing."""
        known = self._names.assign_roles(transaction, self._table, final=self._final or self.overflowed)
        counts = self._names.counts(transaction, self.counter) if known else None
        if counts is None or not (counts.complete or self._final):
            self._defer(transaction)
            return
        if not counts.complete:
            self.unnamed.add(self._names.of(transaction.database).database)
        if any(self._table in {None, each.table} for each in counts.tables):
            self.total += 1
            _keep(self._largest, (counts.rank, transaction.start, transaction), self._limit)
            _keep(self._newest, (transaction.start, transaction), self._limit)

    def _defer(self, transaction: CountedTransaction) -> None:
        """Keep a transaction until its tables have names. If too many wait, set ``overflowed`` for a second pass."""
        self.overflowed = len(self._deferred) >= _MAX_DEFERRED
        if not self.overflowed:
            self._deferred.append(transaction)
        if len(self._unnamed) < 2 * _MAX_DEFERRED:
            self._unnamed.append(transaction)


def _keep(heap: list[_Entry], entry: _Entry, limit: int) -> None:
    """Add an entry to a heap that keeps only the ``limit`` highest entries."""
    if len(heap) < limit:
        heappush(heap, entry)
    else:
        heappushpop(heap, entry)


def _choose_listed(
    largest: list[CountedTransaction], newest: list[CountedTransaction], limit: int, too_old: Callable[[int], bool]
) -> list[CountedTransaction]:
    """Choose up to ``limit`` transactions to show to people, and return them with the newest first.

    Up to half of the places go to the largest ones that are not too old for an undo: on a busy server, newer work would
    soon hide a mass change. The newest ones get the other places.
    """
    large = [each for each in largest if not too_old(each.start)][: limit // 2]
    chosen = list({each.start: each for each in [*large, *newest]}.values())[:limit]
    return sorted(chosen, key=lambda each: -each.start)


class _ChangeReader:
    """Reads a period of the log, once or twice, to rank its transactions."""

    def __init__(self, scanner: LogScanner, names: ServerNames, progress: Progress) -> None:
        self._scanner, self._names, self._progress = scanner, names, progress

    async def rank(self, since: datetime, until: datetime | None, typed: str | None, limit: int) -> _Ranking:
        """Count the transactions of a period, optionally only those of the table ``typed``, and return their ranking.

        The log is read a second time if the table's name was found only in the log, or if too many transactions had to
        wait for names.
        """
        period = await self._find_period(since, until)
        table = None
        with suppress(BadInput):  # the log may still name a dropped table
            table = self._choose(typed)
        ranking = await self._count(_Ranking(self._names, period, table, limit, final=False), period)
        if ranking.lacks_names():
            self._progress.step("find-names", "finding the names of dropped tables")
            await search_names(self._scanner, self._names, period.start, period.end, ranking.lacks_names)
        if typed is not None and table is None:
            table = self._choose(typed)
        elif not ranking.overflowed:
            return ranking
        return await self._count(_Ranking(self._names, period, table, limit, final=True), period)

    async def _find_period(self, since: datetime, until: datetime | None) -> _Period:
        """Translate the times of a period into positions in the log. Without ``until``, it lasts to the log's end."""
        self._progress.step("find-period", "finding the period in the log")
        first = await self._scanner.position_at(since)
        end = self._scanner.end if until is None else await self._scanner.position_at(until)
        return _Period(await self._scanner.open_since(first) if first < end else end, first, end)

    def _choose(self, typed: str | None) -> str | None:
        """Resolve the table name that the user has typed, if any, to the name under which its rows are counted.

        A partition counts under its root table. Raises BadInput for an unknown or ambiguous name.
        """
        if typed is None:
            return None
        tables = {name: root for each in self._names.databases.values() for name, root in each.tables().items()}
        return tables[choose_table(typed, tables)]

    async def _count(self, ranking: _Ranking, period: _Period) -> _Ranking:
        """Read the period's WAL once, feed its transactions into ``ranking``, and return that ranking."""
        self._progress.step("read-log", "reading the log", total=period.end - period.start)
        async with aclosing(self._scanner.feed(ranking.counter, period.start, period.end)) as slices:
            async for size in slices:
                ranking.take_batch()
                self._progress.advance(size)
        return ranking


async def list_changes(  # noqa: PLR0913 - options with defaults, given by name
    log: OpenLog,
    live: LiveDatabase,
    progress: Progress,
    *,
    since: datetime,
    until: datetime | None,
    table: str | None,
    limit: int,
    too_old: Callable[[int], bool] = lambda _commit_lsn: False,
    start: int = 0,
) -> ChangeList:
    """List the largest and the newest transactions that commit after ``since`` and up to ``until``.

    With ``table``, only those that change it count. ``too_old`` tells from a commit's LSN that it cannot be undone.
    The log before ``start`` is not read. Raises BadInput or Unavailable.
    """
    if until is not None and until <= since:
        raise BadInput("invalid period: it ends before it begins", hint="give a --since that is earlier than --until")
    if limit < 1:
        raise BadInput(f"invalid limit: {limit}", hint="give a --limit of 1 or more")
    names, scanner = ServerNames(), LogScanner(log, progress, start)
    await names.read_catalogs(live)
    ranking = None
    while ranking is None:
        with suppress(NotFound):  # the period begins in pruned WAL, which the scanner skips from now on
            ranking = await _ChangeReader(scanner, names, progress).rank(since, until, table, limit)
    counter, (by_size, by_time) = ranking.counter, ranking.finish()

    def summary(each: CountedTransaction) -> ChangeSummary:
        """Describe a counted transaction for the list, with its tables' names and whether it is too old."""
        return replace(names.summary(each, names.counts(each, counter)), too_old=too_old(each.start))

    largest, listed = (
        tuple(map(summary, by_size)),
        tuple(map(summary, _choose_listed(by_size, by_time, limit, too_old))),
    )
    unreadable = names.unreadable.keys() & {each.database for each in largest + listed}
    notes = [_unnamed_note(database, names) for database in sorted(ranking.unnamed | unreadable)]
    if (first := await scanner.begins_after(since)) is not None:
        notes.insert(0, f"the log begins at {iso(first.replace(microsecond=0))}; earlier changes are not counted")
    return ChangeList(since, until, largest, ranking.total, scanner.bytes_read, tuple(notes), listed)


def _unnamed_note(database: str, names: ServerNames) -> str:
    """Return the note that explains why some tables of ``database`` have no name in the list."""
    if error := names.unreadable.get(database):
        return f"cannot read the table names of {database}: {error.message}; {error.hint}"
    reason = "they were dropped or rewritten, and the log does not name them"
    return f"some changed relations of {database} are unknown: {reason}"

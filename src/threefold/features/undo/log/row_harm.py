"""Finds the saves and the mass changes among counted transactions, and decides what they did to the rows.

Ransomware may change one row in each transaction. So encrypted and removed rows are added up by table, in *runs*. A run
of removals destroys a table if it takes most of its rows, unless rows only pass through that table, as through a queue.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, pairwise
from statistics import median
from typing import Final

from threefold.features.undo.log.alert_rules import AlertRules, describe_tables, matches_table
from threefold.features.undo.log.stored_names import StoredNames
from threefold.features.undo.records_results import TableCounts
from threefold.postgres.wal.ciphertext import was_encrypted
from threefold.postgres.wal.heap import precedes, to_datetime
from threefold.postgres.wal.heap_counts import (
    IGNORED,
    ChangeCounter,
    CountedTransaction,
    FileCounts,
    RelationFile,
    SchemaSteps,
)
from threefold.recover.attack.log_evidence import Harm, RowDamage

_SECOND: Final = 10**6  # times are PostgreSQL's, in microseconds since 2000
_MINUTE: Final = 60 * _SECOND
_SINCE_1970: Final = 946_684_800 * _SECOND
_MAX_PAUSE: Final = 10 * _MINUTE  # within a run
_HOUR: Final = 60 * _MINUTE
_MAX_STAY: Final = 48 * _HOUR  # of rows that a daily clean-up deletes
_MIN_ROWS: Final = 3  # of a run
_ROUTINE_FROM: Final = 3  # a table that is emptied so often, over more than a day, is a queue
_PASSING: Final = ("*session*", "*queue*", "*cache*", "tmp_*", "temp_*", "*_tmp", "*_temp", "bus_bus")


@dataclass(slots=True)
class _Run:
    """Transactions that encrypt or remove rows of one table, with the time and the number of rows of each."""

    xid: int  # of the first
    added: int  # to the table, before the first
    times: array[int] = field(default_factory=lambda: array("q"))
    rows: array[int] = field(default_factory=lambda: array("q"))
    total: int = 0
    replaced: bool = False

    def add(self, at: int, rows: int) -> None:
        self.times.append(at)
        self.rows.append(rows)
        self.total += rows

    def start_of_removals(self) -> int:
        """Return the time of the first transaction of the main work. The application's own deletions may precede it.

        These have another size, or are followed by a pause that the main work does not make.
        """
        sizes = sorted(self.rows)
        typical = next(rows for rows, total in zip(sizes, accumulate(sizes), strict=True) if 2 * total >= self.total)
        factor = 1 if 2 * typical > self.total else 4
        alike = [at for at, rows in zip(self.times, self.rows, strict=True) if 1 / factor <= rows / typical <= factor]
        pauses = [later - at for at, later in pairwise(alike)] or [0]
        limit = max(_SECOND, 20 * median(pauses))
        return next(at for at, pause in zip(alike, pauses, strict=False) if pause <= limit)


@dataclass(slots=True, eq=False)
class _Table:
    """What the log has done to a table since the snapshot. ``inserted`` has the new rows by minute."""

    database: int
    oid: int
    name: str
    is_save: bool
    added: int = 0
    added_to: Counter[int] = field(default_factory=Counter)  # by the OID of each partition
    inserted: Counter[int] = field(default_factory=Counter)
    encryption: _Run | None = None
    removal: _Run | None = None


@dataclass(frozen=True, slots=True)
class _Found:
    """A mass change of one table, from the time ``first`` to ``last``."""

    first: int
    last: int
    harm: Harm
    table: _Table
    counts: TableCounts


class HarmTally:
    """Takes the transactions of the log from a snapshot on, and collects the saves and mass changes after ``since``.

    ``snapshots`` has the times of all snapshots. Changes of the tables with the patterns ``own`` are no saves.
    """

    def __init__(
        self,
        names: StoredNames,
        counter: ChangeCounter,
        *,
        rules: AlertRules,
        own: tuple[str, ...],
        snapshots: Sequence[int],
        since: int,
    ) -> None:
        self._names, self._counter = names, counter
        self._own, self._rules = own, replace(rules, ignore=rules.ignore + own)
        self._snapshots, self._since = [0, *sorted(snapshots)], since
        self._saves = array("q")
        self._tables: dict[tuple[int, int], _Table] = {}
        self._of_files: dict[RelationFile, tuple[_Table, int]] = {}
        self._ended: list[tuple[_Table, _Run, Harm]] = []
        self._found: list[_Found] = []

    async def add(self, transactions: Sequence[CountedTransaction]) -> None:
        """Take committed transactions, in the order of the log."""
        for transaction in transactions:
            at = transaction.microseconds
            is_save = False
            changed = 0
            for file, counts in transaction.files.items():
                if file.role != IGNORED and not _is_rewritten(file, transaction):
                    table, oid = self._of_files.get(file) or self._table_of(file)
                    table.added_to[oid] += counts.inserted - counts.moved - counts.deleted
                    self._count(table, counts, transaction)
                    is_save = is_save or table.is_save
                    changed += counts.updated + counts.deleted + counts.moved
            if changed >= self._rules.min_rows or transaction.schema is not None:
                is_save = await self._add_large(transaction) or is_save
            if is_save and at >= self._since:
                bisect = bisect_right(self._saves, at + _SINCE_1970)  # commits are only nearly in the order of time
                self._saves.insert(bisect, at + _SINCE_1970)
        await self._judge_ended()

    async def drop_database(self, database: int, name: str, at: int) -> None:
        """Take a DROP DATABASE. It destroys rows if one of its tables has some that do not just pass through."""
        harm = Harm.EDITED
        for each in self._names.of(database).table_oids():
            table = self._table(database, each)
            rows = await self._size(table)
            if not self._rules.ignores(table.name) and rows > 0 and not self._only_pass(table, rows, at):
                harm = Harm.DESTROYED
                break
        table = _Table(database, 0, f"database {name}", is_save=False)
        self._found.append(_Found(at, at, harm, table, TableCounts(table.name, replaced=True)))

    async def finish(self) -> tuple[Sequence[int], list[RowDamage]]:
        """Return the saves, in microseconds since 1970, and the mass changes. Call it at the end of the log."""
        for table in self._tables.values():
            self._end_encryption(table)
            self._end_removal(table)
        await self._judge_ended()
        by_table: defaultdict[_Table, list[_Found]] = defaultdict(list)
        for each in self._found:
            by_table[each.table].append(each)
        changes = [each for found in by_table.values() for each in _distinct(found) if each.last >= self._since]
        certain = [each.first for each in changes if each.harm is not Harm.EDITED and not self._is_small(each)]
        by_start: defaultdict[int, list[_Found]] = defaultdict(list)
        for each in changes:
            if not self._is_small(each) or any(abs(at - each.first) <= _MINUTE for at in certain):
                by_start[each.first].append(each)
        return self._saves, [_change(found) for _, found in sorted(by_start.items())]

    def _is_small(self, found: _Found) -> bool:
        """Decide whether so few rows were deleted that this may be a clean-up, unless other damage is near."""
        return found.harm is Harm.DESTROYED and 0 < found.counts.deleted < self._rules.table_rows

    def _table(self, database: int, oid: int) -> _Table:
        names = self._names.of(database)
        key = database, names.root(oid)
        if key not in self._tables:
            self._tables[key] = _Table(*key, names.label(oid), not matches_table(names.label(oid), self._own))
        return self._tables[key]

    def _table_of(self, file: RelationFile) -> tuple[_Table, int]:
        """Return the table of a file, and the OID of the file's own relation."""
        oid = self._names.of(file.database).owner(file.number)
        self._of_files[file] = self._table(file.database, oid), oid
        return self._of_files[file]

    def _count(self, table: _Table, counts: FileCounts, transaction: CountedTransaction) -> None:
        """Add the rows that a transaction has changed in one file to the table and its runs."""
        at, added = transaction.microseconds, counts.inserted - counts.moved - counts.deleted
        if counts.encrypted:
            if table.encryption and at - table.encryption.times[-1] > _MAX_PAUSE:
                self._end_encryption(table)
            # An application that always replaces a text by a hash does that to rows that are newer than the run.
            if table.encryption is None or counts.encrypted > 1 or precedes(counts.writer, table.encryption.xid):
                table.encryption = table.encryption or _Run(transaction.xid, table.added)
                table.encryption.add(at, min(counts.encrypted, counts.updated + counts.deleted))
        if counts.deleted and added < 0:
            self._remove(table, -added, transaction)
        elif added:
            table.added += added
            table.inserted[max(at - at % _MINUTE, self._last_snapshot(at))] += added
            if table.removal and table.added >= table.removal.added:
                self._end_removal(table)

    def _remove(self, table: _Table, rows: int, transaction: CountedTransaction) -> _Run:
        if table.removal and transaction.microseconds - table.removal.times[-1] > _MAX_PAUSE:
            self._end_removal(table)
        table.removal = table.removal or _Run(transaction.xid, table.added)
        table.removal.add(transaction.microseconds, rows)
        table.added -= rows
        return table.removal

    def _end_encryption(self, table: _Table) -> None:
        if table.encryption and table.encryption.total >= _MIN_ROWS:
            self._ended.append((table, table.encryption, Harm.RANDOM))
        table.encryption = None

    def _end_removal(self, table: _Table) -> None:
        if table.removal and (table.removal.replaced or table.removal.total >= _MIN_ROWS):
            self._ended.append((table, table.removal, Harm.DESTROYED))
        table.removal = None

    async def _add_large(self, transaction: CountedTransaction) -> bool:
        """Take a transaction that may break an alert rule. Returns whether it empties or drops a user's table."""
        at, database, steps = transaction.microseconds, transaction.database, transaction.schema or SchemaSteps()
        names, found = self._names.of(database), self._names.counts(transaction, self._counter).tables
        emptied = {names.owner(file) for file in steps.dropped_files}
        oids = emptied | steps.dropped_relations | {*steps.locked, *(names.owner(f.number) for f in transaction.files)}
        by_name = {names.label(oid): oid for oid in oids}
        tables = {each: self._table(database, by_name.get(each.table, 0)) for each in found}
        sizes = {each.table: await self._size(table) + each.deleted for each, table in tables.items()}
        if self._rules.broken_by(found, sizes):
            self._found += [_Found(at, at, Harm.EDITED, table, each) for each, table in tables.items()]
        for each, table in tables.items():
            if each.replaced:
                await self._empty(table, emptied, each.inserted, transaction)
        for file, counts in transaction.files.items():
            if counts.first_rows and file.role != IGNORED and file.number in steps.created and emptied:
                await self._compare_with_snapshot(self._table_of(file)[0], counts, at)
        return any(each.replaced and table.is_save for each, table in tables.items())

    async def _empty(self, table: _Table, oids: set[int], inserted: int, transaction: CountedTransaction) -> None:
        """Remove the rows of a table or its partitions with these OIDs, except those that were then ``inserted``."""
        stored = await self._names.stored_sizes(table.database, table.oid)
        rows = -inserted
        for oid in oids & {*stored, *table.added_to}:
            rows += stored.get(oid, 0) + table.added_to[oid]
            table.added_to[oid] = inserted - stored.get(oid, 0)
        if rows > 0:
            self._remove(table, rows, transaction).replaced = True

    async def _compare_with_snapshot(self, table: _Table, counts: FileCounts, at: int) -> None:
        """Judge a table that was rewritten, whose old rows the log lacks. A row usually begins with its key."""
        old = {row[:4]: row for row in await self._names.first_rows(table.database, table.oid)}
        encrypted = sum(was_encrypted(old.get(row[:4], b""), row) for row in counts.first_rows)
        if 2 * encrypted > len(counts.first_rows) and not self._rules.ignores(table.name):
            self._found.append(_Found(at, at, Harm.RANDOM, table, TableCounts(table.name, updated=counts.inserted)))

    async def _judge_ended(self) -> None:
        """Decide for each run that has ended whether it is a mass change, and which harm it has done."""
        while self._ended:
            table, run, harm = self._ended.pop()
            size = await self._size(table) - table.added + run.added
            if harm is Harm.RANDOM:
                first, counts = run.times[0], TableCounts(table.name, updated=run.total)
                is_harm = 2 * run.total > size or bool(self._rules.broken_by([counts], {table.name: size}))
            else:
                first = run.start_of_removals()
                counts = TableCounts(table.name, deleted=0 if run.replaced else run.total, replaced=run.replaced)
                is_harm = 2 * run.total > size and not self._only_pass(table, run.total, run.times[-1])
                is_harm = is_harm and (run.replaced or not _turns_over(table, run))
            if is_harm and not self._rules.ignores(table.name):
                self._found.append(_Found(first, run.times[-1], harm, table, counts))

    def _only_pass(self, table: _Table, rows: int, at: int) -> bool:
        """Decide whether rows that are removed at this time were only passing: by the table's name, or as new ones.

        The rows of a scratch table are less than an hour old, and no snapshot has them.
        """
        new_from = max(at - _HOUR, self._last_snapshot(at))
        new = sum(count for minute, count in table.inserted.items() if new_from <= minute <= at)
        return 2 * new > rows or matches_table(table.name, _PASSING)

    def _last_snapshot(self, at: int) -> int:
        return self._snapshots[bisect_right(self._snapshots, at) - 1]

    async def _size(self, table: _Table) -> int:
        return sum((await self._names.stored_sizes(table.database, table.oid)).values()) + table.added


def _is_rewritten(file: RelationFile, transaction: CountedTransaction) -> bool:
    """Decide whether a transaction fills this file with a new form of rows that exist, as ALTER TABLE does."""
    steps = transaction.schema
    return steps is not None and file.number in steps.dropped_relations and file.number in steps.created


def _turns_over(table: _Table, run: _Run) -> bool:
    """Decide whether most of the deleted rows have arrived in the course of the last days, as in a table of events."""
    minutes = [each for each in table.inserted if 0 <= run.times[0] - each <= _MAX_STAY]
    is_steady = len(minutes) >= _MIN_ROWS and max(minutes) - min(minutes) > _HOUR
    return is_steady and 2 * sum(table.inserted[each] for each in minutes) > run.total


def _distinct(found: list[_Found]) -> list[_Found]:
    """Return the mass changes of one table, without the single transactions that belong to a harmful run."""
    emptied = sorted(each.first for each in found if each.harm is Harm.DESTROYED)
    is_routine = len(emptied) >= _ROUTINE_FROM and emptied[-1] - emptied[0] > _MAX_STAY // 2
    runs = [each for each in found if each.harm is Harm.RANDOM or (each.harm is Harm.DESTROYED and not is_routine)]
    edits = [each for each in found if each.harm is Harm.EDITED]
    return runs + [each for each in edits if not any(run.first <= each.first <= run.last for run in runs)]


def _change(found: list[_Found]) -> RowDamage:
    """Join the changes of tables that begin with the same transaction. The worst harm describes them."""
    harm = min((each.harm for each in found), key=list(Harm).index)
    text = describe_tables([each.counts for each in found if each.harm is harm])
    return RowDamage(to_datetime(found[0].first), harm, text)

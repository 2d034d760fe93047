"""Counts the rows that each transaction changes, by relation file. Pure, and written for mypyc.

A busy system commits millions of transactions an hour. So the counter itself discards the small ones, and keeps state
only for open transactions and for files.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from threefold.postgres.wal.heap import (
    DELETE_IS_MOVE,
    DELETE_IS_SUPER,
    INSERT,
    MULTI_INSERT,
    UPDATE,
    HeapDecoder,
    XidMark,
    precedes,
)
from threefold.postgres.wal.heap_events import FileCreated, LockEvent
from threefold.postgres.wal.splitter import uint16

if TYPE_CHECKING:
    from mypy_extensions import i64

# The roles of files. A transaction matches if it changes a SELECTED file; its size includes the COUNTED files.
UNKNOWN: Final = 0
IGNORED: Final = 1
COUNTED: Final = 2
SELECTED: Final = 3

FIRST_USER_OID: Final = 16384
PG_CLASS: Final = 1259


class RelationFile:
    """The file of a relation, with its role in the counting.

    ``added`` is the number of inserted minus deleted rows, over all commits that the counter has read.
    """

    def __init__(self, database: i64, number: i64) -> None:
        """Begin counting for the file ``number`` of the database with the OID ``database``.

        A file of a shared relation, or with a number below those of users' objects, starts as IGNORED.
        """
        self.database = database
        self.number = number
        self.role: i64 = IGNORED if number < FIRST_USER_OID or database == 0 else UNKNOWN
        self.is_pg_class = number == PG_CLASS
        self.added: i64 = 0


class FileCounts:
    """The numbers of rows that one transaction has changed in one relation file.

    ``moved`` counts the rows that left for another partition, where they count as inserted. Only heap_values.py sets
    ``encrypted``; ``writer``, the transaction that had written the last of these rows; and ``first_rows``, the data of
    the first rows that a transaction inserts after a change of the schema.
    """

    def __init__(self, file: RelationFile) -> None:
        """Start one transaction's counts of changed rows in ``file`` at zero."""
        self.file = file
        self.inserted: i64 = 0
        self.updated: i64 = 0
        self.deleted: i64 = 0
        self.moved: i64 = 0
        self.encrypted: i64 = 0
        self.writer: i64 = 0
        self.first_rows: tuple[bytes, ...] = ()


class SchemaSteps:
    """What a transaction does to whole relations. ``copied`` has the files that it fills with whole pages."""

    def __init__(self) -> None:
        self.locked: list[int] = []
        self.in_order = True  # the steps of a subtransaction are appended, whenever they were taken
        self.created: list[int] = []
        self.copied: set[int] = set()
        self.dropped_files: list[int] = []  # in the order in which they were dropped
        self.dropped_relations: set[int] = set()


class CountedTransaction:
    """One transaction, with its changed rows by file and its schema changes.

    ``start`` is the LSN of its commit record. ``rows`` is the number of its changed rows in COUNTED and SELECTED files.
    """

    def __init__(self, xid: i64) -> None:
        """Begin counting the changes of transaction ``xid``, whose commit is not known yet."""
        self.xid = xid
        self.database: i64 = 0
        self.microseconds: i64 = 0
        self.start: i64 = 0
        self.rows: i64 = 0
        self.files: dict[RelationFile, FileCounts] = {}
        self.schema: SchemaSteps | None = None

    def counts_of(self, file: RelationFile) -> FileCounts:
        """Return this transaction's row counts for ``file``, which are created on first use."""
        counts = self.files.get(file)
        if counts is None:
            counts = FileCounts(file)
            self.files[file] = counts
            self.database = file.database
        return counts

    def schema_steps(self) -> SchemaSteps:
        """Return the record of this transaction's schema changes, which is created on first use."""
        if self.schema is None:
            self.schema = SchemaSteps()
        return self.schema

    def include(self, other: CountedTransaction) -> None:
        """Add the row counts and the schema changes of the subtransaction ``other`` to this transaction."""
        self.database = self.database or other.database
        for theirs in other.files.values():
            ours = self.counts_of(theirs.file)
            ours.inserted += theirs.inserted
            ours.updated += theirs.updated
            ours.deleted += theirs.deleted
            ours.moved += theirs.moved
            ours.encrypted += theirs.encrypted
            ours.first_rows = ours.first_rows or theirs.first_rows
            ours.writer = theirs.writer or ours.writer
        if other.schema is not None:
            steps = self.schema_steps()
            steps.in_order = False
            steps.locked += other.schema.locked
            steps.created += other.schema.created
            steps.copied |= other.schema.copied


class CountedBatch:
    """The committed transactions that the counter has found in some WAL, in the order of their commits.

    - ``matches`` is the number of matching transactions, and ``large`` has those with at least ``min_rows`` rows.
    - ``latest`` has the last matching transactions of any size: at least ``keep_latest``, if there are that many.
    - ``undecided`` has the transactions that change an UNKNOWN file, or create or drop files. The caller decides
      whether these match.
    - ``pg_class`` has (database, compression, bytes) for each page image and row of that catalog.
    """

    def __init__(self) -> None:
        self.matches: i64 = 0
        self.large: list[CountedTransaction] = []
        self.latest: list[CountedTransaction] = []
        self.undecided: list[CountedTransaction] = []
        self.pg_class: list[tuple[int, int, bytes]] = []

    def largest(self, limit: int) -> list[CountedTransaction]:
        """Return the ``limit`` transactions with the most rows, the largest last.

        Of equal ones, the newest are kept.
        """
        return sorted(self.large, key=lambda each: each.rows)[-limit:]


class ChangeCounter(HeapDecoder):
    """A WAL reader that counts the changed rows of the transactions that commit at or after ``first_commit``."""

    def __init__(self, first_commit: int, min_rows: int = 1) -> None:
        """Count commits from the LSN ``first_commit`` on. A transaction is large from ``min_rows`` rows on."""
        super().__init__()
        self.min_rows: i64 = min_rows
        self.keep_latest: i64 = 0
        self._first_commit: i64 = first_commit
        self._files: dict[int, RelationFile] = {}
        self._open: dict[int, CountedTransaction] = {}
        self._batch = CountedBatch()
        # Consecutive records often have the same file or transaction.
        self._last_file = RelationFile(0, 0)
        self._last_transaction = CountedTransaction(-1)

    def take(self) -> CountedBatch:
        """Return the batch of transactions that have committed since the last call, and begin a new batch."""
        batch, self._batch = self._batch, CountedBatch()
        return batch

    def file_of(self, database: i64, number: i64) -> RelationFile:
        """Return the counter's object for the relation file ``number`` of a database, which is created on first use."""
        if self._last_file.number != number or self._last_file.database != database:
            key = database << 32 | number
            file = self._files.get(key)
            if file is None:
                file = RelationFile(database, number)
                self._files[key] = file
            self._last_file = file
        return self._last_file

    def on_rows(self, xid: i64, operation: i64, data: bytes, at: i64, length: i64) -> None:
        """Count the rows that a record inserts, updates or deletes, for its transaction and its file."""
        main = self.parse_rows(operation, data, at, length)
        file = self.file_of(self.database, self.file)
        if file.is_pg_class:
            self._keep_pg_class(data, main)
        if file.role == IGNORED:
            return
        counts = self._transaction(xid).counts_of(file)
        if operation == UPDATE:
            counts.updated += 1
        elif operation == INSERT:
            counts.inserted += 1
        elif operation == MULTI_INSERT:
            counts.inserted += uint16(data, main + 2)
        elif data[main + 7] & DELETE_IS_SUPER:
            counts.inserted -= 1
        elif data[main + 7] & DELETE_IS_MOVE:
            counts.moved += 1
        else:
            counts.deleted += 1

    def on_image(self, xid: i64, copied: bool, data: bytes, at: i64, length: i64) -> None:
        """Keep the page image if it is of pg_class, and note a file that a transaction fills with whole pages."""
        main = self.parse_blocks(data, at, length)
        if self.file_of(self.database, self.file).is_pg_class:
            self._keep_pg_class(data, main)
        if copied and xid:
            self._transaction(xid).schema_steps().copied.add(self.file)

    def on_relation(self, event: LockEvent | FileCreated) -> None:
        """Add an exclusive lock or a new relation file to the schema changes of its transaction."""
        if event.xid and event.database:
            transaction = self._transaction(event.xid)
            transaction.database = event.database
            if isinstance(event, LockEvent):
                transaction.schema_steps().locked.append(event.relation)
            else:
                transaction.schema_steps().created.append(event.file)

    def on_mark(self, mark: XidMark) -> None:
        """Discard the transactions that a crash has ended without a record."""
        if mark.oldest_running:
            self._open = {xid: each for xid, each in self._open.items() if not precedes(xid, mark.oldest_running)}

    def on_end(self, xid: i64, committed: bool, microseconds: i64) -> None:
        """Close a transaction and merge its subtransactions into it. If it has committed, count it for the batch."""
        transaction = self._transaction(xid)
        self._open.pop(xid, None)
        for child in self.subtransactions:
            if child in self._open:
                transaction.include(self._open.pop(child))
        if not committed:
            return
        for counts in transaction.files.values():
            counts.file.added += counts.inserted - counts.deleted - counts.moved
        if self.start >= self._first_commit:
            transaction.start = self.start
            transaction.microseconds = microseconds
            self._classify(transaction)

    def _classify(self, transaction: CountedTransaction) -> None:
        """Total the rows of a committed transaction, and add it to the batch as undecided or matching, or drop it."""
        steps = transaction.schema
        undecided = selected = False
        if steps is not None and (steps.created or self.dropped_files):
            steps.dropped_files = [file for _, file in reversed(self.dropped_files)]
            steps.dropped_relations = set(self.dropped_relations)
            undecided = True
        for counts in transaction.files.values():
            if counts.file.role == UNKNOWN:
                undecided = True
            elif counts.file.role != IGNORED:
                transaction.rows += counts.inserted + counts.updated + counts.deleted
                selected = selected or counts.file.role == SELECTED
        if undecided:
            self._batch.undecided.append(transaction)
        elif selected and transaction.rows > 0:
            self._batch.matches += 1
            if transaction.rows >= self.min_rows:
                self._batch.large.append(transaction)
            if self.keep_latest:
                latest = self._batch.latest
                latest.append(transaction)
                if len(latest) >= 2 * self.keep_latest:
                    del latest[: self.keep_latest]

    def _transaction(self, xid: i64) -> CountedTransaction:
        """Return the counts of the open transaction ``xid``, which are created on first use."""
        if self._last_transaction.xid != xid:
            transaction = self._open.get(xid)
            if transaction is None:
                transaction = CountedTransaction(xid)
                self._open[xid] = transaction
            self._last_transaction = transaction
        return self._last_transaction

    def _keep_pg_class(self, data: bytes, main: i64) -> None:
        """Add the page image or row of the current record, which changes pg_class, to the batch, to name relations."""
        end = self.payload + self.image_bytes if self.compression else main
        self._batch.pg_class.append((self.database, self.compression, data[self.payload : end]))

"""Turns the relation files of one database into its tables, also files that were replaced or dropped. Pure.

The sources, the most reliable first:

1. The live catalog, now and as it was read earlier.
2. Rows of pg_class in the log. A rewrite (VACUUM FULL, REPACK, ALTER TABLE) uses a table ``pg_temp_<OID>``, whose
   files belong to the table with that OID.
3. The order of a transaction's steps: TRUNCATE and REINDEX drop one file and create one for each relation.
4. A relation's first file has its OID as number.

With these names, a transaction's counts by file become counts by table, which also show TRUNCATE and DROP. TRUNCATE
gives an existing table a new, empty file. A rewrite does too, but creates the file with a table of its own, which it
drops. SET TABLESPACE and index builds fill their file with whole pages.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from threefold.features.undo.records_results import TableCounts
from threefold.postgres.wal.heap_counts import FIRST_USER_OID, CountedTransaction, FileCounts, SchemaSteps
from threefold.postgres.wal.pg_class import ClassRow

_REWRITE_TABLE: Final = re.compile(r"pg_temp_(\d+)")

_ASSUMED_ROWS: Final = 1000  # ranks a truncated or dropped table without an estimate


class FileNames:
    """Knows which table each relation file of one database belongs to.

    ``sizes`` has the estimated rows of each live table.
    """

    def __init__(self, database: str) -> None:
        """Start with no tables known for the database with the name ``database``."""
        self.database = database
        self.sizes: Counter[str] = Counter()
        self._schemas: dict[int, str] = {}
        self._relations: dict[int, ClassRow] = {}
        self._in_catalog: set[int] = set()
        self._owners: dict[int, int] = {}  # file -> OID
        self._first_files: dict[int, int] = {}  # file -> the earliest known file of its relation
        self._rows: dict[int, int] = {}  # by file

    def __len__(self) -> int:
        """Count the known relations and files, as a measure of the memory that the names take."""
        return len(self._relations) + len(self._owners)

    def add_catalog(self, schemas: Mapping[int, str], rows: list[ClassRow]) -> None:
        """Learn the schemas and relations from a reading of the live catalog, and take the tables' sizes from it."""
        self._schemas |= schemas
        for row in rows:
            self._relations[row.oid] = row
            self._in_catalog.add(row.oid)
            self._add_file(row, row.oid)
        self.sizes = Counter()
        for row in rows:
            if row.file and (table := self.table(row.oid)):
                self.sizes[table] += row.rows

    def add_logged(self, rows: Iterable[ClassRow]) -> None:
        """Learn relations and files from rows of pg_class in the log. A name from the live catalog is kept."""
        for row in rows:
            rewrite = _REWRITE_TABLE.fullmatch(row.name)
            if not rewrite and row.oid not in self._in_catalog:
                self._relations[row.oid] = row._replace(root=row.root or self.root(row.oid))
            self._add_file(row, int(rewrite[1]) if rewrite else row.oid)

    def forget(self, number: int) -> None:
        """Discard what is known about the file and the relation with this number."""
        self._in_catalog.discard(number)
        self._relations.pop(number, None)
        self._owners.pop(number, None)

    def add_steps(self, steps: SchemaSteps) -> None:
        """Connect the files that a transaction drops with their successors, where its steps are unambiguous."""
        # Numbers ascend, so sorting restores the order of the steps of subtransactions.
        created = sorted(file for file in steps.created if file not in self._relations)
        if not steps.dropped_relations and len(created) == len(steps.dropped_files):
            for old, new in zip(steps.dropped_files, created, strict=True):
                self._connect(old, new)
        elif created and steps.dropped_files and steps.dropped_relations - self._relations.keys() == {created[0]}:
            self._connect(steps.dropped_files[-1], created[0])  # a rewrite creates its table first and drops it last

    def owner(self, file: int) -> int:
        """Return the OID of the relation to which a file belongs.

        For an unknown file it is the number of its earliest known file, because a relation's first file has its OID as
        number. `table` may not know that OID.
        """
        first = self._first_files.get(file, file)
        return self._owners.get(file) or self._owners.get(first, first)

    def table(self, oid: int) -> str | None:
        """Return the name of the table with this OID as schema.table, and for a partition that of its root.

        Returns "" for a relation that is not a user's table, and None for an unknown one.
        """
        row = self._relations.get(oid)
        if oid < FIRST_USER_OID or (row is not None and not row.is_table):
            return ""
        return None if row is None else self._name(self._relations.get(row.root, row))

    def root(self, oid: int) -> int:
        """Return the OID of the table under which a relation counts: its own, unless it is a partition."""
        return (self._relations[oid].root if oid in self._relations else 0) or oid

    def table_oids(self) -> set[int]:
        """Return the OIDs of the users' tables, without their partitions."""
        return {self.root(oid) for oid in self._relations if self.table(oid)}

    def label(self, oid: int) -> str:
        """Return the table name to show for a relation: a placeholder if it is unknown, "" if it is no user's table."""
        table = self.table(oid)
        return f"(unknown relation {oid})" if table is None else table

    def tables(self) -> dict[str, str]:
        """Map the name of each known table and partition to the name of the table under which it counts."""
        return {self._name(row): table for row in self._relations.values() if (table := self.table(row.oid))}

    def rows(self, file: int) -> int:
        """Return the highest known estimate of the rows in a file, or 0 if there is none."""
        return self._rows.get(file, 0)

    def _name(self, row: ClassRow) -> str:
        """Return a relation's name as schema.name, with a placeholder for a schema that is not known."""
        missing = "(dropped schema)" if self._schemas else "(unknown schema)"
        return f"{self._schemas.get(row.namespace, missing)}.{row.name}"

    def _add_file(self, row: ClassRow, oid: int) -> None:
        """Record that the file in a row of pg_class, and its predecessors, belong to the relation ``oid``."""
        if row.file:
            self._owners[row.file] = oid
            self._owners.setdefault(self._first_files.get(row.file, row.file), oid)
            self._rows[row.file] = max(self.rows(row.file), row.rows)

    def _connect(self, old: int, new: int) -> None:
        """Record that the file ``new`` has replaced the file ``old``, so that both belong to the same relation."""
        first = self._first_files[new] = self._first_files.get(old, old)
        if owner := self._owners.get(new):
            self._owners.setdefault(first, owner)


@dataclass(frozen=True, slots=True)
class NamedCounts:
    """A transaction's numbers of changed rows by table.

    ``rows`` is their sum, with the estimates for truncated or dropped tables. ``rank`` orders transactions by size, and
    assumes `_ASSUMED_ROWS` for such a table without an estimate. ``complete`` says that all tables have their names.
    """

    tables: tuple[TableCounts, ...]
    rows: int
    rank: int
    complete: bool


def name_counts(transaction: CountedTransaction, names: FileNames, added: Callable[[int], int]) -> NamedCounts:
    """Turn a transaction's counts by relation file into counts by table, including truncated and dropped tables.

    ``added`` gives the number of rows that the log has added to a file, which estimates the size of such a table.
    """
    steps = transaction.schema or SchemaSteps()
    files: defaultdict[str, list[FileCounts]] = defaultdict(list)
    replaced = _truncated(steps, names) | _dropped(steps, names)
    owners = replaced | {names.owner(file.number) for file in transaction.files}
    transient = steps.dropped_relations.intersection(steps.created)
    # REPACK CONCURRENTLY repeats the changes of other transactions in its new file. Unlike any other rewrite, it locks
    # that file's table before the user's.
    repeated = transient.intersection(steps.locked[:1] if steps.in_order else ())
    for file, counts in transaction.files.items():
        if file.number not in repeated and (table := names.label(names.owner(file.number))):
            files[table].append(counts)
    estimates = {names.label(oid): 0 for oid in replaced}
    for number in steps.dropped_files:
        if (oid := names.owner(number)) in replaced:
            estimates[names.label(oid)] += max(names.rows(number), added(number))
    tables = [_sum(table, files[table], transient, table in estimates) for table in files.keys() | estimates.keys()]
    tables = [each for each in tables if each.replaced or changed_rows(each)]
    tables.sort(key=lambda each: (not each.replaced, -changed_rows(each), each.table))
    rows = sum(map(changed_rows, tables)) + sum(estimates.values())
    rank = rows + _ASSUMED_ROWS * sum(not estimate for estimate in estimates.values())
    return NamedCounts(tuple(tables), rows, rank, all(names.table(oid) is not None for oid in owners))


def changed_rows(counts: TableCounts) -> int:
    """Return the total of a table's inserted, updated and deleted rows."""
    return counts.inserted + counts.updated + counts.deleted


def describe_counts(counts: TableCounts) -> str:
    """Put one table's counts into words, as in "1,200 updated, 3 deleted"."""
    numbers = {"updated": counts.updated, "deleted": counts.deleted, "inserted": counts.inserted}
    parts = [f"{number:,} {action}" for action, number in numbers.items() if number]
    return ", ".join(["truncated or dropped", *parts] if counts.replaced else parts)


def _sum(table: str, files: list[FileCounts], transient: set[int], replaced: bool) -> TableCounts:
    """Add up the counts of a table's files. A row that moved between partitions counts as one update.

    Inserts into the ``transient`` files, whose relation the transaction both created and dropped, do not count.
    """
    moved = sum(each.moved for each in files)
    inserted = sum(each.inserted for each in files if each.file.number not in transient)
    updated = sum(each.updated for each in files)
    return TableCounts(table, max(inserted - moved, 0), updated + moved, sum(each.deleted for each in files), replaced)


def _truncated(steps: SchemaSteps, names: FileNames) -> set[int]:
    """Infer from the files that a transaction created and dropped which tables it truncated, and return their OIDs."""
    if not steps.dropped_files:
        return set()
    created, locked = set(steps.created), set(steps.locked)
    owners = {names.owner(file) for file in created - steps.copied - steps.dropped_relations - locked}
    tables = {oid for oid in locked - created if names.table(oid) != ""}
    unknown = {oid for oid in owners if names.table(oid) is None}
    # TRUNCATE locks its table. So an unknown file belongs to the only locked table.
    return tables if unknown and len(tables) <= 1 else (owners & tables) | unknown


def _dropped(steps: SchemaSteps, names: FileNames) -> set[int]:
    """Return the OIDs of the tables that existed before the transaction and that it has dropped."""
    dropped = steps.dropped_relations.difference(steps.created)
    # Views and temporary tables have no file in the log. An unknown relation counts only if a file may be its own.
    unknown_file = any(names.table(names.owner(file)) is None for file in steps.dropped_files)
    return {oid for oid in dropped if names.table(oid) or (unknown_file and names.table(oid) is None)}

"""Turns a transaction's counts by file into counts by table, and detects TRUNCATE and DROP. Pure.

TRUNCATE gives an existing table a new, empty file. A rewrite does too, but creates the file with a table of its own,
which it drops. SET TABLESPACE and index builds fill their file with whole pages.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from threefold.features.undo.log.file_names import FileNames
from threefold.features.undo.results import TableCounts
from threefold.postgres.wal.heap_counts import CountedTransaction, FileCounts, SchemaSteps

_ASSUMED_ROWS: Final = 1000  # ranks a truncated or dropped table without an estimate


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
    for file, counts in transaction.files.items():
        if table := _label(names.owner(file.number), names):
            files[table].append(counts)
    estimates = {_label(oid, names): 0 for oid in replaced}
    for number in steps.dropped_files:
        if (oid := names.owner(number)) in replaced:
            estimates[_label(oid, names)] += max(names.rows(number), added(number))
    transient = steps.dropped_relations.intersection(steps.created)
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


def _label(oid: int, names: FileNames) -> str:
    """Return the table name to show for a relation: a placeholder if it is unknown, "" if it is no user's table."""
    table = names.table(oid)
    return f"(unknown relation {oid})" if table is None else table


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

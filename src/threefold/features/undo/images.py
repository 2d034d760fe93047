"""Collects the BEFORE and AFTER images of changed rows in temporary files, so that memory does not grow with values."""

from __future__ import annotations

import tempfile
from array import array
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import Final

from threefold.features.undo.merge import DELETED, INSERTED, UNTOUCHED, UPDATED
from threefold.features.undo.row_pairs import RowPairs, address, parse_tid, split_address, tid_text
from threefold.features.undo.tables import DatabaseCatalog, ForeignKey, Heap, UserTable
from threefold.features.undo.undo_session import UndoSession
from threefold.kernel.errors import Refused
from threefold.kernel.output.progress import Progress

WHOLE_RECOVERY_HINT: Final = "recover a copy with `threefold recover --to TIME`, and take the values from there"
_NULL: Final = b"\\N"
# Up to this many columns, a staged row with two short texts for each column still fits into a page. A wider table's
# values are staged as arrays, which can be stored outside of the page.
_WIDE_COLUMNS: Final = 150
_BATCH_ROWS: Final = 10_000
_BLOCK_BYTES: Final = 256 * 1024

Selection = list[tuple[UserTable, str]]  # tables, each with an SQL condition for its rows ``t``


class TableImages:
    """The changed rows of one table in COPY's text format: a number, the kind, BEFORE's values, AFTER's values.

    In an updated row, a value that did not change is NULL on both sides, unless it is needed: as part of a key or a
    foreign key, to find a row without a key or with a changed one, or to see what triggers do.
    """

    def __init__(self, table: UserTable, live: UserTable | None, folder: Path | None) -> None:
        """Start an empty temporary file in ``folder`` for the images of ``table``, as the past copy describes it.

        ``live`` is the same table now, or None if it was dropped. If either lacks a key without NULLs, rows are
        identified by all of their values (``by_values``).
        """
        self.table = table
        self.rows = 0
        self.wide = len(table.columns) > _WIDE_COLUMNS
        self.emptied = False  # whether TRUNCATE, DROP or a rewrite has replaced the table's file
        self.by_values = not all(_has_strict_key(each) for each in (table, live or table))
        self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 - closed by `close`
        self._absent = b"\t".join([_NULL] * len(table.columns))
        self._digests: set[bytes] = set()
        self._key = [list(table.columns).index(name) for name in table.key]
        linked = _linked(table) | _linked(live or table)
        referrers = [key for key in (live or table).referrers if key.on_update == "c"]
        cascading = {key.parent.columns[name].number for key in referrers for name in key.columns.values()}
        self._cascading = [at for at, column in enumerate(table.columns.values()) if column.number in cascading]
        self.moved = array("Q")  # the new addresses of rows with a changed key that ON UPDATE CASCADE passes on
        self.equal = array("Q")  # the new addresses of rows that were written and are left out, because they are equal
        self._references = {list(table.columns).index(name) for key in table.references for name in key.columns}
        self.deleted = array("Q")  # the old addresses of deleted rows
        self.relinked = array("Q")  # and those of rows in which a reference has changed
        whole = self.by_values or (live is not None and (live.triggers or live.oid != table.oid))
        self._optional = [] if whole else [at for at, c in enumerate(table.columns.values()) if c.number not in linked]

    def add(self, before: bytes | None, after: bytes | None, new_address: int = 0, old_address: int = 0) -> None:
        """Add one row that the transaction wrote, given its values before and after it in COPY's text format.

        ``before`` is None for an inserted row, and ``after`` for a deleted one. The addresses are those after and
        before the transaction. A row that is equal on both sides is stored only if rows are identified by their values.
        """
        if self.by_values:
            self._digests.update(_digest(side) for side in (before, after) if side is not None)
        if before is None or after is None:
            self._write(DELETED if after is None else INSERTED, before, after)
            # An inserted row may replace a deleted one with the same key, and so change another referenced column.
            if before is None and not set(self._cascading) <= set(self._key):
                self.moved.append(new_address)
        elif before != after:
            old, new = before.split(b"\t"), after.split(b"\t")
            if any(old[at] != new[at] for at in self._cascading):
                self.moved.append(new_address)
            if any(old[at] != new[at] for at in self._references):
                self.relinked.append(old_address)
            for at in self._optional if all(old[at] == new[at] for at in self._key) else ():
                if old[at] == new[at]:
                    old[at] = new[at] = _NULL
            self._write(UPDATED, b"\t".join(old), b"\t".join(new))
        elif self.by_values:
            self._write(UNTOUCHED, None, after)
        else:
            self.equal.append(new_address)

    def add_unchanged(self, row: bytes) -> None:
        """Add a row that the transaction did not change, unless `add` or `add_if_equal` has covered its values."""
        if _digest(row) not in self._digests:
            self._write(UNTOUCHED, None, row)

    def add_if_equal(self, untouched: bytes) -> None:
        """Add a row that the transaction did not touch, if it has the same values as a row that it did.

        In a table without a key, the undo has to count all equal rows.
        """
        if _digest(untouched) in self._digests:
            self._write(UNTOUCHED, None, untouched)

    def _write(self, kind: str, before: bytes | None, after: bytes | None) -> None:
        """Append one line to the file: the next row number, the ``kind`` of change, and both images."""
        self.rows += 1
        sides = (self._absent if before is None else before, self._absent if after is None else after)
        self._file.write(
            b"%d\t%b\t%b\t%b\n" % (self.rows, kind.encode(), *(map(_as_array, sides) if self.wide else sides))
        )

    def blocks(self) -> Iterator[bytes]:
        """Yield the collected images from their beginning, in blocks for COPY FROM STDIN."""
        self._file.seek(0)
        while block := self._file.read(_BLOCK_BYTES):
            yield block

    def close(self) -> None:
        """Close the file that holds the table's changed rows."""
        self._file.close()


def _as_array(row: bytes) -> bytes:
    """Pack a row's values in COPY's format into one array value in that format, for a table with many columns."""
    values = row.replace(rb"\\", rb"\\\\").replace(b'"', rb'\\"').split(b"\t")
    return b"{%b}" % b",".join(b"NULL" if value == _NULL else b'"%b"' % value for value in values)


def _digest(row: bytes) -> bytes:
    """Return a short hash of a row's values, by which equal rows are recognised without keeping them."""
    return blake2b(row, digest_size=8).digest()


def _has_strict_key(table: UserTable) -> bool:
    """Tell whether the table has a key whose columns are all NOT NULL, so that it identifies every row."""
    return bool(table.key) and all(table.columns[name].not_null for name in table.key)


def _linked(table: UserTable) -> set[int]:
    """Return the numbers of the table's columns that take part in a unique index or a foreign key."""
    names = [name for unique in table.uniques for name in unique.columns]
    names += [name for key in table.references for name in key.columns]
    names += [name for key in table.referrers for name in key.columns.values()]
    return {table.columns[name].number for name in names}


async def read_pairs(
    images: TableImages, table: UserTable, pairs: RowPairs, sides: Sequence[UndoSession], progress: Progress
) -> None:
    """Read the BEFORE and AFTER values of a table's changed rows from the past copy, and add them to ``images``.

    ``pairs`` has each row's old and new address. ``sides`` are the two sessions that see BEFORE and AFTER.
    """
    heaps = {heap.file: heap for heap in table.heaps}
    waiting = iter(pairs)
    while batch := list(islice(waiting, _BATCH_ROWS)):
        by_files = defaultdict(list)
        for old, new in batch:
            (old_file, old_tid), (new_file, new_tid) = split_address(old), split_address(new)
            by_files[old_file, new_file].append((old_tid, new_tid))
        for files, tids in by_files.items():
            before, after = (
                _rows_at(sides[side], table, heaps.get(files[side]), [pair[side] for pair in tids]) for side in (0, 1)
            )
            addresses = ((address(files[1], new), address(files[0], old)) for old, new in tids)
            async for row in before:
                images.add(row, await anext(after), *next(addresses))
            images.deleted.extend(address(files[0], old) for old, _ in tids if not files[1])
            await anext(after, None)  # ends its COPY
        progress.advance(len(batch))


async def _rows_at(
    session: UndoSession, table: UserTable, heap: Heap | None, tids: Sequence[int]
) -> AsyncIterator[bytes | None]:
    """Yield the values of the row at each of the ``tids`` of a heap, in their order, in COPY's text format.

    Without a heap, it yields None for each tid. Raises Refused if a row is missing.
    """
    if heap is None:
        for _ in tids:
            yield None
        return
    wanted = ",".join(f'"{tid_text(tid)}"' for tid in tids)
    query = f"""SELECT r.* FROM unnest('{{{wanted}}}'::tid[]) WITH ORDINALITY w (tid, place),
        LATERAL (SELECT {table.texts()} FROM ONLY {heap.sql} t WHERE t.ctid = w.tid OFFSET 0) r ORDER BY w.place"""
    found = 0
    async for row in session.copy_out(query):
        found += 1
        yield row
    if found != len(tids):
        raise Refused(f"the past copy lacks rows of {table.name} that the log names", hint=WHOLE_RECOVERY_HINT)


class PastRows:
    """Collects past rows with their relatives, as images of deleted rows in files in ``folder``.

    ``numbers`` has each row's number by its address. Both dictionaries have the table's name as their key.
    """

    def __init__(self, live: DatabaseCatalog, folder: Path | None) -> None:
        self.tables: dict[str, TableImages] = {}
        self.numbers: dict[str, dict[int, int]] = defaultdict(dict)
        self._live = live
        self.folder = folder

    def add(self, table: UserTable, at: int, row: bytes) -> bool:
        """Keep the row with the address ``at``, and return whether it is new."""
        if at in self.numbers[table.name]:
            return False
        if table.name not in self.tables:
            self.tables[table.name] = TableImages(table, self._live.counterpart(table), self.folder)
        self.tables[table.name].add(row, None)
        self.numbers[table.name][at] = self.tables[table.name].rows
        return True

    async def read(
        self, past: UndoSession, waiting: Selection, relatives: Callable[[UserTable, Heap, list[int]], Selection]
    ) -> None:
        """Add the rows in ``waiting``, their ``relatives``, and so on."""
        while waiting:
            table, condition = waiting.pop()
            for heap in table.heaps:
                found = read_heap(past, table, heap, condition)
                if tids := [split_address(at)[1] async for at, row in found if self.add(table, at, row)]:
                    waiting += relatives(table, heap, tids)

    def close(self) -> None:
        """Close the files that hold the rows."""
        for images in self.tables.values():
            images.close()


def parents_of(table: UserTable, heap: Heap, tids: Sequence[int]) -> Selection:
    """Select the rows that the rows at these ``tids`` reference."""
    children = f"SELECT FROM ONLY {heap.sql} c WHERE {at_tids('c', tids)}"
    return [(key.parent, f"EXISTS ({children} AND {key.joins('c', 't')})") for key in table.references]


def references_one_of(key: ForeignKey, heap: Heap, tids: Sequence[int]) -> str:
    """Return the SQL condition that row ``t`` references, by ``key``, one of the rows at these ``tids`` of ``heap``."""
    return f"EXISTS (SELECT FROM ONLY {heap.sql} p WHERE {at_tids('p', tids)} AND {key.joins('t', 'p')})"


def at_tids(alias: str, tids: Sequence[int]) -> str:
    """Return the SQL condition that the row ``alias`` is at one of these ``tids``."""
    wanted = ",".join(f'"{tid_text(tid)}"' for tid in tids)
    return f"{alias}.ctid = ANY ('{{{wanted}}}'::tid[])"


async def read_heap(
    session: UndoSession, table: UserTable, heap: Heap, where: str = "true"
) -> AsyncIterator[tuple[int, bytes]]:
    """Yield the address and the values, in COPY's text format, of each row of ``heap`` that matches ``where``."""
    async for line in session.copy_out(f"SELECT t.ctid, {table.texts()} FROM ONLY {heap.sql} t WHERE {where}"):
        tid, _, row = line.partition(b"\t")
        yield address(heap.file, parse_tid(tid)), row

"""Reads the images of rows from the past copy: those of one transaction for an undo, or of records for a restore.

A snapshot taken just before the commit record sees BEFORE, and a session after that record sees AFTER. For a table that
the transaction truncates, drops or rewrites, the log names no rows. Its old rows are read at the moment when the
transaction locked it, and its new rows after the commit.

A record is read with all rows that referenced it, directly or through other rows.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import product
from pathlib import Path

from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.catalog_reader import read_catalog
from threefold.features.undo.images import (
    WHOLE_RECOVERY_HINT,
    PastRows,
    Selection,
    TableImages,
    at_tids,
    parents_of,
    read_heap,
    read_pairs,
    references_one_of,
)
from threefold.features.undo.log.scanner import LoggedTransaction
from threefold.features.undo.past.past_copy import PastCopy, PastLogin
from threefold.features.undo.row_pairs import RowPairs, pair_rows, tids_in
from threefold.features.undo.tables import DatabaseCatalog, ForeignKey, Heap, UserTable
from threefold.features.undo.typed_keys import has_key
from threefold.features.undo.undo_session import UndoSession
from threefold.kernel.errors import NotFound, Refused
from threefold.kernel.output.progress import Progress
from threefold.postgres.wal.heap_events import LockEvent


class TransactionImages:
    """The BEFORE and AFTER values of all rows of one transaction. `read` fills the public attributes."""

    def __init__(
        self, logged: LoggedTransaction, login: PastLogin, live: DatabaseCatalog, rules: ApplicationRules
    ) -> None:
        """Note which relation files the transaction ``logged`` created and dropped. No row is read yet."""
        self.tables: dict[str, TableImages] = {}
        self.lineage = PastRows(live, None)  # the rows whose keys may be reused (write/reused_keys.py)
        self.notes: list[str] = []
        self._logged = logged
        self._login = login
        self._live = live
        self._rules = rules
        self._dropped = {file for database, file in logged.commit.dropped if database == login.database_oid}
        self._created = {each.file for each in logged.created if each.database == login.database_oid}

    @property
    def first_position(self) -> int:
        """Return the LSN up to which the past copy must have replayed before `read` is called.

        It is the start of the commit record, or the transaction's first lock if it has replaced or dropped files.
        """
        return min((lock.start for lock in self._first_locks()), default=self._logged.commit.start)

    def _first_locks(self) -> list[LockEvent]:
        """Return the transaction's first lock on each relation, if it has dropped a file that existed before it.

        The old rows of a truncated, dropped or rewritten table can be read just before that lock.
        """
        locks: dict[int, LockEvent] = {}
        for lock in self._logged.locks if self._dropped - self._created else ():
            locks.setdefault(lock.relation, lock)
        return list(locks.values())

    async def read(self, copy: PastCopy, progress: Progress) -> None:
        """Move the past copy through the transaction's commit, and read the images of all rows that it changed."""
        self.lineage.folder = copy.folder.path
        for lock in self._first_locks():
            await self._read_replaced(copy, lock, progress)
        await copy.advance(self._logged.commit.start, self._login)
        async with copy.session(self._login) as before:
            await before.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            await copy.advance(self._logged.commit.end, self._login)
            async with copy.session(self._login) as after:
                await self._read_changes(copy, (before, after), progress)

    async def _read_replaced(self, copy: PastCopy, lock: LockEvent, progress: Progress) -> None:
        """Read all old rows of a table just before ``lock``, if the transaction truncates, drops or rewrites it."""
        await copy.advance(lock.start, self._login)
        async with copy.session(self._login) as session:
            file = await session.value(
                "SELECT relfilenode FROM pg_class WHERE oid = $1 AND relkind = 'r'", lock.relation
            )
            found = (await read_catalog(session)).by_file.get(file) if file in self._dropped else None
            if found and (images := self._images(copy, found[0])):
                progress.step("read-table", f"reading all rows of {found[0].name}")
                images.emptied = True
                async for address, row in read_heap(session, *found):
                    images.add(row, None)
                    if found[0].referrers and self._rules.reuses_keys:
                        self.lineage.add(found[0], address, row)

    async def _read_changes(self, copy: PastCopy, sides: Sequence[UndoSession], progress: Progress) -> None:
        """Read the images of the changed rows in every table. ``sides`` are the sessions that see BEFORE and AFTER."""
        catalog = await read_catalog(sides[1])
        files = {file: table for file, (table, _) in catalog.by_file.items() if file not in self._created}
        pairs = pair_rows((row for row in self._logged.rows if row.database == self._login.database_oid), files)
        self._rules.check_transaction(pairs)
        await self._note_schema_changes(sides)
        progress.step("read-rows", "reading the old values", total=sum(map(len, pairs.values())), unit="rows")
        for table in catalog:
            involved = table in pairs or table.name in self.tables or any(h.file in self._created for h in table.heaps)
            if involved and (images := self._images(copy, table)):
                own = pairs.get(table, RowPairs())
                await read_pairs(images, table, own, sides, progress)
                for heap in sorted(table.heaps, key=lambda each: each.file not in self._created):
                    await self._read_others(sides[1], images, table, heap, own)
        await self._read_reassigned(copy, sides[1], catalog, pairs)
        if self._rules.reuses_keys:
            await self.lineage.read(sides[0], self._linked_rows(catalog), parents_of)

    def _linked_rows(self, catalog: DatabaseCatalog) -> Selection:
        """Select the parents of deleted rows, and the rows in which a reference has changed."""
        found: Selection = []
        for images in self.tables.values():
            parents = (catalog.counterpart(key.parent) for key in images.table.references if images.emptied)
            found += [(parent, "true") for parent in parents if parent]
            if table := catalog.counterpart(images.table):
                found += _with_addresses(table, images.relinked)
                for heap in table.heaps:
                    if tids := tids_in(heap.file, images.deleted):
                        found += parents_of(table, heap, tids)
        return found

    async def _read_reassigned(
        self, copy: PastCopy, after: UndoSession, catalog: DatabaseCatalog, pairs: Mapping[UserTable, RowPairs]
    ) -> None:
        """Add the unchanged rows that reference a key which the transaction gave to another row.

        They had another parent before, although their values are the same (write/moved_keys.py).
        """
        for table in catalog:
            conditions = [
                references_one_of(key, heap, tids)
                for key in table.references
                if key.parent.name in self.tables
                for heap in key.parent.heaps
                if (tids := tids_in(heap.file, self.tables[key.parent.name].moved))
            ]
            if conditions and table.logged and (images := self._images(copy, table)):
                written, equal, seen = pairs.get(table, RowPairs()), set(images.equal), set()
                for heap, condition in product(table.heaps, conditions):
                    async for address, row in read_heap(after, table, heap, condition):
                        changed = heap.file in self._created or (written.wrote(address) and address not in equal)
                        if not (changed or address in seen):
                            seen.add(address)
                            images.add_unchanged(row)

    async def _read_others(
        self, after: UndoSession, images: TableImages, table: UserTable, heap: Heap, pairs: RowPairs
    ) -> None:
        """Read the rows that the log does not name: all of a new file, and equal ones in a table without a key."""
        if heap.file in self._created:
            async for address, row in read_heap(after, table, heap):
                images.add(None, row, address)
        elif images.by_values:
            async for address, row in read_heap(after, table, heap):
                if not pairs.wrote(address):
                    images.add_if_equal(row)

    async def _note_schema_changes(self, sides: Sequence[UndoSession]) -> None:
        """Add a note if the columns of a table that the transaction locked differ before and after its commit."""
        query = """SELECT attrelid, attnum, attname, atttypid, atttypmod
            FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
            WHERE attrelid = ANY ($1::oid[]) AND relpersistence = 'p' AND relkind IN ('r', 'p') ORDER BY 1, 2"""
        locked = [lock.relation for lock in self._logged.locks]
        if await sides[0].rows(query, locked) != await sides[1].rows(query, locked):
            self.notes.append("the transaction also changed tables or columns; schema changes are not taken back")

    def _images(self, copy: PastCopy, table: UserTable) -> TableImages | None:
        """Return the collection of images for ``table``, creating it if necessary, or None if it is never set back.

        Raises Refused if the table's old and new rows have different columns.
        """
        if not (table.columns and self._rules.writes(table)):
            return None
        if table.name not in self.tables:
            self.tables[table.name] = TableImages(table, self._live.counterpart(table), copy.folder.path)
        old, new = self.tables[table.name].table.columns, table.columns
        if list(old) != list(new) or not all(old[name].has_text_of(new[name]) for name in old):
            raise Refused(
                f"the transaction changed the columns or column types of {table.name}, so its rows cannot be compared",
                hint=WHOLE_RECOVERY_HINT,
            )
        return self.tables[table.name]

    def close(self) -> None:
        """Close the files that hold the changed rows of each table."""
        self.lineage.close()
        for images in self.tables.values():
            images.close()


class RecordImages(PastRows):
    """Collects for a restore the past values of chosen records and of their descendants, and their ``lineage``."""

    def __init__(self, past: UndoSession, live: DatabaseCatalog, rules: ApplicationRules, folder: Path) -> None:
        """Prepare to read rows from the session ``past``. ``live`` has the tables as they are now."""
        super().__init__(live, folder)
        self.lineage = PastRows(live, folder)
        self.searched: set[ForeignKey] = set()
        self._past = past
        self._rules = rules

    async def read_records(self, table: UserTable, keys: Sequence[str]) -> None:
        """Read the rows of ``table`` with these typed ``keys``, and all rows that referenced them, into ``tables``.

        Raises NotFound if one of the records did not exist.
        """
        for typed in keys:
            if not await self._past.value(f"SELECT true FROM {table.only} t WHERE {has_key(table, typed)}"):
                raise NotFound(
                    f"{table.name} had no row with key {typed} at that time",
                    hint="`threefold records history` shows when it existed",
                )
        await self.read(self._past, [(table, " OR ".join(has_key(table, typed) for typed in keys))], self._children)
        for name, images in self.tables.items() if self._rules.reuses_keys else ():
            await self.lineage.read(self._past, _with_addresses(images.table, self.numbers[name]), parents_of)

    def _children(self, parent: UserTable, heap: Heap, tids: list[int]) -> Selection:
        """Select the rows that reference the rows at these ``tids``, and that a restore may write."""
        keys = [key for key in parent.referrers if self._rules.writes(key.child)]
        self.searched.update(keys)
        return [(key.child, references_one_of(key, heap, tids)) for key in keys]

    def close(self) -> None:
        """Close the files that hold the collected rows of each table."""
        self.lineage.close()
        super().close()


def _with_addresses(table: UserTable, addresses: Collection[int]) -> Selection:
    """Select the rows of ``table`` that have these ``addresses``."""
    found = ((heap, tids_in(heap.file, addresses)) for heap in table.heaps)
    return [(table, f"t.tableoid = {heap.oid} AND {at_tids('t', tids)}") for heap, tids in found if tids]

"""Reads records from the past copy, with all rows that referenced them, directly or through other rows."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from threefold.features.undo.images import TableImages, read_heap, references_one_of
from threefold.features.undo.keys import has_key
from threefold.features.undo.row_pairs import split_address
from threefold.features.undo.rules import ApplicationRules
from threefold.features.undo.session import Session
from threefold.features.undo.tables import Catalog, ForeignKey, Heap, Table
from threefold.kernel.errors import NotFound


class RecordImages:
    """Collects for a restore the past values of chosen records and of their descendants, as images of deleted rows."""

    def __init__(self, past: Session, live: Catalog, rules: ApplicationRules, folder: Path) -> None:
        """Prepare to read rows from the session ``past``, and to keep their images in files in ``folder``.

        ``live`` has the tables as they are now.
        """
        self.tables: dict[Table, TableImages] = {}
        self.searched: set[ForeignKey] = set()
        self._past = past
        self._live = live
        self._rules = rules
        self._folder = folder
        self._seen: set[int] = set()
        self._waiting: list[tuple[Table, Heap, list[int]]] = []

    async def read(self, table: Table, keys: Sequence[str]) -> None:
        """Read the rows of ``table`` with these typed ``keys``, and all rows that referenced them, into ``tables``.

        Raises NotFound if one of the records did not exist.
        """
        for typed in keys:
            if not await self._past.value(f"SELECT true FROM {table.only} t WHERE {has_key(table, typed)}"):
                raise NotFound(
                    f"{table.name} had no row with key {typed} at that time",
                    hint="`threefold records history` shows when it existed",
                )
        await self._add(table, " OR ".join(has_key(table, typed) for typed in keys))
        while self._waiting:
            parent, heap, tids = self._waiting.pop()
            for key in parent.referrers:
                if self._rules.writes(key.child):
                    self.searched.add(key)
                    await self._add(key.child, references_one_of(key, heap, tids))

    async def _add(self, table: Table, condition: str) -> None:
        """Read the rows of ``table`` that match ``condition`` and are new, and queue them to find their children."""
        if table not in self.tables:
            self.tables[table] = TableImages(table, self._live.counterpart(table), self._folder)
        for heap in table.heaps:
            tids = []
            async for address, row in read_heap(self._past, table, heap, condition):
                if address not in self._seen:
                    self._seen.add(address)
                    self.tables[table].add(row, None)
                    tids.append(split_address(address)[1])
            if tids:
                self._waiting.append((table, heap, tids))

    def close(self) -> None:
        """Close the files that hold the collected rows of each table."""
        for images in self.tables.values():
            images.close()

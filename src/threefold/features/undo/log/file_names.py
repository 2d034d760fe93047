"""Maps the relation files of one database to its tables, also files that were replaced or dropped. Pure.

The sources, the most reliable first:

1. The live catalog, now and as it was read earlier.
2. Rows of pg_class in the log. A rewrite (VACUUM FULL, CLUSTER, ALTER TABLE) uses a table ``pg_temp_<OID>``, whose
   files belong to the table with that OID.
3. The order of a transaction's steps: TRUNCATE and REINDEX drop one file and create one for each relation.
4. A relation's first file has its OID as number.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from threefold.postgres.wal.heap_counts import FIRST_USER_OID, SchemaSteps
from threefold.postgres.wal.pg_class import ClassRow

_REWRITE_TABLE: Final = re.compile(r"pg_temp_(\d+)")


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
                self._relations[row.oid] = row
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

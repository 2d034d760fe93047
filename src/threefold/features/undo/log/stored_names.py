"""The names and rows of tables from a snapshot in the stores, for a reader of the log that has no server to ask."""

from __future__ import annotations

import asyncio
import struct
from collections import defaultdict
from contextlib import aclosing
from typing import Final

from threefold.features.undo.log.server_names import ServerNames
from threefold.postgres.wal.heap_counts import PG_CLASS
from threefold.postgres.wal.heap_values import PG_NAMESPACE
from threefold.postgres.wal.page_images import live_rows
from threefold.postgres.wal.pg_class import ClassRow, stored_class_rows
from threefold.recover.snapshot.snapshot_part import SnapshotCatalogs

_PG_INHERITS: Final = 2611
_COUNTED_BYTES: Final = 2**20  # of a file; the rest is assumed to be as full


class StoredNames(ServerNames):
    """Knows the tables of a snapshot, and then learns from the log. Its methods raise ThreefoldError.

    Tables are given by the OIDs of their database and of their root.
    """

    def __init__(self, catalogs: SnapshotCatalogs) -> None:
        super().__init__()
        self._catalogs = catalogs
        self._files: defaultdict[tuple[int, int], list[tuple[str, ClassRow]]] = defaultdict(list)
        self._sizes: dict[tuple[int, int], dict[int, int]] = {}

    async def read_snapshot(self, major: int) -> None:
        """Read the relations and schemas of each database."""
        await asyncio.gather(*(self._read_database(each, major) for each in self._catalogs.database_folders()))

    def add_schema(self, database: int, row: bytes) -> None:
        """Learn a schema's name from its row of pg_namespace, which begins with the OID and the name."""
        name = row[4:68].partition(b"\0")[0].decode(errors="replace")
        self.of(database).add_catalog({int.from_bytes(row[:4], "little"): name}, [])

    async def stored_sizes(self, database: int, table: int) -> dict[int, int]:
        """Return the number of rows in the snapshot, by the OID of the table or of each of its partitions."""
        key = database, table
        if key not in self._sizes:
            self._sizes[key] = {each.oid: await self._count(folder, each) for folder, each in self._files[key]}
        return self._sizes[key]

    async def first_rows(self, database: int, table: int) -> list[bytes]:
        """Return the data of the first rows that a table has in the snapshot."""
        files = self._files[database, table][:1]
        return [row for folder, each in files for row in live_rows(await self._first_pages(folder, each))]

    async def _count(self, folder: str, relation: ClassRow) -> int:
        """Count the rows of one file. PostgreSQL's estimate serves for a file in another tablespace."""
        pages = await self._first_pages(folder, relation)
        size = max(self._catalogs.size(folder, relation.file), len(pages))
        return len(live_rows(pages)) * size // len(pages) if pages else relation.rows

    async def _first_pages(self, folder: str, relation: ClassRow) -> bytes:
        pages = b""
        async with aclosing(self._catalogs.read(folder, relation.file)) as chunks:
            while len(pages) < _COUNTED_BYTES and (chunk := await anext(chunks, b"")):
                pages += chunk
        return pages

    async def _read_database(self, folder: str, major: int) -> None:
        async def rows_of(file: int) -> list[bytes]:
            return [row async for pages in self._catalogs.read(folder, file) for row in live_rows(pages)]

        database = int(folder.rpartition("/")[2])
        mapped = await self._catalogs.mapped(folder)
        self._pg_class_files[database] = mapped.get(PG_CLASS, PG_CLASS)
        rows = await rows_of(self._pg_class_files[database])
        relations = {each.oid: each for row in rows for each in stored_class_rows(row, major)}
        files = [relations[oid].file if oid in relations else oid for oid in (PG_NAMESPACE, _PG_INHERITS)]
        schemas, inherits = await asyncio.gather(*map(rows_of, files))
        for row in schemas:
            self.add_schema(database, row)
        parents = dict(struct.unpack_from("<II", row) for row in inherits)
        for oid, relation in relations.items():
            root = _root(oid, parents)
            self.of(database).add_logged([relation._replace(root=root, file=relation.file or mapped.get(oid, 0))])
            if relation.file:
                self._files[database, root].append((folder, relation))


def _root(oid: int, parents: dict[int, int]) -> int:
    """Return the table at the top of a table's partitions, or the table itself."""
    for _ in parents:  # a torn page might show a cycle
        if oid not in parents:
            break
        oid = parents[oid]
    return oid

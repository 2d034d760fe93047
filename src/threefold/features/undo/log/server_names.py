"""The names of a server's databases and tables, from its live catalogs and from the log.

The queries need no rights beyond CONNECT, and lock no user's table.

`search_names` searches the log for the names of relations and files that the live catalog no longer has. PostgreSQL
logs a whole page at its first change after a checkpoint. So the row of a dropped table is in the log between the
previous checkpoint and the drop.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import aclosing, suppress
from typing import Final

from threefold.features.undo.log.file_names import FileNames, NamedCounts, name_counts
from threefold.features.undo.log.scanner import WINDOW_BYTES, LogScanner, full_xid
from threefold.features.undo.records_results import ChangeSummary
from threefold.features.undo.undo_session import LiveDatabase, UndoSession
from threefold.kernel.errors import NotFound, ThreefoldError
from threefold.postgres.wal import readers as wal_readers
from threefold.postgres.wal.heap import to_datetime
from threefold.postgres.wal.heap_counts import (
    COUNTED,
    IGNORED,
    SELECTED,
    UNKNOWN,
    ChangeCounter,
    CountedBatch,
    CountedTransaction,
)
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.page_images import decompress_image
from threefold.postgres.wal.pg_class import ClassRow, class_rows

_DATABASES: Final = """
SELECT oid, datname, datname = current_database(), datistemplate FROM pg_database WHERE datallowconn
"""
_RELATIONS: Final = """
SELECT oid, relname, relnamespace, coalesce(pg_relation_filenode(oid), 0),
       relkind IN ('r', 'p') AND relpersistence = 'p' AND oid NOT IN ({internal}),
       CASE relkind WHEN 'r' THEN greatest(reltuples::bigint, pg_stat_get_live_tuples(oid)) ELSE 0 END,
       CASE WHEN relispartition THEN coalesce(pg_partition_root(oid)::oid, 0) ELSE 0 END
FROM pg_class
"""
_SETTINGS: Final = {"search_path": "pg_catalog", "statement_timeout": "30s"}

_MAX_SEARCH_BYTES: Final = 2**30  # in each direction; the default of max_wal_size
_STEP_BYTES: Final = 4 * WINDOW_BYTES
_OVERLAP_BYTES: Final = 3 * PAGE_BYTES  # for the record that crosses the end of a step


class ServerNames:
    """Knows the names of a server's databases, and of the tables to which their relation files belong.

    ``unreadable`` has the reason for each database whose catalog cannot be read.
    """

    def __init__(self) -> None:
        self.databases: dict[int, FileNames] = {}
        self.unreadable: dict[str, ThreefoldError] = {}
        self._only_database = 0
        self._next_xid = 0
        self._pg_class_files: dict[int, int] = {}

    async def read_catalogs(self, live: LiveDatabase, only: Collection[int] | None = None) -> None:
        """Read the catalogs of all databases, or of those with these OIDs. Raises BadInput, Unavailable."""
        async with live.server_session() as session:
            self._next_xid = int(await session.value("SELECT pg_snapshot_xmax(pg_current_snapshot())::text"))
            for oid, name, is_current, is_template in await session.rows(_DATABASES):
                self.of(oid).database = name
                if only is not None and oid not in only:
                    continue
                if is_current:
                    self._only_database = oid if live.pinned else 0
                    await self._read_catalog(live, session, oid)
                elif not live.pinned and not is_template:  # a connection to a template delays CREATE DATABASE
                    await self._read_other(live, oid, name)

    def of(self, database: int) -> FileNames:
        """Return the names within the database with this OID. An unknown database is added as a dropped one."""
        if database not in self.databases:
            self.databases[database] = FileNames(f"(dropped database {database})")
        return self.databases[database]

    def size(self) -> int:
        """Count the known relations and files of all databases."""
        return sum(map(len, self.databases.values()))

    def prepare(self, counter: ChangeCounter) -> None:
        """Tell a counter which files hold pg_class, so that it collects their rows. VACUUM FULL changes these files."""
        for database, file in self._pg_class_files.items():
            counter.file_of(database, file).is_pg_class = True

    def learn(self, batch: CountedBatch, magic: int) -> None:
        """Learn names from the pg_class rows and schema changes in a batch of counted WAL.

        The batch's undecided transactions in excluded databases are removed from it. ``magic`` is that of the WAL's
        pages.
        """
        for database, compression, data in batch.pg_class:
            if self._includes(database):
                self.of(database).add_logged(class_rows(decompress_image(compression, data), magic))
        for transaction in batch.undecided:
            if not self._includes(transaction.database):
                for file in transaction.files:
                    file.role = IGNORED
            elif transaction.schema is not None:
                self.of(transaction.database).add_steps(transaction.schema)
        batch.undecided = [each for each in batch.undecided if self._includes(each.database)]

    def assign_roles(self, transaction: CountedTransaction, selected: str | None, *, final: bool) -> bool:
        """Mark each file of a transaction as ignored, counted or selected, and return whether all have such a role.

        The counter can then judge later transactions in these files by itself. ``selected`` is the wanted table, or
        None for all. ``final`` says that no more names will be found, so that unknown files get a role too.
        """
        names = self.of(transaction.database)
        for file in transaction.files:
            if file.role == UNKNOWN and ((table := names.table(names.owner(file.number))) is not None or final):
                file.role = IGNORED if table == "" else SELECTED if selected in {None, table} else COUNTED
        return all(file.role != UNKNOWN for file in transaction.files)

    def counts(self, transaction: CountedTransaction, counter: ChangeCounter) -> NamedCounts:
        """Return a transaction's numbers of changed rows by table, with the names that are known so far."""
        database = transaction.database
        return name_counts(transaction, self.of(database), lambda file: counter.file_of(database, file).added)

    def summary(self, transaction: CountedTransaction, counts: NamedCounts) -> ChangeSummary:
        """Describe a counted transaction for users: its full id, time, database, counts, and the undo command."""
        xid, at = full_xid(transaction.xid, self._next_xid), to_datetime(transaction.microseconds)
        database = self.of(transaction.database).database
        return ChangeSummary(xid, at, database, counts.rows, counts.tables, f"threefold records undo {xid}")

    def _includes(self, database: int) -> bool:
        """Tell whether changes in the database with this OID count: any database, or only the one the user named."""
        return database != 0 and self._only_database in {0, database}

    async def _read_other(self, live: LiveDatabase, oid: int, name: str) -> None:
        """Connect to another database of the server and read its names. A failure is recorded in ``unreadable``."""
        try:
            async with live.session(name) as session:
                await self._read_catalog(live, session, oid)
        except ThreefoldError as error:
            self.unreadable[name] = error
        else:
            self.unreadable.pop(name, None)

    async def _read_catalog(self, live: LiveDatabase, session: UndoSession, oid: int) -> None:
        """Read the schemas and relations of the session's database, whose OID is ``oid``, into the known names."""
        await session.configure(_SETTINGS)
        schemas = dict(await session.rows("SELECT oid, nspname FROM pg_namespace"))
        relations = await session.rows(_RELATIONS.format(internal=live.internal_tables))
        self.of(oid).add_catalog(schemas, [ClassRow(*row) for row in relations])
        self._pg_class_files[oid] = await session.value("SELECT pg_relation_filenode('pg_class')")


async def search_names(
    scanner: LogScanner, names: ServerNames, start: int, end: int, lacks_names: Callable[[], bool]
) -> None:
    """Search the log around the range from ``start`` to ``end`` for missing table names, and add them to ``names``.

    It reads on from ``end`` and then back from ``start``, up to 1 GiB each way, as long as ``lacks_names`` is true.
    """
    earliest = max(scanner.start, start - _MAX_SEARCH_BYTES)
    before = [(stop - _STEP_BYTES, stop + _OVERLAP_BYTES) for stop in range(start, earliest, -_STEP_BYTES)]
    for first, stop in [(end, end + _MAX_SEARCH_BYTES), *before]:
        counter = wal_readers.ChangeCounter(first)
        names.prepare(counter)
        with suppress(NotFound):  # pruned
            async with aclosing(scanner.feed(counter, first, stop)) as slices:
                async for _ in slices:
                    batch = counter.take()
                    names.learn(batch, counter.magic)
                    for transaction in batch.undecided:
                        names.assign_roles(transaction, None, final=True)
                    if not lacks_names():
                        return

"""A snapshot of the source together with all changes after it, from a temporary slot.

A table is locked only while it is read, so a migration may change the others in the meantime.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import psycopg

from threefold.features.managed_database import table_catalog
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_state import TrackedTable
from threefold.features.managed_database.rows.pgoutput import RowChange
from threefold.features.managed_database.rows.slot_changes import peek
from threefold.features.managed_database.source_session import SourceSession, on_source, yielding
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn

_MIGRATION_ERRORS: Final = (
    psycopg.errors.LockNotAvailable,
    psycopg.errors.QueryCanceled,
    psycopg.errors.UndefinedTable,
    psycopg.errors.UndefinedColumn,
    psycopg.errors.InvalidSchemaName,
)


class TableChanging(Exception):
    """A migration or a bulk change prevents the use of this snapshot for a table. A later snapshot can succeed."""


@dataclass(frozen=True, slots=True)
class SourceSnapshot:
    """An open snapshot of the source, with the temporary ``slot`` that has every change after it."""

    session: SourceSession  # sees the snapshot
    current: SourceSession  # sees the present
    config: SourceConfig
    slot: str
    clock: Clock

    async def changes(self, up_to: Lsn, table_oid: int = 0) -> AsyncIterator[RowChange]:
        """Yield the changes of rows that the snapshot lacks, up to the transaction that ends at ``up_to``.

        With ``table_oid``, it yields only those of that table.
        """
        if up_to:
            publication = self.config.publication
            async for message in peek(self.session, self.slot, publication, up_to=up_to, table_oid=table_oid):
                if isinstance(message, RowChange) and table_oid in {0, message.table.oid}:
                    yield message

    @asynccontextmanager
    async def reading(self, table: TrackedTable) -> AsyncIterator[table_catalog.CatalogTable]:
        """Lock a table of the source for reading it in the snapshot, and provide its description.

        Raises TableChanging unless it is still the table that the copy knows, and if a migration cancels the read by
        waiting for the lock.
        """
        async with locked(self.session, table.name, table.source_oid):
            then = await table_catalog.table(self.session, self.config, table.source_oid)
            now = await table_catalog.table(self.current, self.config, table.source_oid)
            if not then or not now or any(each.migrated_since(table.shape, table.storage) for each in (then, now)):
                raise TableChanging
            pid = await self.session.value("SELECT pg_backend_pid()")  # a proxy announces another
            async with yielding(self.current, f"pid = {pid}"):
                yield then


@asynccontextmanager
async def locked(session: SourceSession, name: str, oid: int) -> AsyncIterator[None]:
    """Lock a table for reading it within a snapshot, and release the lock at the end of the block.

    Raises TableChanging if a migration interferes, or if the table was truncated or rewritten since the snapshot, in
    which it would appear empty.
    """
    try:
        async with session.transaction(force_rollback=True):
            await session.rows(f"LOCK ONLY {name} IN ACCESS SHARE MODE")
            if not await session.value(
                f"SELECT relfilenode = pg_relation_filenode(oid) FROM pg_class WHERE oid = {oid}"
            ):
                raise TableChanging
            yield
    except _MIGRATION_ERRORS:
        raise TableChanging from None


@asynccontextmanager
async def source_snapshot(current: SourceSession, config: SourceConfig, clock: Clock) -> AsyncIterator[SourceSnapshot]:
    """Open a snapshot of the source together with a temporary slot that begins exactly there.

    Both end with the block. ``current`` is another session on the source, which sees the present.
    """
    slot = f"threefold_read_{clock.new_id()}"
    async with on_source(config, replication="database") as session:
        await session.rows("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        await create_slot(session, f"CREATE_REPLICATION_SLOT {slot} TEMPORARY LOGICAL pgoutput USE_SNAPSHOT")
        yield SourceSnapshot(session, current, config, slot, clock)


async def create_slot(source: SourceSession, statement: str) -> None:
    """Run a statement that creates a slot on the source, with a longer lock_timeout than other statements have.

    The creation waits for the transactions that are writing, and blocks none. Raises Unavailable if a wait exceeds 30
    s.
    """
    (before,) = await source.row("SHOW lock_timeout")
    await source.rows("SET lock_timeout = '30s'")
    try:
        await source.rows(statement)
    except psycopg.errors.LockNotAvailable:
        raise Unavailable(
            "a long transaction on the source delays the reading of tables", hint="find it in pg_stat_activity"
        ) from None
    await source.rows(f"SET lock_timeout = '{before}'")

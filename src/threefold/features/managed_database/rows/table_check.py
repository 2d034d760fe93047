"""Compares and loads the tables that are pending or due, a few at a time: a snapshot holds back the source's VACUUM.

A table is loaded from the source while the subscription continues. The rows of a snapshot go into a temporary table.
Then the copy's table is locked, which fixes the subscription's position for it, and the changes from the snapshot to
that position are replayed on the temporary table. One transaction replaces the rows that differ, so the table is never
empty or half loaded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import psycopg

from threefold.features.managed_database import copy_state
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_state import TrackedTable
from threefold.features.managed_database.rows.compare import TableComparison, comparing
from threefold.features.managed_database.rows.slot_changes import ChangeTarget, StatementBatch, target_of
from threefold.features.managed_database.rows.source_snapshot import SourceSnapshot, TableChanging, source_snapshot
from threefold.features.managed_database.source_session import SourceSession, is_transient, message_of
from threefold.features.managed_database.subscription import Subscription, catch_up, slot_status
from threefold.kernel.clock import Clock
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.sql_text import identifier, literal
from threefold.kernel.report import Report

_STAGE: Final = "pg_temp.stage"
_BUFFER_BYTES: Final = 2**17
# Old rows may violate a constraint that is NOT VALID.
_UNVALIDATED: Final = """
WITH RECURSIVE ancestors(id) AS (
  SELECT {oid}::oid UNION SELECT inhparent FROM pg_inherits JOIN ancestors ON inhrelid = id)
SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname) AS remove,
  format('ALTER TABLE %s ADD CONSTRAINT %I %s', conrelid::regclass, conname, pg_get_constraintdef(oid)) AS restore
FROM pg_constraint WHERE contype IN ('c', 'n') AND NOT convalidated AND coninhcount = 0
  AND conrelid IN (TABLE ancestors)"""
_UNVALIDATED_DOMAINS: Final = """
SELECT format('ALTER DOMAIN %s DROP CONSTRAINT %I', contypid::regtype, conname) AS remove,
  format('ALTER DOMAIN %s ADD CONSTRAINT %I %s', contypid::regtype, conname, pg_get_constraintdef(oid)) AS restore
FROM pg_constraint WHERE contypid <> 0 AND NOT convalidated"""

_SNAPSHOT_USE_S: Final = 10.0  # after this time, no further table begins


async def load_table(
    snapshot: SourceSnapshot,
    copy: SourceSession,
    subscription: Subscription,
    table: TrackedTable,
    advance: Callable[[int], None],
) -> None:
    """Make the rows of the copy's table equal to the source's, in one transaction, and mark the table as equal.

    The subscription must have passed the snapshot. ``advance`` gets the number of bytes as they are transferred. Raises
    TableChanging if this snapshot cannot be used for the table.
    """
    async with copy.transaction():
        domains = await copy.rows(_UNVALIDATED_DOMAINS)
        await copy.rows(";".join(each.remove for each in domains))
        async with snapshot.reading(table) as source_table:
            names = source_table.sent_columns
            columns = ", ".join(map(identifier, names))
            types = (f"{identifier(e.name)} {e.type}" for e in source_table.columns if not e.generated)
            await copy.rows(f"CREATE TEMP TABLE {_STAGE} ({', '.join(types)}) ON COMMIT DROP")
            await _transfer(snapshot.session, f"SELECT {columns} FROM ONLY {table.name}", copy, advance)
        equality = (await target_of(copy, table.local_oid)).equality
        if indexed := [identifier(each) for each in equality if each in names]:
            await copy.attempt(f"CREATE INDEX ON {_STAGE} ({', '.join(indexed)})")
        await copy.rows(f"ANALYZE {_STAGE}")
        if await copy.attempt(f"LOCK ONLY {table.name} IN EXCLUSIVE MODE") or not await copy_state.is_unchanged(
            copy, table
        ):
            raise TableChanging
        await _replay(snapshot, copy, subscription, table, ChangeTarget(_STAGE, equality), names)
        unvalidated = await copy.rows(_UNVALIDATED.format(oid=table.local_oid))
        await copy.rows(";".join(each.remove for each in unvalidated))
        await _replace_rows(copy, table.name, columns)
        await copy.rows(";".join(each.restore for each in unvalidated + domains))
        await copy_state.mark_equal(copy, table)


async def _transfer(source: SourceSession, query: str, copy: SourceSession, advance: Callable[[int], None]) -> None:
    """Copy the rows of a query on the source into the temporary table on the copy, and report the bytes."""
    async with (
        copy.cursor().copy(f"COPY {_STAGE} FROM STDIN".encode()) as writer,
        source.cursor().copy(f"COPY ({query}) TO STDOUT".encode()) as reader,
    ):
        buffer = bytearray()
        while row := await reader.read():
            buffer += row
            if len(buffer) >= _BUFFER_BYTES:
                await writer.write(bytes(buffer))
                await copy.drain()
                advance(len(buffer))
                buffer.clear()
        await writer.write(bytes(buffer))
        advance(len(buffer))


async def _replay(
    snapshot: SourceSnapshot,
    copy: SourceSession,
    subscription: Subscription,
    table: TrackedTable,
    stage: ChangeTarget,
    columns: list[str],
) -> None:
    """Apply the table's changes from the snapshot up to the subscription's position to the temporary table.

    Raises TableChanging if a change has other ``columns``, or cannot be applied.
    """
    batch, failed = StatementBatch(), False
    async for change in snapshot.changes(await subscription.position(), table.source_oid):
        failed = failed or change.table.column_names != columns
        if not failed and batch.add(change):
            failed = bool(await copy.attempt(";".join(map(stage.statement, batch.take()))))
    if failed or await copy.attempt(";".join(map(stage.statement, batch.take()))):
        raise TableChanging


async def _replace_rows(copy: SourceSession, name: str, columns: str) -> None:
    """Give the table ``name`` exactly the rows of the temporary table.

    Only the rows that differ are deleted and inserted, unless the table has less than half the size: then all are.
    """
    listed = f"({columns})" if columns else ""
    insert = f"INSERT INTO {name} {listed} OVERRIDING SYSTEM VALUE SELECT * FROM {_STAGE}"
    few = f"SELECT pg_relation_size({literal(name)}) * 2 < pg_relation_size('{_STAGE}')"
    if await copy.value(few):
        await copy.rows(f"DELETE FROM ONLY {name}; {insert}")
        return

    def numbered(table: str) -> str:
        """Return a subquery with the address and the hash of each row, and a number that tells equal rows apart."""
        hashes = f"SELECT ctid AS address, sha256(textsend(ROW({columns})::text)) AS hash FROM ONLY {table}"
        return f"(SELECT *, row_number() OVER (PARTITION BY hash) AS number FROM ({hashes}) hashes)"

    await copy.rows(
        "CREATE TEMP TABLE pg_temp.difference ON COMMIT DROP AS SELECT a.address AS surplus, b.address AS absent "
        f"FROM {numbered(name)} a FULL JOIN {numbered(_STAGE)} b USING (hash, number) "
        "WHERE a.address IS NULL OR b.address IS NULL; ANALYZE pg_temp.difference; "
        f"DELETE FROM ONLY {name} WHERE ctid IN (SELECT surplus FROM pg_temp.difference); "
        f"{insert} WHERE ctid IN (SELECT absent FROM pg_temp.difference)"
    )


@dataclass(slots=True)
class TableCheck:
    """Brings the rows of the copy's tables up to date, by comparing them and loading those that differ.

    ``on_difference`` is called for a difference that no migration explains. ``errors`` says why tables do not load, by
    their OIDs on the copy.
    """

    source: SourceSession
    copy: SourceSession
    config: SourceConfig
    slot: str
    clock: Clock
    report: Report
    progress: Progress
    on_difference: Callable[[], None] = lambda: None
    errors: dict[int, str] = field(default_factory=dict)
    _tried_at: dict[int, float] = field(default_factory=dict)

    async def step(self) -> bool:
        """Work on the most urgent tables, and return whether any was loaded or compared.

        Tables that need a load come first, then the other pending ones, and then those whose regular comparison is due.
        """
        tables = [each for each in await copy_state.tables(self.copy) if each.copied]
        self.errors = {
            e.local_oid: self.errors[e.local_oid] for e in tables if e.pending and e.local_oid in self.errors
        }
        subscribed = await self._subscription.tables()
        tables = [each for each in tables if each.local_oid in subscribed]
        tables.sort(key=lambda each: self._tried_at.get(each.local_oid, 0.0))
        return bool(
            await self._load([each for each in tables if each.pending in {copy_state.NOT_LOADED, copy_state.DIFFERS}])
            or await self.compare(
                [each for each in tables if each.pending in {copy_state.MIGRATED, copy_state.UNVERIFIED}]
            )
            or await self.compare([each for each in tables if not each.pending and self._is_due(each)])
        )

    async def compare(self, tables: list[TrackedTable]) -> list[TableComparison]:
        """Compare as many of the tables as one snapshot's time allows, and record and return the results.

        A table that a migration changes during the comparison has no result.
        """
        if not tables:
            return []
        results: list[tuple[TrackedTable, TableComparison]] = []
        async with source_snapshot(self.source, self.config, self.clock) as snapshot:
            await catch_up(self.source, self.slot, self.clock)
            async with comparing(snapshot, self.copy, self._subscription) as comparer:
                for table in self._in_time(tables):
                    with suppress(TableChanging):
                        results.append((table, await comparer.compare(table)))
        return [result for table, result in results if await self._record(table, result)]

    async def _record(self, table: TrackedTable, result: TableComparison) -> bool:
        """Save a comparison's result in the copy's state: the table is equal, or has to be loaded again.

        Returns False, and saves nothing, if the table has become pending again since it was read.
        """
        if not await copy_state.is_unchanged(self.copy, table):
            return False
        if result.equal:
            await copy_state.mark_equal(self.copy, table)
            return True
        await copy_state.mark_pending(self.copy, table.local_oid, copy_state.DIFFERS)
        if table.pending in {"", copy_state.UNVERIFIED}:
            self.on_difference()
            counts = {"source_rows": result.source_rows, "copy_rows": result.copy_rows}
            self.report(
                "a table differs from the source, and is loaded again", level="warning", table=table.name, rows=counts
            )
        return True

    async def _load(self, tables: list[TrackedTable]) -> bool:
        """Load as many of the tables as one snapshot's time allows, and return whether any was loaded."""
        if not tables:
            return False
        async with source_snapshot(self.source, self.config, self.clock) as snapshot:
            await catch_up(self.source, self.slot, self.clock)
            loaded = False
            for table in self._in_time(tables):
                if await self._load_table(snapshot, table):
                    loaded = True
                elif await slot_status(self.source, snapshot.slot) is None:  # an error drops a temporary slot
                    break
            return loaded

    async def _load_table(self, snapshot: SourceSnapshot, table: TrackedTable) -> bool:
        """Load one table from the snapshot, and return whether that has succeeded.

        A lasting error is kept in ``errors``, and a transient one is raised.
        """
        self.progress.step("load", f"loading {table.name}")
        self.errors.pop(table.local_oid, None)
        try:
            await load_table(snapshot, self.copy, self._subscription, table, self.progress.advance)
        except TableChanging:
            return False
        except psycopg.Error as error:
            if is_transient(error):
                raise
            self.errors[table.local_oid] = f"cannot load {table.name}: {message_of(error)}"
            return False
        self.report("table loaded", table=table.name)
        return True

    def _in_time(self, tables: list[TrackedTable]) -> Iterator[TrackedTable]:
        """Yield the tables until one snapshot has been used for `_SNAPSHOT_USE_S`.

        Each is noted as tried, so that the next `step` begins with other tables.
        """
        deadline = self.clock.monotonic() + _SNAPSHOT_USE_S
        for table in tables:
            self._tried_at[table.local_oid] = self.clock.monotonic()
            yield table
            if self.clock.monotonic() > deadline:
                return

    def _is_due(self, table: TrackedTable) -> bool:
        """Return whether a table's regular comparison is due, or it was never compared."""
        return table.compared_s is None or table.compared_s >= self.config.compare_every_s

    @property
    def _subscription(self) -> Subscription:
        """Return the copy's subscription, on this object's session."""
        return Subscription(self.copy, self.config, self.slot, self.clock)

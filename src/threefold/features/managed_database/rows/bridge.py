"""Applies the transactions at which the subscription has stopped, usually those of a migration.

The source's catalog cannot tell which schema such a transaction needs. It may be several migrations ahead. And if the
copy is a synchronous standby, the migration stays invisible until the copy has confirmed it. But the stream describes
each table as it was at each change. The bridge follows these descriptions and removes constraints that reject a row;
`schema.sync` completes the schema afterwards.

Every table that the bridge alters becomes pending, so its rows are compared. A change that still fails is kept in
``threefold_source.unapplied`` until then. The subscription's position commits with the changes, so each applies once.
"""

from __future__ import annotations

import json
from typing import Final

import psycopg

from threefold.features.managed_database import state
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.rows.changes import Batch, ChangeTarget, peek, target_of
from threefold.features.managed_database.rows.pgoutput import RowChange, SentCommit, SentTable
from threefold.features.managed_database.rows.reshape import reshape
from threefold.features.managed_database.schema import enums
from threefold.features.managed_database.session import Session, is_transient, on_copy, on_source
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.sql_text import identifier, literal

_MIN_MESSAGES: Final = 5000  # a restart of the worker costs more than this many changes


async def apply_next(config: SourceConfig, database: str, slot: str, origin: str) -> None:
    """Apply the slot's next transactions to the copy in the place of the worker, which has failed at them.

    The subscription must be stopped. ``origin`` names its replication origin, whose position commits with the changes.
    The call takes whole transactions until it has `_MIN_MESSAGES` messages or the slot has no more, and returns when
    two stores have them.
    """
    async with on_source(config) as stream, on_source(config) as source, on_copy(config, database) as copy:
        await enums.update(copy, config, await enums.read(source, config))
        await copy.rows(f"SELECT pg_replication_origin_session_setup({literal(origin)})")
        applied = await copy.value("SELECT coalesce(pg_replication_origin_session_progress(true), '0/0')::text")
        await state.wait_for_stores(copy)
        await _confirm(source, slot, Lsn.parse(applied))
        bridge = _Bridge(source, copy, config, {each.source_oid: each for each in await state.tables(copy)})
        end = Lsn.parse(applied)
        await copy.rows("BEGIN")
        async for message in peek(stream, slot, config.publication, limit=_MIN_MESSAGES):
            if isinstance(message, SentCommit):
                end = message.end
            else:
                await bridge.add(message)
        await bridge.flush()
        await copy.rows("SELECT pg_current_xact_id(); SET client_connection_check_interval = 0")
        # One query: after the first statement, a rollback by the death of this process would also move the position.
        await copy.rows(f"SELECT pg_replication_origin_xact_setup('{end}', now()); COMMIT")
        await state.wait_for_stores(copy)
        await copy.rows("SELECT pg_replication_origin_session_reset()")


async def _confirm(source: Session, slot: str, position: Lsn) -> None:
    """Advance the source's slot to ``position``, unless it is there already. Two stores must have the changes."""
    await source.rows(
        f"SELECT pg_replication_slot_advance(slot_name, '{position}') FROM pg_replication_slots "
        f"WHERE slot_name = {literal(slot)} AND confirmed_flush_lsn < '{position}'"
    )


class _Bridge:
    """Applies decoded changes to the copy, in the caller's transaction, and alters the tables that reject them.

    ``tracked`` has the copy's tables by their OIDs on the source.
    """

    def __init__(
        self, source: Session, copy: Session, config: SourceConfig, tracked: dict[int, state.TrackedTable]
    ) -> None:
        self._source = source
        self._copy = copy
        self._config = config
        self._tracked = tracked
        self._targets: dict[int, ChangeTarget] = {}  # by the source's OID
        self._failed: set[int] = set()  # the later changes of these tables are kept too, in their order
        self._batch = Batch()

    async def add(self, message: SentTable | RowChange) -> None:
        """Take the stream's next message: queue a row's change, or alter a table to fit its new description."""
        if isinstance(message, RowChange):
            if self._batch.add(message):
                await self.flush()
        elif table := self._tracked.get(message.oid):
            await self.flush()
            if await reshape(self._source, self._copy, self._config, table, message):
                await self._mark(table)
                self._targets.clear()  # another table may have given up its name

    async def flush(self) -> None:
        """Apply the queued changes in one query, or one by one if that query fails."""
        changes = self._batch.take()
        if changes and await self._copy.attempt(";".join([await self._statement(each) for each in changes])):
            for change in changes:
                await self._apply(change)

    async def _statement(self, change: RowChange) -> str:
        """Return the SQL that applies a change to its table on the copy.

        If the table is unknown or has rejected an earlier change, the SQL keeps the change in
        ``threefold_source.unapplied`` instead.
        """
        oid = change.table.oid
        if oid in self._failed or oid not in self._tracked:
            content = json.dumps({"action": change.action, "key": change.key, "new": change.new}, ensure_ascii=False)
            row = f"{oid}, {literal(f'{change.table.schema}.{change.table.name}')}, {literal(content)}"
            return f"INSERT INTO threefold_source.unapplied (source_oid, name, change) VALUES ({row})"
        if oid not in self._targets:
            self._targets[oid] = await target_of(self._copy, self._tracked[oid].local_oid)
        return self._targets[oid].statement(change)

    async def _apply(self, change: RowChange) -> None:
        """Apply a single change, and remove the constraints that reject it, or else keep it as unapplied.

        A table that rejects the change becomes pending.
        """
        while True:
            try:
                async with self._copy.transaction():
                    await self._copy.rows(await self._statement(change))
                return
            except psycopg.Error as error:
                table = self._tracked.get(change.table.oid)
                if is_transient(error) or table is None or table.source_oid in self._failed:
                    raise
                await self._mark(table)
                if not await self._remove_constraint(table.local_oid, error.diag):
                    self._failed.add(table.source_oid)

    async def _remove_constraint(self, oid: int, error: psycopg.errors.Diagnostic) -> bool:
        """Drop the constraint or the unique index that has rejected a row, and return whether that was possible.

        The source accepted the row, so it no longer had the constraint. A primary key is never dropped.
        """
        root = await self._copy.value(f"SELECT coalesce(pg_partition_root({oid}), {oid}::regclass)::text")
        name, column = error.constraint_name, error.column_name
        if error.sqlstate == psycopg.errors.NotNullViolation.sqlstate and column:
            statements = [f"ALTER TABLE {root} ALTER {identifier(column)} DROP NOT NULL"]
        elif name and error.table_name and not await self._is_primary_key(oid, name):
            statements = [
                f"ALTER TABLE {root} DROP CONSTRAINT {identifier(name)} CASCADE",
                f"DROP INDEX {identifier(error.schema_name or '')}.{identifier(name)} CASCADE",
            ]
        else:
            return False
        for statement in statements:
            if not await self._copy.attempt(statement):
                return True
        return False

    async def _is_primary_key(self, oid: int, name: str) -> bool:
        """Return whether the constraint ``name`` is the primary key of the copy's table with this OID."""
        query = f"SELECT contype = 'p' FROM pg_constraint WHERE conrelid = {oid} AND conname = {literal(name)}"
        return bool(await self._copy.value(query))

    async def _mark(self, table: state.TrackedTable) -> None:
        """Mark a table as changed by a migration, so that its rows are compared, and the schema as outdated."""
        await state.mark_pending(self._copy, table.local_oid, state.MIGRATED)
        await state.update(self._copy, fingerprint="")

"""Applies the transactions at which the subscription has stopped, usually those of a migration.

The source's catalog cannot tell which schema such a transaction needs. It may be several migrations ahead. And if the
copy is a synchronous standby, the migration stays invisible until the copy has confirmed it. But the stream describes
each table as it was at each change. The bridge follows these descriptions and removes constraints that reject a row;
`schema.sync` completes the schema afterwards.

Every table that the bridge alters becomes pending, so its rows are compared. A change that still fails is kept in
``threefold_source.unapplied`` until then. The subscription's position commits with the changes, so each applies once.

`reshape` alters a table of the copy so that it accepts rows as the stream describes them. It drops no column.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final

import psycopg

from threefold.features.managed_database import copy_state, table_catalog
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_state import TrackedTable
from threefold.features.managed_database.rows.pgoutput import RowChange, SentColumn, SentCommit, SentTable
from threefold.features.managed_database.rows.slot_changes import ChangeTarget, StatementBatch, peek, target_of
from threefold.features.managed_database.schema import alterations
from threefold.features.managed_database.schema.alterations import add_column, rename_table
from threefold.features.managed_database.source_session import SourceSession, is_transient, on_copy, on_source
from threefold.features.managed_database.table_catalog import CatalogColumn, CatalogTable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.sql_text import identifier, literal

_MIN_MESSAGES: Final = 5000  # a restart of the worker costs more than this many changes


async def reshape(
    source: SourceSession, copy: SourceSession, config: SourceConfig, table: TrackedTable, sent: SentTable
) -> bool:
    """Give the copy's table the name and the columns that the stream describes, and return whether it differed.

    A statement that fails is skipped.
    """
    local = await table_catalog.table(copy, config, table.local_oid)
    if local is None:
        return False
    renamed = await rename_table(copy, local.oid, sent.schema, sent.name)
    visible = await table_catalog.table(source, config, sent.oid)
    known = {each.name: each for each in visible.columns} if visible else {}
    types = {each.name: await _type_name(source, copy, each) for each in sent.columns}
    root = await copy.value(f"SELECT coalesce(pg_partition_root({local.oid}), {local.oid}::regclass)::text")
    statements = list(_statements(root, local, types, known, table.columns))
    for statement in statements:
        await copy.attempt(statement)  # after a failure, the bridge keeps the changes that the table rejects
    return renamed or bool(statements)


async def _type_name(source: SourceSession, copy: SourceSession, column: SentColumn) -> str:
    """Return the name of the type that a column of the stream gets on the copy.

    That is ``text`` for a type that the copy lacks, or that the source's catalog does not show.
    """
    name = await source.value(
        f"SELECT format_type(oid, {column.type_modifier}) FROM pg_type WHERE oid = {column.type_oid}"
    )
    return str(name) if name and await copy.value(f"SELECT to_regtype({literal(name)})") else "text"


def _statements(
    root: str,
    local: CatalogTable,
    types: dict[str, str],
    known: dict[str, CatalogColumn],
    source_numbers: dict[str, int],
) -> Iterator[str]:
    """Yield the statements that add, rename and convert columns of the copy's table ``local`` to fit the stream.

    ``types`` has the stream's columns with their types, and ``known`` the columns that the source's catalog shows.
    ``source_numbers`` maps the copy's column numbers to the source's, which tells a rename from a new column. ``root``
    is the table to alter: the root of a partition, or else the table itself.
    """
    by_name = {each.name: each for each in local.columns}
    unsent = [each for each in local.columns if each.name not in types and not each.generated]
    for position, (name, type_name) in enumerate(types.items()):
        quoted, column = identifier(name), by_name.get(name)
        if column is None:
            if name in known:
                renamed = [each for each in unsent if source_numbers.get(str(each.number)) == known[name].number]
            else:  # a guess, which the comparison of the rows corrects
                renamed = [e for e in unsent if (local.sent_columns.index(e.name), e.type) == (position, type_name)]
            if not renamed:
                missing = known[name].missing if name in known and known[name].type == type_name else None
                yield add_column(root, name, type_name, missing)
                continue
            column = renamed[0]
            unsent.remove(column)
            yield f"ALTER TABLE {root} RENAME {identifier(column.name)} TO {quoted}"
        if column.generated:
            yield f"ALTER TABLE {root} ALTER {quoted} DROP EXPRESSION"
        if column.type != type_name:
            yield f"ALTER TABLE {root} ALTER {quoted} TYPE {type_name} USING {quoted}::{type_name}"


async def apply_next(config: SourceConfig, database: str, slot: str, origin: str) -> None:
    """Apply the slot's next transactions to the copy in the place of the worker, which has failed at them.

    The subscription must be stopped. ``origin`` names its replication origin, whose position commits with the changes.
    The call takes whole transactions until it has `_MIN_MESSAGES` messages or the slot has no more, and returns when
    two stores have them.
    """
    async with on_source(config) as stream, on_source(config) as source, on_copy(config, database) as copy:
        await alterations.update_enums(copy, config, await alterations.read_enums(source, config))
        await copy.rows(f"SELECT pg_replication_origin_session_setup({literal(origin)})")
        applied = await copy.value("SELECT coalesce(pg_replication_origin_session_progress(true), '0/0')::text")
        await copy_state.wait_for_stores(copy)
        await _confirm(source, slot, Lsn.parse(applied))
        bridge = _Bridge(source, copy, config, {each.source_oid: each for each in await copy_state.tables(copy)})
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
        await copy_state.wait_for_stores(copy)
        await copy.rows("SELECT pg_replication_origin_session_reset()")


async def _confirm(source: SourceSession, slot: str, position: Lsn) -> None:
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
        self,
        source: SourceSession,
        copy: SourceSession,
        config: SourceConfig,
        tracked: dict[int, copy_state.TrackedTable],
    ) -> None:
        self._source = source
        self._copy = copy
        self._config = config
        self._tracked = tracked
        self._targets: dict[int, ChangeTarget] = {}  # by the source's OID
        self._failed: set[int] = set()  # the later changes of these tables are kept too, in their order
        self._batch = StatementBatch()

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

    async def _mark(self, table: copy_state.TrackedTable) -> None:
        """Mark a table as changed by a migration, so that its rows are compared, and the schema as outdated."""
        await copy_state.mark_pending(self._copy, table.local_oid, copy_state.MIGRATED)
        await copy_state.update(self._copy, fingerprint="")

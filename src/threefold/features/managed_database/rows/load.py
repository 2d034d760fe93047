"""Loads a table from the source while the subscription continues.

The rows of a snapshot go into a temporary table. Then the copy's table is locked, which fixes the subscription's
position for it, and the changes from the snapshot to that position are replayed on the temporary table. One transaction
replaces the rows that differ, so the table is never empty or half loaded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from threefold.features.managed_database import state
from threefold.features.managed_database.rows.changes import Batch, ChangeTarget, target_of
from threefold.features.managed_database.rows.snapshot import SourceSnapshot, TableChanging
from threefold.features.managed_database.session import Session
from threefold.features.managed_database.state import TrackedTable
from threefold.features.managed_database.subscription import Subscription
from threefold.kernel.output.sql_text import identifier, literal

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


async def load(
    snapshot: SourceSnapshot,
    copy: Session,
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
        if await copy.attempt(f"LOCK ONLY {table.name} IN EXCLUSIVE MODE") or not await state.is_unchanged(copy, table):
            raise TableChanging
        await _replay(snapshot, copy, subscription, table, ChangeTarget(_STAGE, equality), names)
        unvalidated = await copy.rows(_UNVALIDATED.format(oid=table.local_oid))
        await copy.rows(";".join(each.remove for each in unvalidated))
        await _replace_rows(copy, table.name, columns)
        await copy.rows(";".join(each.restore for each in unvalidated + domains))
        await state.mark_equal(copy, table)


async def _transfer(source: Session, query: str, copy: Session, advance: Callable[[int], None]) -> None:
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
    copy: Session,
    subscription: Subscription,
    table: TrackedTable,
    stage: ChangeTarget,
    columns: list[str],
) -> None:
    """Apply the table's changes from the snapshot up to the subscription's position to the temporary table.

    Raises TableChanging if a change has other ``columns``, or cannot be applied.
    """
    batch, failed = Batch(), False
    async for change in snapshot.changes(await subscription.position(), table.source_oid):
        failed = failed or change.table.column_names != columns
        if not failed and batch.add(change):
            failed = bool(await copy.attempt(";".join(map(stage.statement, batch.take()))))
    if failed or await copy.attempt(";".join(map(stage.statement, batch.take()))):
        raise TableChanging


async def _replace_rows(copy: Session, name: str, columns: str) -> None:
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

"""Compares row counts and checksums while the application writes.

The copy's snapshot is a little newer than the source's. The changes between the two are known, so the rows that they
touch are left out on both sides; a row that was only updated is still counted. Any remaining difference is real.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final

from threefold.features.managed_database.copy_state import TrackedTable
from threefold.features.managed_database.rows.pgoutput import RowChange, SentTable, Values
from threefold.features.managed_database.rows.source_snapshot import SourceSnapshot, TableChanging, locked
from threefold.features.managed_database.source_session import SourceSession
from threefold.features.managed_database.subscription import Subscription
from threefold.kernel.output.sql_text import identifier

_MAX_TOUCHED_ROWS: Final = 200_000


@dataclass(frozen=True, slots=True)
class TableComparison:
    """The result of comparing one table on both servers.

    The counts omit the rows that were inserted or deleted during the comparison.
    """

    table: str
    source_rows: int
    copy_rows: int
    equal: bool


@dataclass(slots=True)
class _Touched:
    """The rows of one table that changed between the two snapshots, as hashes of their keys.

    ``comparable`` is False after a truncation, a change of the table's description, or too many changes.
    """

    table: SentTable | None = None
    updated: set[int] = field(default_factory=set)
    moved: set[int] = field(default_factory=set)  # inserted or deleted
    comparable: bool = True

    def add(self, change: RowChange) -> None:
        """Note the row of a change as updated, or as moved if it was inserted, deleted or got another key."""
        self.table = self.table or change.table
        too_many = len(self.updated) + len(self.moved) > _MAX_TOUCHED_ROWS
        if too_many or change.action == "truncate" or change.table != self.table:
            self.comparable = False
            return
        keys = {_hash(change.key), _hash({name: change.new.get(name, old) for name, old in change.key.items()})}
        (self.updated if change.action == "update" and len(keys) == 1 else self.moved).update(keys)

    def none_of(self, hashes: set[int]) -> str:
        """Return an SQL condition that leaves out the rows whose keys have one of these hashes."""
        if self.table is None or not hashes:
            return "true"
        names = [identifier(each.name) for each in self.table.columns if each.is_key]
        texts = ", ".join(f'CASE num_nulls({name}) WHEN 0 THEN concat({name}) COLLATE "C" END' for name in names)
        key = _hash_sql(f"array_to_string(ARRAY[{texts}]::text[], '|')")
        return f"{key} <> ALL ('{{{','.join(map(str, hashes))}}}'::bigint[])"


@dataclass(frozen=True, slots=True)
class Comparer:
    """Compares tables between a snapshot of the source and one of the copy. `comparing` creates it."""

    snapshot: SourceSnapshot
    copy: SourceSession
    touched: defaultdict[int, _Touched]

    async def compare(self, table: TrackedTable) -> TableComparison:
        """Compare a table's row count and checksum on both servers, without the rows that changed in between.

        Raises TableChanging if these snapshots cannot be used for the table.
        """
        touched = self.touched[table.source_oid]
        if not touched.comparable:
            raise TableChanging
        async with self.snapshot.reading(table) as source_table:
            row = _hash_sql(f"ROW({', '.join(map(identifier, source_table.sent_columns))})::text")
            query = (
                f"SELECT count(*) AS rows, sum({row}) FILTER (WHERE {touched.none_of(touched.updated)}) AS checksum "
                f"FROM ONLY {table.name} WHERE {touched.none_of(touched.moved)}"
            )
            on_source = await self.snapshot.session.row(query)
        async with locked(self.copy, table.name, table.local_oid):
            on_copy = await self.copy.row(query)
        return TableComparison(table.name, on_source.rows, on_copy.rows, on_source == on_copy)


@asynccontextmanager
async def comparing(
    snapshot: SourceSnapshot, copy: SourceSession, subscription: Subscription
) -> AsyncIterator[Comparer]:
    """Take a snapshot of the copy, find the rows that changed since the source's, and provide a `Comparer` for both.

    The subscription must have passed the source's snapshot.
    """
    async with copy.transaction():
        await copy.rows("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT 1")
        touched: defaultdict[int, _Touched] = defaultdict(_Touched)
        async for change in snapshot.changes(await subscription.position()):
            touched[change.table.oid].add(change)
        yield Comparer(snapshot, copy, touched)


def _hash(key: Values) -> int:
    """Hash the key of a changed row to the same 64-bit number that `_Touched.none_of` computes in SQL."""
    text = "|".join(value for value in key.values() if value is not None)
    return int.from_bytes(sha256(text.encode()).digest()[:8], signed=True)


def _hash_sql(text: str) -> str:
    """Return SQL that hashes the expression ``text`` to a bigint: the first eight bytes of its SHA-256."""
    return f"('x' || encode(substr(sha256(convert_to({text}, 'UTF8')), 1, 8), 'hex'))::bit(64)::bigint"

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

from threefold.engine.source.rows.pgoutput import RowChange, SentTable, Values
from threefold.engine.source.rows.snapshot import SourceSnapshot, TableChanging, locked
from threefold.engine.source.session import Session
from threefold.engine.source.state import TrackedTable
from threefold.engine.source.subscription import Subscription
from threefold.kernel.sql_text import identifier

_MAX_TOUCHED_ROWS: Final = 200_000


@dataclass(frozen=True, slots=True)
class TableComparison:
    """The counts omit the rows that were inserted or deleted during the comparison."""

    table: str
    source_rows: int
    copy_rows: int
    equal: bool


@dataclass(slots=True)
class _Touched:
    """The hashes of the keys that changed between the two snapshots."""

    table: SentTable | None = None
    updated: set[int] = field(default_factory=set)
    moved: set[int] = field(default_factory=set)  # inserted or deleted
    comparable: bool = True

    def add(self, change: RowChange) -> None:
        self.table = self.table or change.table
        too_many = len(self.updated) + len(self.moved) > _MAX_TOUCHED_ROWS
        if too_many or change.action == "truncate" or change.table != self.table:
            self.comparable = False
            return
        keys = {_hash(change.key), _hash({name: change.new.get(name, old) for name, old in change.key.items()})}
        (self.updated if change.action == "update" and len(keys) == 1 else self.moved).update(keys)

    def none_of(self, hashes: set[int]) -> str:
        if self.table is None or not hashes:
            return "true"
        names = [identifier(each.name) for each in self.table.columns if each.is_key]
        texts = ", ".join(f'CASE num_nulls({name}) WHEN 0 THEN concat({name}) COLLATE "C" END' for name in names)
        key = _hash_sql(f"array_to_string(ARRAY[{texts}]::text[], '|')")
        return f"{key} <> ALL ('{{{','.join(map(str, hashes))}}}'::bigint[])"


@dataclass(frozen=True, slots=True)
class Comparer:
    snapshot: SourceSnapshot
    copy: Session
    touched: defaultdict[int, _Touched]

    async def compare(self, table: TrackedTable) -> TableComparison:
        """Raises TableChanging."""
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
async def comparing(snapshot: SourceSnapshot, copy: Session, subscription: Subscription) -> AsyncIterator[Comparer]:
    """The subscription must have passed the snapshot."""
    async with copy.transaction():
        await copy.rows("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT 1")
        touched: defaultdict[int, _Touched] = defaultdict(_Touched)
        async for change in snapshot.changes(await subscription.position()):
            touched[change.table.oid].add(change)
        yield Comparer(snapshot, copy, touched)


def _hash(key: Values) -> int:
    text = "|".join(value for value in key.values() if value is not None)
    return int.from_bytes(sha256(text.encode()).digest()[:8], signed=True)


def _hash_sql(text: str) -> str:
    return f"('x' || encode(substr(sha256(convert_to({text}, 'UTF8')), 1, 8), 'hex'))::bit(64)::bigint"

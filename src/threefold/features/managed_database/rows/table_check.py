"""Compares and loads the tables that are pending or due, a few at a time: a snapshot holds back the source's VACUUM."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import psycopg

from threefold.features.managed_database import state
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.rows.compare import TableComparison, comparing
from threefold.features.managed_database.rows.load import load
from threefold.features.managed_database.rows.snapshot import SourceSnapshot, TableChanging, source_snapshot
from threefold.features.managed_database.session import Session, is_transient, message_of
from threefold.features.managed_database.state import TrackedTable
from threefold.features.managed_database.subscription import Subscription, catch_up, slot_status
from threefold.kernel.clock import Clock
from threefold.kernel.output.progress import Progress
from threefold.kernel.report import Report

_SNAPSHOT_USE_S: Final = 10.0  # after this time, no further table begins


@dataclass(slots=True)
class TableCheck:
    """Brings the rows of the copy's tables up to date, by comparing them and loading those that differ.

    ``on_difference`` is called for a difference that no migration explains. ``errors`` says why tables do not load, by
    their OIDs on the copy.
    """

    source: Session
    copy: Session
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
        tables = [each for each in await state.tables(self.copy) if each.copied]
        self.errors = {
            e.local_oid: self.errors[e.local_oid] for e in tables if e.pending and e.local_oid in self.errors
        }
        subscribed = await self._subscription.tables()
        tables = [each for each in tables if each.local_oid in subscribed]
        tables.sort(key=lambda each: self._tried_at.get(each.local_oid, 0.0))
        return bool(
            await self._load([each for each in tables if each.pending in {state.NOT_LOADED, state.DIFFERS}])
            or await self.compare([each for each in tables if each.pending in {state.MIGRATED, state.UNVERIFIED}])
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
        if not await state.is_unchanged(self.copy, table):
            return False
        if result.equal:
            await state.mark_equal(self.copy, table)
            return True
        await state.mark_pending(self.copy, table.local_oid, state.DIFFERS)
        if table.pending in {"", state.UNVERIFIED}:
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
            await load(snapshot, self.copy, self._subscription, table, self.progress.advance)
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

"""Reads and writes the live rows of stages in savepoints, and finds the rows that make a statement fail.

It also finds the staged rows that reference each other.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import psycopg
from psycopg import errors

from threefold.features.undo.catalog_reader import constraint_columns
from threefold.features.undo.merge import DELETED, NO_COLUMNS, Columns, RowObstacle
from threefold.features.undo.names import key_text
from threefold.features.undo.records_results import RowOutcome
from threefold.features.undo.tables import ForeignKey, shortened
from threefold.features.undo.undo_session import NeedsLogin, UndoSession, error_text
from threefold.features.undo.write import statements
from threefold.features.undo.write.stage import Batch, StageTable, among
from threefold.kernel.errors import ThreefoldError, Unavailable

Action = Callable[[Batch], Awaitable[object]]
Failures = list[tuple[StageTable, int, RowObstacle]]

SUPPRESSED: Final = RowObstacle(RowOutcome.REJECTED, "a trigger or a rule cancelled the write")
_READ_ROWS: Final = 25_000
_BY_SQLSTATE: Final = {"23503": RowOutcome.PARENT_GONE, "23505": RowOutcome.KEY_TAKEN, "23P01": RowOutcome.KEY_TAKEN}
# Invalid values, violated constraints, and an identity column that accepts no value.
_ROW_ERRORS: Final = ("22", "23", "428C9")

Side = Callable[[StageTable, str, str], str]


class SuppressedError(psycopg.IntegrityError):
    """A trigger has prevented a write, or has done something else than was intended."""

    def __init__(self, reason: str, outcome: RowOutcome = RowOutcome.REJECTED) -> None:
        """Carry ``reason`` and ``outcome`` as the obstacle that is reported for the row."""
        super().__init__(reason)
        self.obstacle = RowObstacle(outcome, reason)


class LiveRows:
    """Reads, locks and writes the live rows that belong to staged rows, within the open transaction."""

    def __init__(self, session: UndoSession) -> None:
        self.session = session
        self._constraints: dict[tuple[StageTable, str], Columns] = {}

    def trial(self) -> AbstractAsyncContextManager[object]:
        """Return a context whose writes are always rolled back at its end, by a savepoint."""
        return self.session.connection.transaction(force_rollback=True)

    async def read(self, stage: StageTable, rows: Collection[int], expression: str, lock: str = "") -> dict[int, Any]:
        """Evaluate an SQL ``expression`` for each of these staged rows that has a live row, and return it by row.

        ``lock`` is a lock mode for the live rows, such as "UPDATE". Raises Unavailable if another transaction keeps one
        of them locked.
        """
        found: dict[int, Any] = {}
        shared: dict[Any, Any] = {}  # most rows have the same value

        async def select(batch: Batch) -> None:
            """Evaluate the expression for one batch of rows, and add the values to the result."""
            await self.follow(batch)
            values = dict(await self.session.rows(statements.select(stage, batch[stage], expression, lock)))
            found.update((row, shared.setdefault(values[row], values[row])) for row in batch[stage] if row in values)

        ordered = sorted(rows)
        for start in range(0, len(ordered), _READ_ROWS):
            batch = {stage: ordered[start : start + _READ_ROWS]}
            if not lock:
                await select(batch)
            elif failures := await self.isolate(batch, select):
                raise ThreefoldError(f"cannot read {await self.name(*failures[0][:2])}: {failures[0][2].reason}")
        return found

    async def follow(self, batch: Batch) -> None:
        """Update the staged addresses of rows in tables without a key, because each update moves such a row."""
        for stage, rows in batch.items():
            if not stage.key:
                await self.session.run(statements.follow_addresses(stage, rows))

    async def update(
        self, stage: StageTable, rows: list[int], values: Mapping[str, str], condition: str = "true"
    ) -> list[int]:
        """Set columns of these rows' live rows where ``condition`` holds, and return the rows that were written.

        ``values`` maps each column to an SQL expression of its new text.
        """
        await self._use_path(stage)
        await self.follow({stage: rows})
        written = await self.session.column(statements.update(stage, rows, values, condition))
        await self.follow_keys(stage, written, values)
        return rows if len(written) == len(rows) else written

    async def follow_keys(self, stage: StageTable, rows: Sequence[int], values: Mapping[str, str]) -> None:
        """Record in the stages the keys that an update to ``values`` has given these rows and, by cascade, others."""
        for statement in statements.follow_keys(stage, rows, values):
            await self.session.run(statement)

    async def _insert_with_addresses(self, stage: StageTable, rows: list[int]) -> None:
        """Insert rows into a table without a key, and record their new addresses in the stage.

        Without a key, a row that a trigger alters can only be found by its address.
        """
        addresses = await self.session.rows(statements.insert(stage, rows, "tableoid, ctid::text"))
        if len(addresses) != len(rows):
            raise SuppressedError(SUPPRESSED.reason)
        record = f"""UPDATE {stage.sql} s SET rel = w.rel, tid = w.tid
            FROM unnest($1::int[], $2::oid[], $3::text[]::tid[]) w (n, rel, tid) WHERE s.n = w.n"""
        await self.session.run(record, sorted(rows), *map(list, zip(*addresses, strict=True)))

    async def insert(self, batch: Batch) -> None:
        """Insert the staged rows of ``batch`` into their live tables in one statement.

        Raises SuppressedError if a trigger cancels an insert or gives a row a new key.
        """
        first, *others = batch
        await self._use_path(first)
        if first.table.triggers and not (first.key or others):
            await self._insert_with_addresses(first, batch[first])
            return
        await self.write_all([statements.insert(stage, rows) for stage, rows in batch.items()], size(batch))
        for stage, rows in batch.items():
            if stage.table.triggers and stage.key and len(await self.read(stage, rows, "true")) < len(rows):
                raise SuppressedError("a trigger gives each inserted row a new key")

    async def _use_path(self, stage: StageTable) -> None:
        """Set the search_path that this table's triggers need, if the stage has one of its own."""
        if stage.search_path:
            await self.session.configure({"search_path": stage.search_path}, local=True)

    async def delete(self, batch: Batch) -> None:
        """Delete the live rows of ``batch`` in one statement. Raises SuppressedError if a row is not deleted."""
        await self._use_path(next(iter(batch)))
        await self.follow(batch)
        await self.write_all([statements.delete(stage, rows) for stage, rows in batch.items()], size(batch))

    async def write_all(self, parts: Sequence[str], rows: int) -> None:
        """Run several writes as one statement, and raise SuppressedError unless they affect exactly ``rows`` rows."""
        if await self.session.run(statements.together(parts)) != rows:
            raise SuppressedError(SUPPRESSED.reason)

    async def attempt(self, work: Awaitable[object]) -> psycopg.Error | None:
        """Run ``work`` in a savepoint, and return None if it succeeds, or its error after rolling it back.

        An error that concerns the whole transaction, such as a deadlock or a lost connection, is raised.
        """
        try:
            async with self.session.connection.transaction():
                await work
        except errors.LockNotAvailable as error:
            # The search for the locked row must not wait as long again at each step.
            await self.session.run("SET LOCAL lock_timeout = '100ms'")
            return error
        except psycopg.OperationalError:
            raise
        except psycopg.Error as error:
            return error
        return None

    async def isolate(self, batch: Batch, action: Action, *, lenient: bool = False) -> Failures:
        """Run ``action`` for all rows of ``batch`` that allow it, and return the other rows with their obstacles.

        A batch that fails is halved until the failing rows are alone. Raises Unavailable for a locked row. Unless
        ``lenient``, it also raises for an error that no constraint or value explains.
        """
        batch = {stage: rows for stage, rows in batch.items() if rows}
        error = await self.attempt(action(batch)) if batch else None
        if error is None:
            return []
        if size(batch) > 1:
            return [each for half in _halves(batch) for each in await self.isolate(half, action, lenient=lenient)]
        ((stage, (row,)),) = batch.items()
        if isinstance(error, errors.LockNotAvailable):
            raise Unavailable(
                f"cannot write {await self.name(stage, row)}: another transaction holds a lock (lock timeout)",
                hint="nothing was changed; try again when it has ended (see pg_stat_activity)",
            )
        if not lenient and isinstance(error, errors.InsufficientPrivilege):  # of a trigger, for example
            raise NeedsLogin(f"cannot write {await self.name(stage, row)}: {error_text(error)}")
        if not (lenient or _concerns_row(error)):
            raise ThreefoldError(
                f"cannot write {await self.name(stage, row)}: {error_text(error)}",
                hint="nothing was changed; remove the cause, or choose other records with --table and --key",
            )
        return [(stage, row, await self._obstacle(stage, error))]

    async def _obstacle(self, stage: StageTable, error: psycopg.Error) -> RowObstacle:
        """Translate the error of one row's write into its obstacle: the outcome, the reason, the columns at fault."""
        if isinstance(error, SuppressedError):
            return error.obstacle
        outcome = _BY_SQLSTATE.get(error.sqlstate or "", RowOutcome.REJECTED)
        name, columns = error.diag.constraint_name, NO_COLUMNS
        if name:
            if (stage, name) not in self._constraints:
                self._constraints[stage, name] = await constraint_columns(self.session, stage.table, name)
            columns = self._constraints[stage, name]
        if any(key.name == name and key.child is not stage.table for key in stage.table.referrers):
            outcome = RowOutcome.KEPT_NEWER  # other rows reference the value that it has now
        return RowObstacle(outcome, error_text(error), columns)

    async def name(self, stage: StageTable, row: int) -> str:
        """Name a staged row for a message, by its table and its key, or without a key by its first values."""
        values = ", ".join(shortened(stage.original(name)) for name in stage.key or stage.writable[:3])
        (found,) = await self.session.rows(f"SELECT {values} FROM {stage.sql} s WHERE n = {row}")
        return f"{stage.table.name}, {'key' if stage.key else 'row'} {key_text(found)}"


def _concerns_row(error: psycopg.Error) -> bool:
    """Tell whether an error is caused by the row's values, so that the row is skipped and the undo continues.

    An invalid value inside a trigger's function, such as a missing setting, is a fault of that function instead.
    """
    state = error.sqlstate or ""
    in_trigger = state.startswith("22") and bool(error.diag.context)
    return isinstance(error, SuppressedError) or (state.startswith(_ROW_ERRORS) and not in_trigger)


def size(batch: Batch) -> int:
    """Count the rows of a batch, over all of its tables."""
    return sum(map(len, batch.values()))


def old_values(stage: StageTable, columns: Collection[str]) -> dict[str, str]:
    """Return for each of these columns the SQL for its BEFORE value, as the ``values`` of an update."""
    return {name: stage.before(name) for name in columns}


def _halves(batch: Batch) -> list[Batch]:
    """Split a failed batch for another attempt: by table if it has several, and otherwise into two halves."""
    if len(batch) > 1:
        return [{stage: rows} for stage, rows in batch.items()]
    ((stage, rows),) = batch.items()
    return [{stage: rows[: len(rows) // 2]}, {stage: rows[len(rows) // 2 :]}]


def references(key: ForeignKey, child: StageTable, parent: StageTable, side: Side, alias: str = "c") -> str:
    """Return the SQL condition that the staged row ``alias`` references the staged parent ``p`` by ``key``.

    ``side`` chooses the images that are compared, such as `StageTable.before`.
    """
    return " AND ".join(
        f"{child.cast(own, side(child, own, alias))} = {parent.cast(other, side(parent, other, 'p'))}"
        + parent.table.columns[other].collate
        for own, other in key.columns.items()
    )


def _neighbours(stage: StageTable, rows: Collection[int], side: Side, *, up: bool) -> list[tuple[StageTable, str]]:
    """Return for each foreign key the other stage, and a query for the parents (``up``) or children of ``rows``."""
    own, wanted = "cp" if up else "pc"
    queries = []
    for key, other in stage.parents if up else stage.children:
        condition = references(key, stage, other, side) if up else references(key, other, stage, side)
        exists = f"EXISTS (SELECT FROM {stage.sql} {own} WHERE {among(rows, own)} AND {condition})"
        queries.append((other, f"SELECT n FROM {other.sql} {wanted} WHERE {exists}"))
    return queries


async def related(session: UndoSession, source: StageTable, rows: Collection[int], target: StageTable) -> set[int]:
    """Return the rows of ``target`` that are parents or children of these ``rows``, before or after the transaction.

    If no foreign key connects the two stages, all rows of ``target`` are returned.
    """
    queries = [
        query
        for side in (StageTable.before, StageTable.after)
        for up in (True, False)
        for other, query in _neighbours(source, rows, side, up=up)
        if other is target
    ]
    return set(await session.column(" UNION ".join(queries))) if queries else target.all_rows


async def deleted_relatives(
    session: UndoSession, stage: StageTable, rows: set[int], *, up: bool, kinds: str = DELETED
) -> dict[StageTable, set[int]]:
    """Return by stage the deleted ancestors (``up``) or descendants that ``rows`` had before the transaction.

    ``kinds`` names the kinds of rows to follow and return, if these are more than the deleted ones.
    """
    found: dict[StageTable, set[int]] = defaultdict(set)
    waiting = [(stage, rows)] if rows else []
    while waiting:
        for other, query in _neighbours(*waiting.pop(), StageTable.before, up=up):
            if new := set(await session.column(f"{query} AND strpos('{kinds}', kind) > 0")) - found[other]:
                found[other] |= new
                waiting.append((other, new))
    return found

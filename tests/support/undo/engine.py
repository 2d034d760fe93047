"""Runs the undo engine on one server, without stores. Only this module imports the engine.

A snapshot from before the commit replaces the past copy, and the row events come from the server's own pg_wal. This
cannot show the rows of a truncated table: such cases need the whole command (whole_command.py).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager, nullcontext
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from tests.support.postgres.cluster import Cluster
from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.audit_trail import AuditFile
from threefold.features.undo.catalog_reader import read_catalog
from threefold.features.undo.live_view import read_login
from threefold.features.undo.log.row_lives import LaterLog
from threefold.features.undo.log.scanner import LoggedTransaction
from threefold.features.undo.merge import AS_AFTER
from threefold.features.undo.past.transaction_images import RecordImages, TransactionImages
from threefold.features.undo.records_results import Author
from threefold.features.undo.tables import DatabaseCatalog
from threefold.features.undo.undo_session import UndoSession
from threefold.features.undo.write import screening, statements
from threefold.features.undo.write.transaction import Timeouts, WriteOrder, WriteTransaction
from threefold.features.undo.write.triggers import TriggerEffects, TriggerTrial
from threefold.features.undo.write.write_preparation import WriteScope
from threefold.kernel.clock import SystemClock
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.wal import readers as wal_readers
from threefold.postgres.wal.heap_events import FileCreated, LockEvent, RowEvent, TransactionEnd
from threefold.postgres.wal.layout import segment_name

SETTINGS = {"wal_keep_size": "64MB", "autovacuum": "off", "jit": "off"}
_SEGMENT_BYTES = 16 * 2**20
_TIMEOUTS = Timeouts(lock=timedelta(seconds=30), statement=timedelta(seconds=120))
_RULES = ApplicationRules()

Report = dict[str, Any]  # as in the command's JSON
Interceptor = Callable[[str, Callable[[], Awaitable[Any]]], Awaitable[Any]]


@dataclass(frozen=True)
class Choice:
    """The options of the command. ``restore``: restore the records to the moment before the transaction."""

    table: str | None = None
    keys: Sequence[str] = ()
    remove_created: bool = False
    restore: bool = False


@contextmanager
def _intercepted(connection: psycopg.AsyncConnection, interceptor: Interceptor) -> Iterator[None]:
    """Passes each statement, and a function that runs it, to the interceptor."""

    class Cursor(connection.cursor_factory):
        async def execute(self, query, *params, **options):
            return await interceptor(query.decode(), partial(super().execute, query, *params, **options))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(connection, "cursor_factory", Cursor)
        yield


class _Snapshots:
    """Implements the part of `PastCopy` that `TransactionImages` uses."""

    def __init__(self, primary: Cluster, commit: TransactionEnd, before: UndoSession, after: UndoSession) -> None:
        self.folder = SimpleNamespace(path=primary.folder)
        self._sessions = {commit.start: before, commit.end: after}
        self._position = commit.start

    async def advance(self, position, login) -> None:
        self._position = position

    @asynccontextmanager
    async def session(self, login) -> AsyncIterator[UndoSession]:
        yield self._sessions[self._position]


class Engine:
    """``client``: the application's connection."""

    def __init__(self, primary: Cluster, client: psycopg.Connection, live: UndoSession, past: UndoSession) -> None:
        self.primary = primary
        self.client = client
        self.backend = live.connection.info.backend_pid
        self._live = live
        self._past = past
        self._files = ExitStack()
        self._images: TransactionImages | RecordImages | None = None
        self._catalog: DatabaseCatalog | None = None
        self._start = 0

    def schema_changed(self) -> None:
        self._catalog = None

    @asynccontextmanager
    async def recording(self, choice: Choice | None = None) -> AsyncIterator[None]:
        """Reads the images of the last transaction that commits within the block."""
        self.close()
        start = self._start = await self._flushed()
        await self._past.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        try:
            yield
            if choice and choice.restore:
                await self._read_records(choice)
            else:
                await self._read_transaction(_last_commit(self.primary, start, await self._flushed()))
        finally:
            await self._past.run("ROLLBACK")

    async def write(self, choice: Choice, *, apply: bool = True, interceptor: Interceptor | None = None) -> Report:
        """Takes back the recorded transaction."""
        catalog, images = await self._live_catalog(), list(self._images.tables.values())
        database = (await read_login(self._live)).database_oid
        later = LaterLog(database, self._start, datetime.now(UTC), self._later_events, {})
        if choice.restore:
            scope = WriteScope(images, catalog, self._images.lineage, later, restore=True)
        else:
            table = catalog.named(choice.table) if choice.table else None
            scope = WriteScope(images, catalog, self._images.lineage, later, table, choice.keys, choice.remove_created)
        audit = AuditFile(self.primary.folder / "audit.jsonl", SystemClock())
        order = WriteOrder(scope, "test", Author("test"), apply, None, datetime.now(UTC))
        if choice.restore and apply:
            order = replace(order, confirm=(await self.write(choice, apply=False))["code"])
        with _intercepted(self._live.connection, interceptor) if interceptor else nullcontext():
            return asdict(await WriteTransaction(self._live, _RULES, audit, _TIMEOUTS).run(order))

    def close(self) -> None:
        self._files.close()

    async def _later_events(self) -> AsyncIterator[list]:
        yield _events(self.primary, self._start, await self._flushed())

    async def _read_transaction(self, logged: LoggedTransaction) -> None:
        images = TransactionImages(logged, await read_login(self._live), await self._live_catalog(), _RULES)
        self._images = self._files.enter_context(closing(images))
        await images.read(_Snapshots(self.primary, logged.commit, self._past, self._live), NoProgress())

    async def _read_records(self, choice: Choice) -> None:
        images = RecordImages(self._past, await self._live_catalog(), _RULES, self.primary.folder)
        self._images = self._files.enter_context(closing(images))
        await images.read_records((await read_catalog(self._past)).named(choice.table), choice.keys)

    async def _live_catalog(self) -> DatabaseCatalog:
        self._catalog = self._catalog or await read_catalog(self._live)
        return self._catalog

    async def _flushed(self) -> int:
        return await self._live.value("SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint")


def connect(primary: Cluster, database: str = "postgres") -> psycopg.Connection:
    """A connection of the application."""
    dsn = primary.dsn(dbname=database)
    return psycopg.connect(dsn, autocommit=True, prepare_threshold=None, client_encoding="UTF8")


@asynccontextmanager
async def open_engine(primary: Cluster, database: str = "postgres") -> AsyncIterator[Engine]:
    async with AsyncExitStack() as stack:
        client = stack.enter_context(closing(connect(primary, database)))
        sessions = [await UndoSession.connect(primary.dsn(dbname=database)) for _ in range(2)]
        for session in sessions:
            stack.push_async_callback(session.close)
        yield stack.enter_context(closing(Engine(primary, client, *sessions)))


def _events(primary: Cluster, start: int, end: int) -> list:
    reader = wal_readers.EventReader()
    position = reader.seek(start, _SEGMENT_BYTES)
    while position < end:
        segment, offset = divmod(position, _SEGMENT_BYTES)
        with (primary.server.data_dir / "pg_wal" / segment_name(1, segment, _SEGMENT_BYTES)).open("rb") as file:
            file.seek(offset)
            data = file.read(end - position)
        reader.feed(data)
        position += len(data)
    return reader.take()


def _last_commit(primary: Cluster, start: int, end: int) -> LoggedTransaction:
    events = _events(primary, start, end)
    commit = [each for each in events if isinstance(each, TransactionEnd) and each.committed][-1]
    xids = {commit.xid, *commit.subtransactions}
    rows, locks, created = (
        [each for each in events if isinstance(each, kind) and each.xid in xids]
        for kind in (RowEvent, LockEvent, FileCreated)
    )
    return LoggedTransaction(commit, rows, locks, created)


# --- deliberately broken merges, which the random histories must detect ---


def overwrite_newer_values(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(statements, "NEWER", AS_AFTER)
    patch.setattr(statements, "guard", lambda *_: "true")


def omit_lock_and_guard(patch: pytest.MonkeyPatch) -> None:
    select = statements.select
    patch.setattr(statements, "select", lambda stage, rows, expression, lock="": select(stage, rows, expression))
    patch.setattr(statements, "guard", lambda *_: "true")


def remove_referenced_rows(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(screening, "for_removal", lambda *_: ())


def ignore_triggers(patch: pytest.MonkeyPatch) -> None:
    async def no_effects(trial) -> TriggerEffects:
        return TriggerEffects(trial._states)

    patch.setattr(TriggerTrial, "run", no_effects)


def skip_updates(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(statements, "guard", lambda *_: "false")

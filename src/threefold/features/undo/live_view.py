"""What one question needs to know about the live server, and the search for a transaction in its log."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain
from typing import Final

from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.catalog_reader import files_of
from threefold.features.undo.log.file_names import changed_rows
from threefold.features.undo.log.scanner import LoggedTransaction
from threefold.features.undo.merge import DELETED, INSERTED, UPDATED
from threefold.features.undo.past.past_copy import PastLogin
from threefold.features.undo.past.provider import Past, StoredPast
from threefold.features.undo.records_results import LoggedChange, TableCounts
from threefold.features.undo.tables import DatabaseCatalog, Heap, UserTable
from threefold.features.undo.undo_session import UndoSession
from threefold.features.undo.undo_words import summary_of_counts
from threefold.kernel.errors import BadInput, NotFound, Refused
from threefold.kernel.output.progress import Progress

_LIST_HINT: Final = "`threefold records changes` lists the transactions"
_LOG_ATTEMPTS: Final = 4  # an asynchronous commit reaches the stores a moment later
_LOG_PAUSE_S: Final = 0.7
_OTHER_DATABASES: Final = """
    SELECT datname FROM pg_database
    WHERE datallowconn AND NOT datistemplate AND datname NOT IN (current_database(), 'postgres') ORDER BY 1"""
_LOGIN: Final = """
    SELECT datname, oid, ARRAY(SELECT rolname::text FROM pg_roles WHERE rolsuper ORDER BY NOT rolcanlogin, oid),
           current_setting('TimeZone'), current_setting('IntervalStyle')
    FROM pg_database WHERE datname = current_database()"""
_TIMELINE: Final = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8) WHERE NOT pg_is_in_recovery()"
_FILES_EXIST: Final = "SELECT $1::oid[] <@ ARRAY(SELECT pg_relation_filenode(oid) FROM pg_class)"


@dataclass(frozen=True, slots=True)
class LiveView:
    """A session with the live database, and its description."""

    session: UndoSession
    login: PastLogin
    catalog: DatabaseCatalog
    rules: ApplicationRules

    def table(self, typed: str) -> UserTable:
        """Return the live table that a user has named, if its rows can be set back.

        Raises BadInput if there is no such table, and Refused if it is unlogged or internal to the application.
        """
        table = self.catalog.named(typed)
        if not table.logged:
            raise Refused(f"{table.name} is unlogged, so the log has none of its rows", hint=_LIST_HINT)
        if not self.rules.writes(table):
            raise Refused(f"{table.name} is an internal table of the application", hint="name a table with records")
        return table

    def lineage(self, tables: Iterable[UserTable]) -> set[UserTable]:
        """Return the tables in which a write checks whether the keys of rows of ``tables`` were reused."""
        return {other for table in tables for other in table.with_ancestors if self.rules.reuses_keys}

    async def files_of_tables(self, tables: Iterable[UserTable]) -> frozenset[int]:
        """Return the numbers of the files that the past copy probably needs to read these tables."""
        return await self._files(heap for table in tables for heap in table.heaps)

    async def files_of_transaction(self, logged: LoggedTransaction) -> frozenset[int]:
        """Return the numbers of the files that the past copy probably needs to read a transaction's rows.

        Of a table with a key, only the changed partitions are read.
        """
        named = {row.file for row in logged.rows} | {file for _, file in logged.commit.dropped}
        known = [self.catalog.by_file[file] for file in named & self.catalog.by_file.keys()]
        read = [table.heaps if not table.key else [heap] for table, heap in known if self.rules.writes(table)]
        deleted = {row.file for row in logged.rows if not row.new} | {file for _, file in logged.commit.dropped}
        parents = [key.parent for table, heap in known if heap.file in deleted for key in table.references]
        read += [table.heaps for table in self.lineage(parents)]
        return await self._files(chain(*read)) | (named - self.catalog.by_file.keys())

    async def _files(self, heaps: Iterable[Heap]) -> frozenset[int]:
        """Return the numbers of all files of these heaps, including their TOAST tables and indexes."""
        return frozenset(chain(*(await files_of(self.session, heaps)).values()))


async def read_login(session: UndoSession) -> PastLogin:
    """Ask the live server how to log in to the past copy of this session's database: its name, roles and settings."""
    ((name, oid, roles, zone, intervals),) = await session.rows(_LOGIN)
    return PastLogin(name, oid, roles, {"TimeZone": zone, "IntervalStyle": intervals})


async def only_other_database(view: LiveView) -> str | None:
    """Return the server's only other database, which a question uses if the default one has no tables.

    Templates and ``postgres`` do not count. Returns None if there is none, and raises BadInput if there are several.
    """
    names: list[str] = await view.session.column(_OTHER_DATABASES)
    if len(names) > 1:
        raise BadInput(
            f"database {view.login.database} has no tables",
            hint=f"start the command with --database and one of: {', '.join(names)}",
        )
    return next(iter(names), None)


async def next_xid(session: UndoSession) -> int:
    """Return the xmax of the server's current snapshot: an id of 64 bits above those of all ended transactions."""
    return int(await session.value("SELECT pg_snapshot_xmax(pg_current_snapshot())::text"))


async def check_same_server(session: UndoSession, stored: StoredPast) -> None:
    """Raise Refused unless the log in the stores has the system identifier of this session's server."""
    identifier = await session.value("SELECT system_identifier FROM pg_control_system()")
    if identifier % 2**64 != stored.log.extent.system_identifier:
        raise Refused("the database is on another server than the protected one", hint="check dsn of [records]")


async def find_transaction(
    past: Past, live: UndoSession, number: int, progress: Progress
) -> tuple[StoredPast, LoggedTransaction]:
    """Find the committed transaction ``number`` in the log, and return the opened stores and the transaction.

    The log is read up to four times, because an asynchronous commit reaches the stores a moment later. Raises NotFound
    with the cause, such as a rollback, or Refused if the log does not reach back to the transaction.
    """
    newest = await next_xid(live)
    if not max(2, newest - 2**31) < number < newest:
        raise NotFound(f"transaction {number} not found, or not committed yet", hint=_LIST_HINT)
    status = await live.value("SELECT pg_xact_status($1::text::xid8)", str(number))
    if status == "aborted":
        raise NotFound(f"transaction {number} was rolled back, so it changed nothing", hint=_LIST_HINT)
    if status == "in progress":
        raise NotFound(f"transaction {number} is still open", hint="ROLLBACK in its session takes it back")
    for attempt in range(_LOG_ATTEMPTS):
        await past.clock.sleep(_LOG_PAUSE_S if attempt else 0)
        stored = await past.open(progress)
        await check_same_server(live, stored)
        is_current = await live.value(_TIMELINE) in {None, f"{stored.log.extent.timeline:08X}"}
        if is_current and (logged := await stored.scanner.transaction(number % 2**32)):
            return stored, logged
    raise NotFound(
        f"the log has no commit of transaction {number}: it is a subtransaction, or has not reached the stores",
        hint=f"{_LIST_HINT}, and `threefold status` shows whether the protection runs",
    )


async def database_of(live: UndoSession, logged: LoggedTransaction) -> str | None:
    """Return the name of the database that the transaction changed, or None. Raises NotFound if it was dropped."""
    oids = chain((row.database for row in logged.rows), (lock.database for lock in logged.locks))
    oid = next(filter(None, oids), None)
    name: str | None = await live.value("SELECT datname FROM pg_database WHERE oid = $1", oid)
    if oid and name is None:
        raise NotFound("the transaction's database no longer exists", hint="`threefold recover --to TIME` recovers it")
    return name


def changed_kinds(logged: LoggedTransaction, view: LiveView) -> dict[UserTable, set[str]]:
    """Return for each table whether the transaction has inserted, updated or deleted rows in it.

    Only the log and the live catalog are used, so that the request can be checked before the past copy is restored.
    """
    kinds: dict[UserTable, set[str]] = defaultdict(set)
    seen = {
        (row.file, UPDATED if row.moved or (row.old and row.new) else DELETED if row.old else INSERTED)
        for row in logged.rows
    }
    seen |= {(each.file, DELETED) for each in logged.created if logged.commit.dropped}
    for file, kind in sorted(seen):
        if found := view.catalog.by_file.get(file):
            kinds[found[0]].add(kind)
    return kinds


async def logged_change(number: int, logged: LoggedTransaction, view: LiveView) -> LoggedChange | None:
    """Count a transaction's rows by table from the log alone, which needs no privileges on its tables.

    Returns None if there is nothing to count, or if the counts would be incomplete, because the live catalog does not
    name files that were replaced or dropped.
    """
    seen: dict[UserTable, Counter[str]] = defaultdict(Counter)
    files: set[int] = set()
    for row in logged.rows:
        files.add(row.file)
        if found := view.catalog.by_file.get(row.file):
            counts = seen[found[0]]
            counts[UPDATED if row.moved or (row.old and row.new) else DELETED if row.old else INSERTED] += 1
            counts[INSERTED] -= row.moved  # the insert into the other partition is part of the update
    tables = [
        TableCounts(table.name, max(counts[INSERTED], 0), counts[UPDATED], counts[DELETED])
        for table, counts in seen.items()
        if view.rules.writes(table)
    ]
    if logged.commit.dropped or not tables or not await view.session.value(_FILES_EXIST, list(files)):
        return None
    tables.sort(key=lambda each: (-changed_rows(each), each.table))
    summary = summary_of_counts(tables, view.catalog)
    return LoggedChange(number, logged.commit.at, view.login.database, summary, tuple(tables))

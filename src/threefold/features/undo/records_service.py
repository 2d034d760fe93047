"""The questions of `threefold records`, for the command line and the pages. Those about the past run one at a time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, aclosing, asynccontextmanager, closing, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final, TypeVar

from threefold.features.undo import live_view
from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.audit_trail import AuditTrail, audit_marks, undo_action
from threefold.features.undo.catalog_reader import read_catalog
from threefold.features.undo.live_view import LiveView
from threefold.features.undo.log.change_list import list_changes
from threefold.features.undo.log.row_lives import LaterLog
from threefold.features.undo.log.scanner import LoggedTransaction
from threefold.features.undo.merge import DELETED, INSERTED
from threefold.features.undo.past.past_copy import PastCopy
from threefold.features.undo.past.provider import Past, StoredPast
from threefold.features.undo.past.row_history import MAX_VERSIONS, HistoryReader
from threefold.features.undo.past.search import search, search_words
from threefold.features.undo.past.transaction_images import RecordImages, TransactionImages
from threefold.features.undo.records_results import (
    AuditEntry,
    Author,
    ChangeList,
    Match,
    RestoreRequest,
    RowHistory,
    SearchResult,
    UndoRequest,
    WriteReport,
)
from threefold.features.undo.tables import DatabaseCatalog, UserTable, reachable, slow_search_notes
from threefold.features.undo.typed_keys import check_keys
from threefold.features.undo.undo_session import LiveDatabase, NeedsLogin, RoleLogin, UndoSession
from threefold.features.undo.write.gone_files import GoneFiles
from threefold.features.undo.write.transaction import Timeouts, WriteOrder, WriteTransaction
from threefold.features.undo.write.write_preparation import WriteScope, check_rights
from threefold.kernel.errors import BadInput, NotFound, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.wal.heap_events import HeapEvent
from threefold.protect.files.rows.referenced_set import ReferencedSet

T = TypeVar("T")

_DEFAULT_HISTORY: Final = timedelta(days=1)
_CLOCK_SKEW: Final = timedelta(minutes=1)


class RecordsService:
    """Answers the questions of `threefold records`: changes, find, history, undo and restore.

    All questions raise ThreefoldError. One that raises NeedsLogin can be repeated with a ``login``, which the service
    uses for this question only. ``find_live`` and ``find_sets`` are called for each question, so that they follow a
    fail-over.
    """

    def __init__(
        self,
        past: Past,
        find_live: Callable[[str | None, RoleLogin | None], Awaitable[LiveDatabase]],
        find_rules: Callable[[UndoSession], Awaitable[ApplicationRules]],
        audit: AuditTrail,
        timeouts: Timeouts,
        find_sets: Callable[[], Awaitable[Sequence[ReferencedSet]]],
    ) -> None:
        """Prepare to answer questions from ``past`` and the live database, without connecting to either.

        ``audit`` records the undos and restores that are applied.
        """
        self._past = past
        self._find_live = find_live
        self._find_rules = find_rules
        self._find_sets = find_sets
        self._audit = audit
        self._timeouts = timeouts
        self._lock = asyncio.Lock()
        self._last: tuple[object, TransactionImages] | None = None  # kept for the apply after a preview

    async def changes(
        self,
        progress: Progress,
        *,
        since: datetime,
        until: datetime | None = None,
        table: str | None = None,
        limit: int = 20,
        login: RoleLogin | None = None,
    ) -> ChangeList:
        """List the newest and the largest transactions that committed in a period, optionally those of one table.

        Only the log is read, without a past copy. Each transaction is marked with what the audit says about it.
        """
        stored, live = await self._past.open(progress), await self._find_live(None, login)
        too_old = partial(_before_first_snapshot, stored)
        found = await list_changes(
            stored.log,
            live,
            progress,
            since=since,
            until=until,
            table=table,
            limit=limit,
            too_old=too_old,
            start=stored.scanner.start,
        )
        marks = partial(audit_marks, self._audit.readable_entries())
        found = found.with_each(lambda each: replace(each, marks=marks(each.transaction, each.database, each.at)))
        if stored.log.extent.earlier:
            found = found.with_each(lambda each: replace(each, command=f"{each.command} --at {iso(each.at)}"))
        notes = () if stored.snapshots else ("an undo needs an earlier snapshot, and there is none yet",)
        return replace(found, notes=found.notes + notes)

    async def find(
        self,
        progress: Progress,
        text: str,
        at: datetime,
        table: str | None = None,
        limit: int = 50,
        login: RoleLogin | None = None,
    ) -> SearchResult:
        """Search the database as it was at the moment ``at`` for up to ``limit`` rows with all words of ``text``."""
        words = search_words(text)
        async with self._lock, self._default_view(login) as view:

            async def read(copy: PastCopy) -> tuple[list[Match], list[str]]:
                """Search the past copy, for one row more than the limit, and return the rows and the notes."""
                async with copy.session(view.login) as past:
                    catalog = await read_catalog(past)
                    view.rules.add_references(catalog, owned_only=True)
                    return await search(past, searched(catalog), words, view.rules, limit + 1, progress)

            def searched(catalog: DatabaseCatalog) -> list[UserTable]:
                """Return the tables of ``catalog`` to search: the named one or all, if they may be shown."""
                return list(filter(view.rules.shows, [catalog.named(table)] if table else catalog))

            expected: list[UserTable] = []
            with suppress(BadInput):  # the table may exist only in the past
                expected = searched(view.catalog)
            rows, notes = await self._ask(read, view, await self._past.open(progress), at, expected, progress)
        return SearchResult(text, at, view.login.database, tuple(rows[:limit]), len(rows) > limit, tuple(notes))

    async def history(
        self, progress: Progress, table: str, key: str, since: datetime | None = None, login: RoleLogin | None = None
    ) -> RowHistory:
        """List the versions that the row with this ``key`` has had from ``since`` on, by default during the last day.

        Raises Refused for a record that was erased on request, and for a table whose values are not shown.
        """
        async with self._lock, self._default_view(login) as view:
            chosen = view.table(table)
            if not view.rules.shows(chosen):
                raise Refused(f"the values of {chosen.name} are not shown", hint="name a table with records")
            await check_keys(view.session, chosen, [key])
            wanted = since or self._past.clock.now() - _DEFAULT_HISTORY
            stored = await self._past.open(progress)
            since = start = max(wanted, stored.first_moment)

            async def read(copy: PastCopy) -> HistoryReader:
                """Follow the row from the past copy's position on, and return the reader with its versions."""
                next_xid = await live_view.next_xid(view.session)
                reader = HistoryReader(copy, view.login, view.rules, chosen, key, next_xid)
                await reader.read(stored.scanner, start, progress)
                return reader

            reader = await self._ask(read, view, stored, since, [chosen], progress)
        if reader.erased:
            raise Refused("this record was erased on request", hint="its earlier versions are not shown or restored")
        notes = ["the history begins at the first recovery point"] if since > wanted else []
        if len(reader.versions) >= MAX_VERSIONS:
            notes.append(f"only the first {MAX_VERSIONS} versions are listed; name a later time with --since")
        return RowHistory(chosen.name, key, view.login.database, since, tuple(reader.versions), tuple(notes))

    async def undo(
        self, progress: Progress, request: UndoRequest, author: Author, login: RoleLogin | None = None
    ) -> WriteReport:
        """Take back a committed transaction in the live database, keeping newer work, and report what was done.

        Without ``request.apply`` the write is tried and rolled back, as a preview.
        """
        if request.apply:
            self._audit.check()
        async with self._lock:
            live = await _admitted(await self._find_live(None, login))
            stored, logged, database = await self._locate(live, request.transaction, progress)
            await self._check_meant(request, stored, logged, progress)
            async with self._view(await self._find_live(database, login)) as view:
                try:
                    table = await _check_undo(view, logged, request)
                except NeedsLogin as error:
                    error.change = await live_view.logged_change(request.transaction, logged, view)
                    raise
                images = await self._images(view, stored, logged, progress)
                later = self._later_log(view, logged.commit.start, logged.commit.at, progress)
                choice = table, request.keys, request.remove_created
                scope = WriteScope(list(images.tables.values()), view.catalog, images.lineage, later, *choice)
                action = undo_action(request.transaction)
                action += f" for {_records(table, request.keys)}" if table else ""
                order = WriteOrder(
                    scope, action, author, request.apply, request.transaction, logged.commit.at, images.notes
                )
                return await self._write(view, order, request, progress)

    async def restore(
        self, progress: Progress, request: RestoreRequest, author: Author, login: RoleLogin | None = None
    ) -> WriteReport:
        """Set chosen records, and the rows that referenced them, back to their values at an earlier moment.

        Without ``request.apply`` the write is tried and rolled back, as a preview. So is an apply that no preview has
        shown (`WriteOrder.allows`).
        """
        if request.apply:
            self._audit.check()
        async with self._lock, self._default_view(login) as view:
            table = await _check_restore(view, request)
            read = partial(_read_records, view, table, request.keys, progress)
            stored = await self._past.open(progress)
            expected = set(filter(view.rules.writes, _with_descendants(table)))
            expected |= view.lineage(expected)
            with closing(await self._ask(read, view, stored, request.to, expected, progress)) as images:
                later = self._later_log(view, await stored.position_at(request.to), request.to, progress)
                scope = WriteScope(list(images.tables.values()), view.catalog, images.lineage, later, restore=True)
                action = f"restore of {_records(table, request.keys)} to {iso(request.to)}"
                notes = slow_search_notes(images.searched)
                order = WriteOrder(scope, action, author, request.apply, None, request.to, notes, request.confirm)
                report = await self._write(view, order, request, progress)
        if report.overwrites and not report.applied and len(request.keys) == 1:
            with suppress(Refused):  # its values are not shown
                history = await self.history(progress, request.table, request.keys[0], request.to, login)
                return replace(report, instead=_undo_of(history, view.rules))
        return report

    @property
    def last_commit(self) -> AuditEntry | None:
        """Return the audit entry of the newest write for which this service may have sent COMMIT, or None."""
        return self._audit.last_appended

    def audit(self) -> list[AuditEntry]:
        """Return the applied undos and restores from the audit file, the newest first."""
        return self._audit.read()

    async def release(self) -> None:
        """Remove the past copy and the images that were read from it."""
        async with self._lock:
            self._forget_images()
            await self._past.release()

    @asynccontextmanager
    async def _default_view(self, login: RoleLogin | None) -> AsyncIterator[LiveView]:
        """Open the live database for a question that does not find its database through a transaction.

        If the user has named no database and the default one has no tables, the server's only other database is opened.
        """
        live = await self._find_live(None, login)
        async with self._view(first := await _admitted(live)) as view:
            other = None if live.pinned or view.catalog.by_oid else await live_view.only_other_database(view)
            if other is None and first is live:
                yield view
                return
        async with self._view(await self._find_live(other, login)) as view:
            yield view

    @asynccontextmanager
    async def _view(self, live: LiveDatabase) -> AsyncIterator[LiveView]:
        """Connect to a live database, and read its catalog and its application's rules for one question."""
        async with live.session() as session:
            catalog, rules = await read_catalog(session), await self._find_rules(session)
            rules.add_references(catalog)
            yield LiveView(session, await live_view.read_login(session), catalog, rules)

    async def _ask(
        self,
        question: Callable[[PastCopy], Awaitable[T]],
        view: LiveView,
        stored: StoredPast,
        moment: datetime,
        tables: Iterable[UserTable],
        progress: Progress,
    ) -> T:
        """Run ``question`` on a past copy that has the state of ``moment``, and return its result.

        ``tables`` are the live tables whose past the question probably reads. Raises BadInput for a moment in the
        future, and Refused for one before the log or for a log of another server.
        """
        now = max(self._past.clock.now(), await view.session.value("SELECT now()"))
        if moment > now + _CLOCK_SKEW:
            raise BadInput(
                f"{iso(moment)} is in the future", hint="check the time zone, or write a time ago, such as 10m"
            )
        await live_view.check_same_server(view.session, stored)
        position, files = await stored.position_at(moment), await view.files_of_tables(tables)
        return await self._past.answer(question, stored, position, view.login, files, progress)

    async def _locate(
        self, live: LiveDatabase, number: int, progress: Progress
    ) -> tuple[StoredPast, LoggedTransaction, str | None]:
        """Find transaction ``number`` in the log, and return the opened stores, the transaction and its database.

        Raises BadInput if the user has named another database than the one that the transaction changed.
        """
        async with live.session() as session:
            stored, logged = await live_view.find_transaction(self._past, session, number, progress)
            database = await live_view.database_of(session, logged)
            own = await session.value("SELECT current_database()")
        if live.pinned and database not in {None, own}:
            raise BadInput(
                f"transaction {number} changed database {database}, not {own}", hint="name it with --database"
            )
        return stored, logged, database

    async def _check_meant(
        self, request: UndoRequest, stored: StoredPast, logged: LoggedTransaction, progress: Progress
    ) -> None:
        """Raise Refused if the request may mean a transaction that a recovery has discarded, and not ``logged``."""
        meant = request.at or await self._past.discarded_commit(stored, logged.commit, progress)
        if meant and not (request.at and abs(meant - logged.commit.at) < timedelta(seconds=1)):
            raise Refused(
                f"transaction {request.transaction} of {iso(meant)} is not in this database's history",
                hint=f"another save has that number now. To take back that one, add `--at {iso(logged.commit.at)}`",
            )

    async def _images(
        self, view: LiveView, stored: StoredPast, logged: LoggedTransaction, progress: Progress
    ) -> TransactionImages:
        """Return the BEFORE and AFTER values of the transaction's rows, read from the past copy.

        The images of the previous call, such as a preview's, are used again unless the transaction, the log's part, the
        session's settings or the live tables have changed.
        """
        identity = (stored.log.extent.part, logged.commit, view.login, view.catalog.structure())
        new_images = partial(TransactionImages, logged, view.login, view.catalog, view.rules)

        async def read(copy: PastCopy) -> TransactionImages:
            """Read the transaction's images from this past copy, in place of those that the service has kept."""
            self._forget_images()
            self._last = (None, images := new_images())
            await images.read(copy, progress)
            return images

        if self._last is None or self._last[0] != identity:
            position, files = new_images().first_position, await view.files_of_transaction(logged)
            self._last = (identity, await self._past.answer(read, stored, position, view.login, files, progress))
        return self._last[1]

    def _later_log(self, view: LiveView, position: int, at: datetime, progress: Progress) -> LaterLog:
        """Describe the log after ``position``. It is opened only when it is read, so that it has the latest changes."""

        async def events() -> AsyncGenerator[list[HeapEvent], None]:
            scanner = (await self._past.open(progress)).scanner
            start = await scanner.open_since(Lsn(position))
            progress.step("follow-rows", "following the rows through the log", total=scanner.end - start)
            async with aclosing(scanner.events(start)) as batches:
                async for batch in batches:
                    yield batch

        returns = {entry.transaction % 2**32: entry.source for entry in self._audit.readable_entries() if entry.source}
        return LaterLog(view.login.database_oid, position, at, events, returns)

    def _forget_images(self) -> None:
        """Discard the images that were kept from the last undo or preview, and their temporary files."""
        if self._last:
            self._last[1].close()
        self._last = None

    async def _write(
        self, view: LiveView, order: WriteOrder, request: UndoRequest | RestoreRequest, progress: Progress
    ) -> WriteReport:
        """Run the writing transaction of an undo or a restore in the live database, or its preview.

        It adds the check of the rows' files to ``order``. Before an apply, it checks that this server is the only
        primary.
        """
        if order.apply:
            await view.session.require_sole_primary()
        sets = await self._find_sets()
        if request.restore_files and not any(each.references for each in sets):
            raise BadInput(
                "cannot restore files: no [[files]] table has `references`",
                hint="leave out --restore-files, or add the query that names the rows' files",
            )
        files = GoneFiles(sets, order.at, request.restore_files, progress) if sets else None
        order = replace(order, rows=request.rows, files=files)
        progress.step("write", "writing" if order.apply else "trying the write, and rolling it back")
        return await WriteTransaction(view.session, view.rules, self._audit, self._timeouts).run(order)


async def _admitted(live: LiveDatabase) -> LiveDatabase:
    """Return the default database with a login that may connect to it, to find out which database is concerned.

    An application's role is often admitted only to its own database. The role of the settings then does this step.
    Raises NeedsLogin if the role or its password is wrong.
    """
    if live.login is None or live.pinned:
        return live
    try:
        async with live.session():
            return live
    except NeedsLogin as error:
        if not error.remedy:  # the role or the password is wrong
            raise
    return replace(live, login=None)


async def _read_records(
    view: LiveView, table: UserTable, keys: Sequence[str], progress: Progress, copy: PastCopy
) -> RecordImages:
    """Read the records with these ``keys``, and the rows that referenced them, from the past copy for a restore.

    The caller closes the result. Raises BadInput if the table did not exist then, and NotFound if a record did not.
    """
    with ExitStack() as on_error:
        async with copy.session(view.login) as past:
            catalog = await read_catalog(past)
            view.rules.add_references(catalog, owned_only=True)
            if (then := catalog.counterpart(table)) is None:
                raise BadInput(f"{table.name} did not exist at that time", hint="name a later time")
            images = on_error.enter_context(closing(RecordImages(past, view.catalog, view.rules, copy.folder.path)))
            progress.step("read-rows", "reading the old values")
            await images.read_records(then, keys)
        on_error.pop_all()
    return images


def _before_first_snapshot(stored: StoredPast, position: int) -> bool:
    """Tell whether a commit at ``position`` precedes the oldest usable snapshot, so that it cannot be undone."""
    try:
        stored.plan(position)
    except (Refused, NotFound):  # without any snapshot, the first one will also be too late
        return True
    return False


async def _check_undo(view: LiveView, logged: LoggedTransaction, request: UndoRequest) -> UserTable | None:
    """Check an undo's request and the role's privileges, before the past copy is restored.

    Returns the table to which the undo is limited, or None if it takes back the whole transaction.
    """
    changed = live_view.changed_kinds(logged, view)
    view.rules.check_transaction(changed)
    unneeded = set() if request.remove_created else {INSERTED}
    kinds = {table: each - unneeded for table, each in changed.items() if each - unneeded and view.rules.writes(table)}
    table = view.table(request.table) if request.table else None
    if request.keys and table is None:
        if len(kinds) != 1:
            raise BadInput("--key requires --table", hint="`threefold records changes` shows the transaction's tables")
        (table,) = kinds
    if table:
        await check_keys(view.session, table, request.keys)
        below = _with_descendants(table) if DELETED in kinds.get(table, ()) else ()
        kinds = {each: kinds[each] & {DELETED} for each in kinds if each in below} | {table: kinds.get(table, set())}
    await check_rights(view.session, kinds)
    return table


async def _check_restore(view: LiveView, request: RestoreRequest) -> UserTable:
    """Check a restore's keys and the role's privileges before the past copy is restored, and return its table."""
    table = view.table(request.table)
    if not request.keys:
        raise BadInput("a key is required", hint="`threefold records find` shows the key for a name")
    await check_keys(view.session, table, request.keys)
    below = _with_descendants(table)
    await check_rights(
        view.session, {each: [DELETED] for each in view.catalog if each in below and view.rules.writes(each)}
    )
    return table


def _undo_of(history: RowHistory, rules: ApplicationRules) -> UndoRequest | None:
    """Return the undo of a record's first deletion, or else of its first edit. Returns None if it has neither."""
    changes = [version for version in history.versions if version.action in {"updated", "deleted"}]
    deletions = [version for version in changes if not version.values or rules.deletion_mark in version.changed]
    for wrong in deletions + changes:
        if wrong.transaction:
            return UndoRequest(wrong.transaction, history.table, (history.key,), at=wrong.at)
    return None


def _with_descendants(table: UserTable) -> frozenset[UserTable]:
    """Return ``table`` and all tables that reference it, directly or through other tables."""
    return reachable(table, lambda each: (key.child for key in each.referrers))


def _records(table: UserTable, keys: tuple[str, ...]) -> str:
    """Name the chosen records for the audit: the table and up to three keys, as in "public.orders 1 2 3 and 4 more"."""
    more = f" and {len(keys) - 3} more" if len(keys) > 3 else ""
    return " ".join([table.name, *keys[:3]]) + more

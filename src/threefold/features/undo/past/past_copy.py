"""A past copy: a read-only PostgreSQL that has replayed the log up to a position, and can be moved forward.

It is a standby without a primary and is never promoted. All settings files of the original are replaced, so it has no
archive, no preloaded libraries and no workers. Its only socket is in its private data folder. It has only some of
the tables.

The log is written into its ``pg_wal`` exactly up to the position: PostgreSQL takes zeros for the end. A standby that is
not open answers no queries, so its server log has to tell whether it has replayed all of its WAL.

`SortOrderGuard` keeps it from using indexes that are wrong on this machine. The copy is read-only, so it cannot rebuild
an index that the primary has sorted differently. A lookup through it would miss rows, and an undo would then restore
too little. The copy's sessions read whole tables instead, which is slower.

`files_to_leave_out` chooses the relation files that the copy leaves out. A file is left out only if the snapshot's
pg_class names it for a user's relation, so a rewritten catalog is restored. A number is left out in all databases or in
none: CREATE DATABASE and ALTER DATABASE SET TABLESPACE copy files with their numbers. Every other new file has all its
pages in the log. So at each position of the replay, a relation is complete unless its file's number is left out.
`read_catalog` applies this rule, and a wrong choice costs only time.

The copy has every database's catalogs, 16 MB of the smallest relations, and the needed tables with their TOAST and
indexes: for `undo` the changed tables or partitions; for `restore` the table and all that reference it, also
indirectly; for `history` and `find --table` the table; for `find` all of the database. The others are sparse files. If
a question needs one of them, the copy is restored again with it.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from itertools import accumulate
from pathlib import Path
from typing import Any, Final

import psycopg

from threefold.features.undo.images import WHOLE_RECOVERY_HINT
from threefold.features.undo.past.past_folders import WORK_DIR_HINT
from threefold.features.undo.tables import NotFetched
from threefold.features.undo.undo_session import UndoSession, error_text
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, NotFound, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.postgres.binaries import Binaries, ServerAccount
from threefold.postgres.server.control import read_limits
from threefold.postgres.server.process import Server
from threefold.postgres.wal.heap_counts import FIRST_USER_OID
from threefold.postgres.wal.layout import PAGE_BYTES, segment_name
from threefold.postgres.wal.pg_class import ClassRow, stored_class_rows
from threefold.postgres.wal.tablespace_records import keep_tablespaces_inside
from threefold.postgres.wal.timeline import History, parse_history, timeline_at
from threefold.protect.snapshot.database_needs import CollationReader
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import Marker
from threefold.recover.folder.temporary_copy import TemporaryCopy
from threefold.recover.machine.machine_check import MachineCheck
from threefold.recover.machine.sort_changes import change_of
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Latest
from threefold.recover.postgresql_conf import conf_lines
from threefold.recover.replay.selected_databases import REPLAY_SETTINGS, InvalidPages
from threefold.recover.server_settings.recorded_settings import record_at
from threefold.recover.snapshot.preparation import Preparation
from threefold.recover.snapshot.snapshot_part import SnapshotCatalogs, SnapshotPart, number_of
from threefold.recover.wal.pg_wal import create, publish, split, write_histories
from threefold.storage.quorum.object_keys import SEGMENT_BYTES
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest

LARGE_OBJECTS: Final = (2613, 2683)  # pg_largeobject and its index, which no question reads
SPARE_BYTES: Final = 16 * 2**20  # restoring the smallest relations costs less than a replay for the next question
_PG_CLASS: Final = 1259
_PARALLEL_DATABASES: Final = 16
_REWRITE_TABLE: Final = re.compile(r"pg_temp_(\d+)")

_WAITING: Final = b"waiting for WAL to become available"  # once per wal_retrieve_retry_interval, never during a replay
_CONSISTENT: Final = b"consistent recovery state reached"
_MIN_WAITS: Final = 10  # the first one may precede the last WAL, and the postmaster needs a moment to open

_READ_BYTES = 2 * SEGMENT_BYTES

_WITHOUT_INDEXES: Final = dict.fromkeys(
    (
        "enable_indexscan",
        "enable_indexonlyscan",
        "enable_bitmapscan",
        "enable_partition_pruning",
        "constraint_exclusion",
    ),
    "off",
)

_PORT: Final = 5432  # only part of the socket's name
_POLL_S: Final = 0.005
_STALL_S: Final = 600.0
_MIN_CONNECTIONS: Final = 20  # the copy's own sessions, and those that PostgreSQL reserves
_MAX_ORIGINS: Final = 10_000
_SETTINGS: Final = {
    "hot_standby": "on",
    "allow_in_place_tablespaces": "on",
    "max_logical_replication_workers": "0",
    "max_standby_archive_delay": "0",
    "wal_retrieve_retry_interval": "100ms",
    "wal_recycle": "off",
    "fsync": "off",
    "shared_buffers": "128MB",
    "log_min_error_statement": "panic",  # a query contains the values that were searched for
}
# These override what ALTER ROLE and ALTER DATABASE have set. A lock is never released while the replay stands still.
_SESSION: Final = (
    "-c session_preload_libraries= -c local_preload_libraries= -c search_path=pg_catalog -c role=none "
    "-c statement_timeout=0 -c idle_in_transaction_session_timeout=0 -c lock_timeout=200ms "
    r"-c default_transaction_isolation=read\ committed"
)
_SESSION_SINCE_17: Final = " -c event_triggers=off -c transaction_timeout=0"
_PENDING: Final = "cannot open the past copy: a transaction with more than 64 subtransactions ran during the snapshot"
_CATALOG_FILES: Final = (
    f"SELECT pg_relation_filenode(oid) FROM pg_class WHERE oid < 16384 AND oid NOT IN {LARGE_OBJECTS}"
)
_REPLAYED: Final = "SELECT (pg_last_wal_replay_lsn() - '0/0')::int8"


async def files_to_leave_out(vault: Vault, manifest: Manifest, wanted: AbstractSet[int]) -> frozenset[int]:
    """Return the numbers of the snapshot's relation files that the past copy does not restore.

    These are the files of users' relations that are not ``wanted``, except the smallest ones up to `SPARE_BYTES` in
    all.
    """
    sizes: Counter[int] = Counter()
    for file in manifest.files:
        number = number_of(file)
        if _is_user_data(number) and number not in wanted:
            sizes[number] += file.size
    by_size = sorted(sizes, key=sizes.__getitem__)
    totals = accumulate(sizes[number] for number in by_size)
    large = frozenset(number for number, total in zip(by_size, totals, strict=True) if total > SPARE_BYTES)
    return large and large & await _user_files(SnapshotCatalogs(vault, manifest), manifest.summary.major)


async def _user_files(catalogs: SnapshotCatalogs, major: int) -> set[int]:
    """Read pg_class of each database in the snapshot, and return the file numbers that only users' relations have."""
    of_users: set[int] = set()
    of_catalogs: set[int] = set()
    folders = iter(catalogs.database_folders())

    async def read() -> None:
        """Take databases from the shared list, and sort their file numbers into users' relations and catalogs."""
        for folder in folders:
            mapped = await catalogs.mapped(folder)
            of_catalogs.update(mapped.values())
            async for pages in catalogs.read(folder, mapped.get(_PG_CLASS, _PG_CLASS)):
                for row in stored_class_rows(pages, major):
                    (of_users if _is_user_data(_owner(row)) else of_catalogs).add(row.file)

    await asyncio.gather(*(read() for _ in range(_PARALLEL_DATABASES)))
    return of_users - of_catalogs


def _owner(row: ClassRow) -> int:
    """Return the OID of the relation to which the file in a row of pg_class really belongs.

    VACUUM FULL writes the new file as a table that is named after that OID, ``pg_temp_<OID>``.
    """
    return int(rewrite[1]) if (rewrite := _REWRITE_TABLE.fullmatch(row.name)) else row.oid


def _is_user_data(number: int) -> bool:
    """Tell whether an OID or a file number is in the range of users' relations, or belongs to large objects."""
    return number >= FIRST_USER_OID or number in LARGE_OBJECTS


class ReplayLog:
    """Watches the server log of a past copy for signs of how far its replay has come.

    Create it after the last WAL is written, because earlier waits for WAL do not count.
    """

    def __init__(self, path: Path) -> None:
        """Remember the current end of the server log at ``path``, so that only later lines count."""
        self._path = path
        self._start = path.stat().st_size

    def is_exhausted(self) -> bool:
        """Tell whether the server has replayed all WAL that it has, because it keeps logging that it waits for more."""
        with self._path.open("rb") as file:
            file.seek(self._start)
            return file.read().count(_WAITING) >= _MIN_WAITS

    def is_consistent(self) -> bool:
        """Tell whether the server has logged that its recovery has reached a consistent state."""
        return _CONSISTENT in self._path.read_bytes()


class PastWal:
    """Feeds a past copy with WAL, so that its replay stops at a chosen record. ``end`` is how far it has written."""

    def __init__(self, pg_wal: Path, segment_size: int, history: History, owner: ServerAccount, start: Lsn) -> None:
        """Prepare to write WAL from ``start`` on into ``pg_wal``, in files that belong to ``owner``."""
        self.end = int(start)
        self._folder = pg_wal
        self._size = segment_size
        self._history = history
        self._owner = owner
        self._buffer = bytearray()  # from the page of `end` on; the stores return whole segments
        self._buffer_start = int(start)

    async def extend(self, log: OpenLog, position: int, progress: Progress) -> None:
        """Fetch the log and write it into pg_wal exactly up to ``position``, the start or the end of a record."""
        read = self._buffer_start + len(self._buffer)
        if read >= position:
            progress.advance(await asyncio.to_thread(self._write, position))
            return
        until = min(position + -position % SEGMENT_BYTES, log.extent.end)
        # A longer read would fetch more segments at once, each with its memory.
        for begin in range(read - read % SEGMENT_BYTES, until, _READ_BYTES):
            async for _, _, data in log.read(Lsn(max(begin, read)), Lsn(min(begin + _READ_BYTES, until))):
                progress.advance(await asyncio.to_thread(self._receive, data, position))

    def _receive(self, data: bytes, position: int) -> int:
        """Take in fetched WAL, write it up to ``position`` at most, and return the number of bytes written.

        The paths of new tablespaces are rewritten to stay inside the copy. Until the position is reached, the last page
        is held back, because a record in it may have to be rewritten when it is complete.
        """
        self._buffer += data
        keep_tablespaces_inside(self._buffer, start=self._buffer_start, segment_size=self._size)
        read = self._buffer_start + len(self._buffer)
        complete = read + -read % 8 >= position  # the log may lack the padding of its last record
        return self._write(min(position, read) if complete else read - PAGE_BYTES)

    def _write(self, until: int) -> int:
        """Write the buffered WAL up to the LSN ``until``, drop the finished pages, and return the bytes written."""
        began = self.end
        if until > began:
            self._append(memoryview(self._buffer)[began - self._buffer_start : until - self._buffer_start])
        page = self.end - self.end % PAGE_BYTES
        del self._buffer[: page - self._buffer_start]
        self._buffer_start = page
        return self.end - began

    def _append(self, data: memoryview) -> None:
        """Write WAL at ``end`` into the segment files that it belongs to, and advance ``end``."""
        for at, piece in split(self.end, data, self._size):
            with self._segment(at // self._size).open("r+b") as file:
                file.seek(at % self._size)
                file.write(piece)
            self.end += len(piece)

    def _segment(self, number: int) -> Path:
        """Return the path of the WAL segment with this number, and create it filled with zeros if it is missing.

        The server replays while the segment is written, so the file gets its name first. It is never synced.
        """
        timeline = timeline_at(self._history, (number + 1) * self._size - 1)
        path = self._folder / segment_name(timeline, number, self._size)
        if not path.exists():
            with create(self._folder, self._owner) as file:
                file.truncate(self._size)
                publish(file, path, sync=False)
        return path


@dataclass
class SortOrderGuard:
    """Switches off the indexes in sessions of a past copy where they may be sorted for another machine.

    ``other_timeline`` says that the log passes a promotion, after which another machine may have rebuilt the indexes.
    """

    machine: MachineCheck
    other_timeline: bool
    _reader: CollationReader = field(default_factory=CollationReader)
    _noted: bool = False

    async def restrict(self, session: UndoSession) -> None:
        """Switch the indexes off in this session, if a collation of its database may behave differently here."""

        async def rows(query: str) -> list[dict[str, Any]]:
            """Run a query of the collation reader in the past copy, and return its rows as dictionaries."""
            try:
                cursor = await session.connection.execute(query.encode())
            except psycopg.Error as error:
                raise Unavailable(f"cannot read the past copy: {error_text(error)}") from error
            names = [each.name for each in cursor.description or ()]
            return [dict(zip(names, row, strict=True)) for row in await cursor.fetchall()]

        collations = (await self._reader.in_use(rows)).values()
        differs = self.machine.other_processor or any(change_of(each, self.machine.recorded) for each in collations)
        if differs and not self._noted:
            self._noted = True
            self.machine.progress.note("this machine sorts text differently: the past copy reads without its indexes")
        # On a busy primary the measurement can time out, and equal versions do not prove an equal order.
        measured = {each.definition for each in self.machine.recorded if each.sorting}
        is_unknown = any(each.definition not in measured for each in collations)
        if differs or is_unknown or (self.other_timeline and collations):
            await session.configure(_WITHOUT_INDEXES)


def _settings(major: int, segment_size: int, timeline: int) -> dict[str, str]:
    """Return the past copy's PostgreSQL settings, for a replay along ``timeline``.

    Some are raised, because the defaults are too low for large WAL segments, and for a subscriber with many replication
    origins.
    """
    two_segments = 2 * segment_size // 2**20
    return {
        **_SETTINGS,
        "recovery_target_timeline": str(timeline),
        "min_wal_size": f"{two_segments}MB",
        "max_wal_size": f"{max(two_segments, 1024)}MB",
        "max_active_replication_origins" if major >= 18 else "max_replication_slots": str(_MAX_ORIGINS),
    }


class TableLocked(Unavailable, kind="Unavailable"):
    """A transaction that is open at the copy's position has an exclusive lock."""


class SnapshotPending(Unavailable, kind="Unavailable"):
    """The copy cannot open at this position, because its log lacks a complete list of the running transactions."""


@dataclass(frozen=True, slots=True)
class PastLogin:
    """How to log in to the past copy of a live database.

    ``roles`` are the live server's superusers, which are tried in turn, because the writing role may be newer than the
    past. ``settings`` are those of the live session that change a value's text.
    """

    database: str
    database_oid: int
    roles: Sequence[str]
    settings: Mapping[str, str]


class PastCopy:
    """One temporary read-only PostgreSQL, restored from a snapshot, whose replay has paused at a chosen position.

    ``wanted`` has the numbers of the relation files that it was asked to have, and ``left_out`` those that it lacks.
    """

    def __init__(self, folder: TemporaryCopy, binaries: Binaries, plan: ReplayPlan, log: OpenLog, clock: Clock) -> None:
        """Prepare a server in ``folder`` that replays ``log`` by ``plan``. Nothing is restored or started yet."""
        self.folder = folder
        self.log = log
        self.wanted: frozenset[int] = frozenset()
        self.left_out: frozenset[int] = frozenset()
        self._plan = plan
        self._clock = clock
        self._server = Server(binaries, folder.data, _PORT, "", socket_dir=folder.data, clock=clock)
        history = parse_history(log.extent.timeline, log.extent.history_files.get(log.extent.timeline))
        self._wal = PastWal(folder.data / "pg_wal", log.extent.segment_size, history, self._server.account, plan.start)
        self._limits = {"max_connections": str(_MIN_CONNECTIONS)}
        self._monitor: UndoSession | None = None
        self._order: SortOrderGuard | None = None
        self._invalid_pages = InvalidPages(self._server.log_file)

    @property
    def position(self) -> int:
        """Return the LSN up to which the copy was given the log. After `advance`, it has replayed that far."""
        return self._wal.end

    async def create(self, vault: Vault, wanted: frozenset[int], database: str, progress: Progress) -> None:
        """Restore the catalogs and the files with the ``wanted`` numbers, and start the server.

        Raises BadInput if this machine lacks a locale of ``database``.
        """
        whole = await vault.restorable(self._plan.snapshot.id)
        machine = MachineCheck(self._server.binaries, progress, tolerates=True)
        await machine.add(whole.server and replace(whole.server, settings=()), only=[database])  # it preloads nothing
        extent = self.log.extent
        history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
        # A restart can bring other libraries without a new timeline.
        last = await record_at(vault, whole, NoProgress(), history=history, target=Latest(), end=extent.end)
        machine.add_orders([last] if last else [], only=[database])
        self._order = SortOrderGuard(machine, other_timeline=extent.timeline != self._plan.snapshot.timeline)
        self.wanted, self.left_out = wanted, await files_to_leave_out(vault, whole, wanted)
        part = SnapshotPart.without(whole, lambda file: number_of(file) in self.left_out)
        manifest = part.manifest
        destination = Destination.of(self.folder.data, self._plan.snapshot.tablespaces, {})
        marker = Marker(what="a past copy of threefold records; the next run removes it")
        preparation = Preparation(destination, marker, wal_bytes=self._plan.wal_bytes, temporary=True)
        try:
            preparation.check_room(manifest)
            self._server.prepare_folders()
        except BadInput as error:
            raise BadInput(error.message, hint=WORK_DIR_HINT) from None
        preparation.claim()
        await preparation.restore(vault, manifest, progress)
        with disk_errors(self.folder.path):
            await asyncio.to_thread(part.create_placeholders, destination)
            await asyncio.to_thread(self._write_settings)
            await self._wal.extend(self.log, self._plan.snapshot.stop, NoProgress())
        await self._start()

    def _write_settings(self) -> None:
        """Replace the original's settings files, so that the copy starts as an isolated standby with local logins."""
        data, extent = self.folder.data, self.log.extent
        files = dict.fromkeys(["postgresql.auto.conf", "pg_ident.conf", "standby.signal"], "")
        files["postgresql.conf"] = conf_lines(
            _settings(self._server.binaries.major, extent.segment_size, extent.timeline)
            | (REPLAY_SETTINGS if self.left_out else {})
        )
        files["pg_hba.conf"] = "local all all trust\n"
        for name in (*files, "promote"):
            (data / name).unlink(missing_ok=True)
        for name, text in files.items():
            (data / name).write_text(text)
        (data / "pg_wal").mkdir(mode=0o700, exist_ok=True)
        write_histories(data / "pg_wal", extent.history_files)

    async def _start(self) -> None:
        """Start the copy's server with the limits that the replay needs, without waiting until it is ready."""
        self._server.settings = self._limits = self._needed_limits()
        await self._server.start(wait=False)

    def _needed_limits(self) -> dict[str, str]:
        """Return the limits, such as max_connections, with which the copy must run to continue its replay.

        A standby stops replaying where the primary had higher limits. No limit is lowered.
        """
        return {
            name: max(value, self._limits.get(name, "0"), key=int)
            for name, value in read_limits(self.folder.data).items()
        }

    async def advance(self, position: int, login: PastLogin, progress: Progress | None = None) -> None:
        """Replay all records before ``position``, which is the start or the end of a record."""
        progress = progress or NoProgress()
        progress.step("fetch-wal", "fetching the log", total=position - self.position)
        with disk_errors(self.folder.path):
            await self._wal.extend(self.log, position, progress)
        progress.step("replay", "replaying the log")
        if self._monitor:
            self._server.reload()  # wakes the replay
        header = 40 if position % self.log.extent.segment_size < PAGE_BYTES else 24
        await self._wait_for(position - header if position % PAGE_BYTES == header else position, login)
        await asyncio.to_thread(self._invalid_pages.check, lambda _, number: number in self.left_out)

    async def _wait_for(self, end: int, login: PastLogin) -> None:
        """Wait until the copy has replayed the log up to ``end``, and restart it if it needs higher limits.

        Raises Unavailable if the server ends or makes no progress, and SnapshotPending if it cannot open at this
        position.
        """
        last, since = 0, self._clock.monotonic()
        log = ReplayLog(self._server.log_file)
        while (replayed := await self._replayed(login, log)) < end:
            if replayed != last:
                last, since = replayed, self._clock.monotonic()
            if self._needed_limits() != self._limits:
                await self.stop()
                await self._start()
            elif self._server.pid is None or self._clock.monotonic() - since > _STALL_S:
                raise self._failure()
            elif not replayed and log.is_exhausted() and not self._server.ready():
                raise SnapshotPending(_PENDING, hint=WHOLE_RECOVERY_HINT) if log.is_consistent() else self._failure()
            await self._clock.sleep(_POLL_S)

    def _failure(self) -> Unavailable:
        """Build the error for a copy that has failed, with the end of its server's log as the cause."""
        cause = self._server.log_tail() or "its replay makes no progress"
        return Unavailable(f"the past copy has failed: {cause}", hint=WHOLE_RECOVERY_HINT)

    async def _replayed(self, login: PastLogin, log: ReplayLog) -> int:
        """Ask the copy up to which LSN it has replayed, and return 0 while it cannot be asked.

        The role or the database for the connection may be later in the log. So a failed login is raised only once
        ``log`` shows that all WAL is replayed.
        """
        if self._monitor is None and not self._server.ready():
            return 0
        exhausted = self._monitor is None and log.is_exhausted()
        try:
            self._monitor = self._monitor or await self._connect(login, "postgres", "template1", login.database)
            return int(await self._monitor.value(_REPLAYED))
        except Unavailable:
            if exhausted:
                raise
            return 0
        except psycopg.OperationalError:  # the replay ends sessions that are in its way
            await self._close_monitor()
            return 0

    @asynccontextmanager
    async def session(self, login: PastLogin) -> AsyncIterator[UndoSession]:
        """Open a session with the past of the database that ``login`` names, at the copy's present position.

        Raises NotFound if the database did not exist there, and NotFetched if the copy lacks a file that is needed. A
        query on a table that was locked there raises TableLocked.
        """
        query = "SELECT datname FROM pg_database WHERE oid = $1 OR datname = $2 ORDER BY oid <> $1"
        try:
            name = self._monitor and await self._monitor.value(query, login.database_oid, login.database)
            if not name:
                raise NotFound(f"database {login.database} did not exist at that time", hint="name a later time")
            session = await self._connect(login, name)
            try:
                session.left_out = self.left_out
                if self.left_out and (lacking := self.left_out.intersection(await session.column(_CATALOG_FILES))):
                    raise NotFetched("a catalog", lacking)
                if self._order:
                    await self._order.restrict(session)
                await session.configure(login.settings)
                yield session
            finally:
                await session.close()
        except psycopg.errors.LockNotAvailable as error:
            raise TableLocked("a table was locked at that time", hint="name an earlier or a later time") from error
        except psycopg.Error as error:
            raise Unavailable(f"cannot read the past copy: {error_text(error)}", hint=WHOLE_RECOVERY_HINT) from error

    async def _connect(self, login: PastLogin, *databases: str) -> UndoSession:
        """Connect to the first of these ``databases`` that admits one of the login's roles. Raises Unavailable."""
        options = _SESSION + (_SESSION_SINCE_17 if self._server.binaries.major >= 17 else "")
        where = {"host": str(self.folder.data), "hostaddr": "", "port": _PORT, "target_session_attrs": "any"}
        causes = []
        for database in databases:
            for role in login.roles:
                try:
                    return await UndoSession.connect("", dbname=database, user=role, options=options, **where)
                except psycopg.Error as error:
                    causes.append(error_text(error))
        raise Unavailable(f"cannot connect to the past copy: {causes[0]}", hint=WHOLE_RECOVERY_HINT)

    async def _close_monitor(self) -> None:
        """Close the session by which the progress of the replay is watched, if it is open."""
        monitor, self._monitor = self._monitor, None
        if monitor:
            await monitor.close()

    async def stop(self) -> None:
        """Stop the copy's server immediately, without a checkpoint. Its folder stays."""
        await self._close_monitor()
        await self._server.stop("immediate")

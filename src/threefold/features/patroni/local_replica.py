"""The replica on this host: reads its positions with SQL, writes its ``pg_wal``, and wakes its replay with signals.

It changes no setting.

The replica runs, so its WAL receiver may write the same files as `Segments`. Only bytes of the log are written, to the
files of their timeline. The receiver has the same bytes for these positions, so the order of the writes does not
matter. Unlike standby/log_feeder.py, this module never zeroes the rest of a file and never replaces one:
either could remove WAL that the receiver has flushed. A new file gets its name when it has its full size. So the
replica is intact wherever the process is killed.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from itertools import product
from pathlib import Path
from typing import Any, BinaryIO, Final

import psutil
import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import dict_row

from threefold.features.patroni.log_source import ReplicaState
from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.postgres import maintenance
from threefold.postgres.server.pid_file import read_pid_file
from threefold.postgres.server_errors import one_line
from threefold.postgres.sql import Row, SqlLink
from threefold.postgres.text_loader import with_text
from threefold.postgres.wal.layout import PAGE_BYTES, records, segment_name
from threefold.postgres.wal.timeline import History, begins_at, history_name, parse_history, timeline_at
from threefold.protect.leader.replica_rules import Replica
from threefold.protect.primary.primary_facts import STARTED_SQL
from threefold.recover.folder.marker import Marker, read_marker
from threefold.recover.wal.pg_wal import split, zero_rest

_TEMPORARY: Final = "xlogtemp.threefold-"  # PostgreSQL removes xlogtemp.* after a crash
_MIN_FREE_SEGMENTS: Final = 4  # PostgreSQL needs some for the promotion
_MAX_FORK_RECORD_BYTES: Final = 64 * 2**20

_TIMEOUT_S: Final = 10
_WAITS_FOR_WAL: Final = frozenset({"RecoveryWalStream", "RecoveryRetrieveRetryInterval"})
_LOGIN_HINT: Final = "give a superuser or a member of pg_monitor: --dsn 'user=NAME passfile=FILE'"
_STATE: Final = f"""
SELECT pg_is_in_recovery() AS standby, pg_has_role('pg_read_all_stats', 'USAGE') AS monitors,
    (SELECT system_identifier FROM pg_control_system()),
    (SELECT bytes_per_wal_segment FROM pg_control_init()) AS segment_size,
    greatest((SELECT timeline_id FROM pg_control_checkpoint()),
        (SELECT min_recovery_end_timeline FROM pg_control_recovery())) AS timeline,
    pg_last_wal_replay_lsn()::text AS replayed, coalesce(pg_last_wal_receive_lsn(), '0/0')::text AS received,
    CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() END AS paused,
    has_function_privilege('pg_wal_replay_resume()', 'EXECUTE') AS may_resume,
    (SELECT setting::int FROM pg_settings WHERE name = 'recovery_min_apply_delay') AS delay_ms,
    (SELECT min(name) FROM pg_settings WHERE name ~ '^recovery_target(_(lsn|name|time|xid))?$' AND setting <> '')
        AS target,
    current_setting('recovery_target_timeline') = 'latest' AS follows_latest,
    {STARTED_SQL} AS started, startup.pid AS startup, startup.wait_event,
    (SELECT min(pid) FROM pg_stat_activity WHERE backend_type = 'walreceiver') AS receiver
FROM (SELECT) AS one LEFT JOIN pg_stat_activity AS startup ON startup.backend_type = 'startup'
"""  # noqa: S608 - constants


class Segments:
    """The WAL segment files and history files in ``folder``, a replica's pg_wal. ``size`` is its wal_segment_size."""

    def __init__(self, folder: Path, size: int) -> None:
        self._folder = folder
        self._size = size

    def history_file(self, timeline: int) -> bytes | None:
        """Return the content of the replica's history file for a timeline, or None if it has none."""
        try:
            return (self._folder / history_name(timeline)).read_bytes()
        except FileNotFoundError:
            return None

    def replayed_history(self, replayed: Lsn, known: int) -> History:
        """Work out from the files in pg_wal on which timeline the last replayed record is, and return that history.

        That record ends at ``replayed``, and ``known`` is a timeline that the replay has reached. If the files allow
        two answers, the older timeline is returned.
        """
        numbers = (int(path.stem, 16) for path in self._folder.glob(f"{'[0-9A-F]' * 8}.history"))
        for timeline in sorted((each for each in numbers if each > known), reverse=True):
            history = self._history(timeline)
            forks = [each for each in history.switches if each.timeline >= known]
            if not forks or forks[0].timeline != known or begins_at(history) >= replayed:
                continue
            if self._path(timeline, (replayed - 1) // self._size).exists():
                passed = (each.timeline for each in forks if self._has_record(each.timeline, each.at, replayed))
                return self._history(next(passed, timeline))
        return self._history(known)

    def _history(self, timeline: int) -> History:
        """Return the parsed history of a timeline, from the replica's history file; without one it is empty."""
        return parse_history(timeline, self.history_file(timeline))

    def _has_record(self, timeline: int, at: Lsn, end: Lsn) -> bool:
        """Decide whether a timeline's files have a complete record that begins at ``at`` and ends by ``end``.

        ``at`` is where a later timeline forks. With such a record, the replay may have continued on the older timeline.
        """
        start = Lsn(at - at % PAGE_BYTES)
        data = self.read(self._history(timeline), start, Lsn(min(end, at + _MAX_FORK_RECORD_BYTES)))
        return any(records(data, start=start, at=at, segment_size=self._size))

    def read(self, history: History, start: Lsn, end: Lsn) -> bytes:
        """Return the replica's WAL of ``history`` from ``start`` up to ``end``, or up to the first missing file."""
        lineage = [history.timeline, *(each.timeline for each in reversed(history.switches))]
        found = b""
        while (at := start + len(found)) < end:
            number, offset = divmod(at, self._size)
            newest = timeline_at(history, (number + 1) * self._size - 1)
            files = (_read(self._path(each, number), offset, end - at) for each in lineage if each <= newest)
            if not (piece := next(filter(None, files), b"")):
                break
            found += piece
        return found

    def check_histories(self, files: Mapping[int, bytes]) -> None:
        """Raise Refused if the replica has another history than the log's ``files`` for one of their timelines."""
        for timeline, content in files.items():
            there = self.history_file(timeline)
            if there is not None and _forks(timeline, there) != _forks(timeline, content):
                raise Refused(
                    f"timeline {timeline} has another history on the replica than in the log",
                    hint="promote another node, and rebuild this one",
                )

    def write(self, history: History, start: Lsn, data: bytes) -> None:
        """Write WAL of ``history`` into the segment files, and sync it. The replica must have the bytes before it."""
        with self._errors():
            for at, piece in split(start, data, self._size):
                number, offset = divmod(at, self._size)
                path = self._path(timeline_at(history, (number + 1) * self._size - 1), number)
                if path.exists() or not self._create_segment(path, history, at, piece):
                    with path.open("rb+") as file:
                        file.seek(offset)
                        file.write(piece)
                        _sync(file)

    def _create_segment(self, path: Path, history: History, at: Lsn, piece: memoryview) -> bool:
        """Create a complete segment file: the replica's WAL before ``at``, then ``piece``, and then zeros.

        Returns False if PostgreSQL has created the file first.
        """
        if shutil.disk_usage(self._folder).free < _MIN_FREE_SEGMENTS * self._size:
            raise ThreefoldError(f"{self._folder} has no room for the missing WAL", hint="free space on its disk")
        before = self.read(history, Lsn(at - at % self._size), at)
        if len(before) != at % self._size:
            raise ThreefoldError(f"the replica has no WAL file for {at}", hint="run the command again")
        with self._temporary() as file:
            file.write(before)
            file.write(piece)
            zero_rest(file, at + len(piece), self._size)
            return self._link(file, path)

    def write_histories(self, files: Mapping[int, bytes]) -> None:
        """Create those of these history files that the replica lacks.

        Call this after `write`: from then on, PostgreSQL prefers the segments of these timelines.
        """
        with self._errors():
            for timeline in sorted(files, reverse=True):  # newest first: PostgreSQL stops at a missing file
                if self.history_file(timeline) is None:
                    with self._temporary() as file:
                        file.write(files[timeline])
                        self._link(file, self._folder / history_name(timeline))

    @contextmanager
    def _temporary(self) -> Iterator[BinaryIO]:
        """Provide a new temporary file in pg_wal, with the folder's permissions and owner, and remove it afterwards.

        Temporary files that earlier runs have left are removed first.
        """
        for left in self._folder.glob(f"{_TEMPORARY}*"):
            left.unlink(missing_ok=True)
        path, folder = self._folder / f"{_TEMPORARY}{os.getpid()}", self._folder.stat()
        try:
            with path.open("xb") as file:
                os.fchmod(file.fileno(), folder.st_mode & 0o640)
                if os.geteuid() == 0:
                    os.fchown(file.fileno(), folder.st_uid, folder.st_gid)
                yield file
        finally:
            path.unlink(missing_ok=True)

    def _link(self, file: BinaryIO, path: Path) -> bool:
        """Sync a temporary file and give it the name ``path``. Return False, and replace nothing, if that exists."""
        _sync(file)
        with suppress(FileExistsError):
            os.link(file.name, path)
            sync_folder(self._folder)
            return True
        return False

    def _path(self, timeline: int, number: int) -> Path:
        """Return the path of the segment file with this timeline and number."""
        return self._folder / segment_name(timeline, number, self._size)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        """Turn an OSError within the context into an error that names the folder and has a hint."""
        try:
            yield
        except OSError as error:
            raise ThreefoldError(
                f"cannot write into {self._folder}: {(error.strerror or 'unknown reason').lower()}",
                hint="run the command as PostgreSQL's user, and check the disk",
            ) from None


def _read(path: Path, offset: int, count: int) -> bytes:
    """Return up to ``count`` bytes of a file from ``offset`` on, or no bytes if the file does not exist."""
    try:
        with path.open("rb") as file:
            return os.pread(file.fileno(), count, offset)
    except FileNotFoundError:
        return b""


def _sync(file: BinaryIO) -> None:
    """Force everything that was written to an open file onto the disk."""
    file.flush()
    os.fsync(file.fileno())


def _forks(timeline: int, content: bytes) -> list[tuple[int, Lsn]]:
    """Return the timeline switches in a history file, so that files can be compared without their comments."""
    return [(each.timeline, each.at) for each in parse_history(timeline, content).switches]


class LocalReplica:
    """The running PostgreSQL replica in ``data_dir``, which a catch-up inspects and wakes. `open_replica` creates it.

    No method raises Unavailable, which in a catch-up refers to the stores.
    """

    def __init__(self, data_dir: Path, logins: Sequence[str]) -> None:
        """Find the server that runs in ``data_dir``, without connecting to it yet.

        ``logins`` are connection strings, which are tried in order.
        """
        self.data_dir = data_dir
        self._postmaster, self._address = _running_server(data_dir)
        self._logins = logins
        self._connection: psycopg.AsyncConnection[Row] | None = None
        self._replicates = False  # the connection also takes replication commands
        self._row: Row = {}

    @property
    def segments(self) -> Segments:
        """Return the object that reads and writes the replica's pg_wal. `state` must have been called before."""
        return Segments(self.data_dir / "pg_wal", self._row["segment_size"])

    @property
    def wait_event(self) -> str | None:
        """Return what the replica's startup process was waiting for at the last call of `state`, or None."""
        event: str | None = self._row["wait_event"]
        return event

    @property
    def waits_for_wal(self) -> bool:
        """Return whether the replay was idle for lack of WAL at the last call of `state`."""
        return self.wait_event in _WAITS_FOR_WAL

    def recovery_marker(self) -> Marker:
        """Return what `threefold recover` has recorded in the data folder, or in the one that it was copied from."""
        with suppress(OSError):
            return read_marker(self.data_dir)
        return Marker()

    async def state(self) -> ReplicaState:
        """Query how far the replica has received and replayed WAL, and on which history.

        The other methods use what this call has read. Raises Refused for a primary, and BadInput for an unsuitable
        login or a server that runs in another folder.
        """
        replaying = await self._replay_timeline()  # first: the position below is then on it or on a later one
        (row,) = await self._rows(_STATE)
        self._row = row
        if not row["standby"]:
            raise Refused(f"the server in {self.data_dir} is not a replica", hint="run this before the promotion")
        if not row["monitors"]:
            raise BadInput("the login on the replica cannot see PostgreSQL's processes", hint=_LOGIN_HINT)
        if self._process("startup") is None:
            raise BadInput(
                f"the server that answers does not run in {self.data_dir}",
                hint="correct --data-dir or --dsn, and run the command on the replica's host, in its container",
            )
        replayed = Lsn.parse(row["replayed"])
        history = self.segments.replayed_history(replayed, max(replaying, row["timeline"]))
        return ReplicaState(
            row["system_identifier"] % 2**64,
            history,
            replayed,
            Lsn.parse(row["received"]),
            row["delay_ms"],
            row["target"] or "",
            row["follows_latest"],
        )

    async def _replay_timeline(self) -> int:
        """Ask the replica which timeline it is replaying, or return 0 if the login may not use replication commands.

        The files alone can suggest an older timeline, and so cause a refusal.
        """
        self._connection = self._connection or await self._connect()
        if self._replicates:
            with suppress(ThreefoldError):
                return int((await SqlLink(self._connection, _TIMEOUT_S).rows("IDENTIFY_SYSTEM"))[0]["timeline"])
        return 0

    def described(self, state: ReplicaState, name: str) -> Replica:
        """Describe the replica for a request to fence the log. ``state`` must be the last result of `state`."""
        timeline = state.history.timeline
        history = self.segments.history_file(timeline) or b""
        return Replica(name, self._row["started"], state.system_identifier, timeline, history, state.replayed)

    async def check_without_primary(self) -> None:
        """Raise Refused if the replica still streams from a primary.

        Without a promotion, a fence would stop that primary's commits.
        """
        await self.state()
        if await self._rows("SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'"):
            raise Refused(
                "the replica still streams, and its primary would confirm no commit until a promotion",
                hint="test the hook with `patronictl switchover`; if you promote this replica next, add --force",
            )

    def check_resumable(self) -> None:
        """Raise Refused if the replay is paused, and this login cannot resume it."""
        if self._row["paused"] and not self._row["may_resume"]:
            raise Refused(
                "the replica lacks confirmed commits, and its replay is paused",
                hint="as a superuser on the replica: SELECT pg_wal_replay_resume()",
            )

    async def wake(self) -> None:
        """Make an idle or paused startup process read the new WAL in ``pg_wal``.

        The startup process does not read that folder while a WAL receiver runs, even one that hangs, so the receiver is
        ended. The process then sleeps for wal_retrieve_retry_interval, and SIGHUP ends that sleep. PostgreSQL starts a
        new receiver by itself.
        """
        self.check_resumable()
        if self._row["paused"]:
            await self._rows("SELECT pg_wal_replay_resume()")
        elif self.waits_for_wal:
            self._signal("receiver", signal.SIGTERM, signal.SIGCONT)
            self._signal("startup", signal.SIGHUP)

    def _process(self, name: str) -> psutil.Process | None:
        """Return the replica's "startup" or "receiver" process, or None unless it is a child of this postmaster."""
        with suppress(psutil.NoSuchProcess):
            if self._row[name] and (process := psutil.Process(self._row[name])).ppid() == self._postmaster:
                return process
        return None

    def _signal(self, name: str, *numbers: signal.Signals) -> None:
        """Send signals to the replica's "startup" or "receiver" process, if it runs. Raises BadInput if denied."""
        try:
            if process := self._process(name):
                for number in numbers:
                    process.send_signal(number)
        except psutil.NoSuchProcess:
            pass
        except psutil.AccessDenied:
            raise BadInput("cannot signal the replica", hint="run the command as PostgreSQL's user") from None

    async def _rows(self, query: str) -> list[Row]:
        """Run a query on the replica, and return its rows.

        A conflict with the replay can end the session, so a failed query is repeated on a new one.
        """
        if self._connection is not None:
            with suppress(ThreefoldError):
                return await SqlLink(self._connection, _TIMEOUT_S).rows(query)
            await self.close()
        self._connection = await self._connect()
        try:
            return await SqlLink(self._connection, _TIMEOUT_S).rows(query)
        except ThreefoldError as error:
            raise ThreefoldError(error.message, hint="see the replica's log") from None

    async def _connect(self) -> psycopg.AsyncConnection[Row]:
        """Connect to the replica with the first login that works, as a replication connection if that is allowed."""
        reasons = []
        own = {"application_name": "threefold catch-up", "options": "-c search_path=pg_catalog"}
        for login, replication in product(self._logins, ("database", "false")):
            given: dict[str, Any] = {"dbname": "postgres", **self._address, **conninfo_to_dict(login), **own}
            given |= {"replication": replication, "target_session_attrs": "any"}
            self._replicates = replication == "database"
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    opening = maintenance.connect(make_conninfo(**given), prepare_threshold=None, row_factory=dict_row)
                    return with_text(await opening)
            except (psycopg.Error, TimeoutError) as error:
                reasons.append(one_line(str(error)) or f"no answer within {_TIMEOUT_S} s")
        raise ThreefoldError(f"cannot connect to the replica: {'; '.join(dict.fromkeys(reasons))}", hint=_LOGIN_HINT)

    async def close(self) -> None:
        """Close the connection to the replica, if one is open. The replica keeps running."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()


@asynccontextmanager
async def open_replica(data_dir: Path, logins: Sequence[str]) -> AsyncIterator[LocalReplica]:
    """Provide the replica that runs in ``data_dir`` within the context, and close its connection afterwards.

    ``logins`` are connection strings to try in order. Their host and port default to the server's own. Raises BadInput
    if no server runs there.
    """
    replica = LocalReplica(data_dir, logins)
    try:
        yield replica
    finally:
        await replica.close()


def _running_server(data_dir: Path) -> tuple[int, dict[str, str]]:
    """Return the process id of the postmaster in ``data_dir``, and the host and port at which libpq reaches it.

    The Unix socket is preferred. Raises BadInput if no server runs there, or the folder cannot be read.
    """
    try:
        found = read_pid_file(data_dir)
        if not found.port:
            raise ValueError(found)  # the server is only beginning to start
    except PermissionError:
        raise BadInput(f"cannot read {data_dir}", hint="run the command as PostgreSQL's user") from None
    except (OSError, ValueError):
        raise BadInput(f"no server runs in {data_dir}", hint="give the replica's folder as --data-dir") from None
    sockets, listen = found.socket_folder, found.listen_address
    if sockets and not sockets.startswith("@"):
        sockets = str(data_dir.absolute() / sockets)
    listen = {"*": "localhost", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(listen, listen)  # noqa: S104 - not a listener
    return found.pid, {"host": sockets or listen, "port": found.port}

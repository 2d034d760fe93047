"""The warm standby: a PostgreSQL at a site that is not active, kept ready to take over.

It is restored from the stores and follows the active site's primary by streaming. If the primary has failed or has
recycled its WAL, the standby gets the missing WAL from the log in the stores. It uses no replication slot on the
primary, because Threefold creates only the DRaaS server's slot there (invariant 10). Its application_name is not the
one that commits wait for.

The standby may have more WAL than the log: bytes that the primary had flushed and that were not acknowledged. That is
harmless (standby_settings.py). Below the log's end it must not differ from the log. If it does, it has another history:
`feed` raises `ForeignCopy`, and the next `prepare` rebuilds it.

This process may be killed at any moment: PostgreSQL keeps running, and `prepare` and `start` continue with it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, NotFound, Refused, Unavailable
from threefold.kernel.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.progress import Progress
from threefold.postgres.binaries import Binaries, major_of
from threefold.postgres.control import read_control, system_identifier_of
from threefold.postgres.server import Server
from threefold.postgres.timeline import begins_at, history_name, parse_history, timeline_at
from threefold.postgres.wal import segment_no, segment_start
from threefold.quorum.recovery_reader import Extent
from threefold.recover import overrides
from threefold.recover.configure import AUTO_CONF, write_files
from threefold.recover.destination import MARKER, disk_errors, write_durably
from threefold.recover.feed import FeedResult, ForeignCopy, PgWal, WalWriter, put_histories, taken_timelines
from threefold.recover.log import LogOpener, OpenLog, open_fenced_log, open_log_quickly
from threefold.recover.rejoin import why_rebuild_needed
from threefold.recover.server_files import adapt_standby_files
from threefold.recover.standby_copy import CopyDeps, Prepared, make_copy, newest_record, read_marker
from threefold.recover.standby_folder import allow_login, port_of_running, update_marker
from threefold.recover.standby_settings import (
    SYNCHRONOUS_STANDBY_NAMES,
    FolderAction,
    FolderState,
    choose_action,
    kept_when_promoted,
    max_ahead_bytes,
    standby_overrides,
)
from threefold.recover.standby_status import StandbyPosition, StandbyQueries
from threefold.recover.start import Promoted, wait_until_open
from threefold.recover.upstream import own_conninfo, primary_conninfo
from threefold.stores.store import ObjectStore

__all__ = ["FeedResult", "ForeignCopy", "Prepared", "Promoted", "Standby", "StandbyPosition"]

_POLL_S: Final = 0.01
_OPEN_TIMEOUT_S: Final = 600.0
_REPLAY_TIMEOUT_S: Final = 60.0
_TIMELINE_LOOKUP_TIMEOUT_S: Final = 60.0


class Standby:
    """Manages one data folder. Only one coroutine at a time may use it, but `position` may be called concurrently."""

    def __init__(
        self,
        *,
        site: str,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        progress: Progress,
        data_dir: Path,
        host: str,
        port: int,
        login: str,
        find_binaries: Callable[[int], Binaries],
        run_as: str | None = None,
        socket_dir: Path | None = None,
        settings: Mapping[str, str] | None = None,
        open_log: LogOpener = open_log_quickly,
    ) -> None:
        """``login``: the connection string of [system] dsn with its password; that role queries the standby's position.

        ``settings`` override the settings in all files.
        """
        self.site = site
        self.data_dir = data_dir.absolute()
        self._clock = clock
        self._progress = progress
        self._deps = CopyDeps(stores, keyring, clock, progress, find_binaries, open_log)
        self.port = port
        self._host, self._socket_dir, self._run_as = host, socket_dir, run_as
        self._login = login
        self._local_conninfo = own_conninfo(login, host=host, port=port, socket_dir=socket_dir)
        self._queries = StandbyQueries(self._local_conninfo, clock)
        # A data_directory in the restored postgresql.conf would make the server open another database.
        self._settings = {"data_directory": str(self.data_dir), "external_pid_file": "", **(settings or {})}
        self._server: Server | None = None
        self._follow: str | None = None
        self._receiver_off = False  # no walreceiver runs, and PostgreSQL starts none
        self._fed: tuple[int | None, ...] = ()  # the state of the server and of the log at the last `feed`
        self._replayed_timeline = 0  # reached by `complete`; the timeline that PostgreSQL reports lags behind

    @property
    def server(self) -> Server:
        """Raises NotFound before there is a data folder."""
        major = major_of(self.data_dir)  # an upgrade changes it
        if self._server is None or major not in {None, self._server.binaries.major}:
            if major is None:
                raise NotFound(f"{self.data_dir} has no PostgreSQL data folder", hint="prepare it first")
            self._server = Server(
                self._deps.find_binaries(major),
                self.data_dir,
                self.port,
                self._host,
                socket_dir=self._socket_dir,
                run_as=self._run_as,
                settings=self._settings,
                clock=self._clock,
                from_files=True,
            )
        return self._server

    @property
    def conninfo(self) -> str:
        """The standby's connection string for this machine. It contains the password."""
        return self._local_conninfo

    # --- the folder ---

    async def prepare(self, *, rebuild: bool = False) -> Prepared:
        """Make sure that the folder has a standby: keep the existing one, restore it from the stores, or rebuild it.

        ``rebuild``: replace this site's former primary, and fetch only the chunks that differ. Raises Refused for a
        database that was not released for this, for another system's, and for one whose server is running.
        """
        found = self._inspect()
        match choose_action(found, rebuild=rebuild):
            case FolderAction.KEEP:
                return Prepared("kept")
            case FolderAction.RESTORE:
                replace = False
            case FolderAction.REBUILD:
                replace = True
        if found.running is not None:
            await self.stop()
        await asyncio.to_thread(self.data_dir.mkdir, mode=0o700, parents=True, exist_ok=True)
        made = await make_copy(self._deps, self.data_dir, rebuild=replace)
        self._server = None  # the major version may have changed
        await adapt_standby_files(self.data_dir, self.server, self._progress, self._settings)
        allow_login(self.data_dir, self._login)
        return made

    async def demote(self) -> Prepared:
        """Make this site's former primary, which was shut down cleanly, a standby.

        It is used without changes if the log has all of its WAL. Otherwise it is rebuilt, and changes that only it had
        are lost; they were never confirmed to a client.
        """
        found = self._inspect()
        if found.ours or found.empty or not found.postgres or (found.marker or {}).get("finished") is False:
            return await self.prepare()
        if found.running is not None:
            raise Refused(
                f"PostgreSQL is running in {self.data_dir}, process {found.running}: it cannot be made a standby",
                hint=f"stop it first: pg_ctl stop -D {self.data_dir}",
            )
        control = await read_control(self.server.binaries, self.data_dir)
        log = await self._open_log()
        why = await why_rebuild_needed(control, log, self.data_dir / "pg_wal", self.server.account)
        if why:
            self._progress.note(f"the former primary is rebuilt from the stores: {why}")
            made = await self.prepare(rebuild=True)
            return Prepared(made.how, made.snapshot, made.bytes_needed, made.bytes_fetched, why)
        record = None if (self.data_dir / "postgresql.conf").exists() else await newest_record(self._deps)
        with disk_errors(self.data_dir):
            if record is not None:
                write_files(self.data_dir, self._progress, record)
            self._write_overrides(standby_overrides(control.limits, control.segment_size, follow=""))
            allow_login(self.data_dir, self._login)
            update_marker(self.data_dir, foreign="")
            write_durably(self.data_dir / "standby.signal", "")
        await adapt_standby_files(self.data_dir, self.server, self._progress, self._settings)
        return Prepared("kept")

    # --- running ---

    async def start(self, follow: str | None) -> None:
        """Run as a hot standby that follows ``follow``; None: no primary. A server that runs already is reused.

        Returns when the standby accepts read-only connections. Raises Refused for a folder without a standby. Raises
        Damaged, BadInput or Unavailable, with PostgreSQL's message, where the server ends instead.
        """
        if not (self.data_dir / "standby.signal").exists():
            raise Refused(
                f"{self.data_dir} is not the data folder of a standby",
                hint="if it was promoted, it is the primary now; otherwise prepare it first",
            )
        self._follow = follow
        self._receiver_off = False
        await self._write_settings()
        port = port_of_running(self.server)
        if port is not None and port != self.port:
            await self.stop()
        if self.server.pid is None:
            await self._run()
        else:
            self.server.reload()
            await wait_until_open(self.server, self._clock, _OPEN_TIMEOUT_S, _POLL_S)

    async def follow(self, conninfo: str | None) -> None:
        """Follow another primary. None: follow no primary, which ends the walreceiver."""
        self._follow = conninfo
        self._receiver_off = False
        await self._write_settings()
        if self._server is not None and self.server.pid is not None:
            self.server.reload()

    async def position(self) -> StandbyPosition:
        """The standby's position. Raises Unavailable where it does not run or does not accept connections yet."""
        return await self._queries.position()

    async def stop(self) -> None:
        """Stop the server. Does nothing where none runs."""
        await self._queries.close()
        if major_of(self.data_dir) is not None:
            await self.server.stop()

    async def close(self) -> None:
        """Close the connection to the standby. PostgreSQL keeps running."""
        await self._queries.close()

    # --- applying the log ---

    async def feed(self) -> FeedResult:
        """Copy the WAL that streaming did not deliver from the log into pg_wal; then follow the primary again.

        Does nothing while the standby streams. Raises ForeignCopy, Damaged, Unavailable, and NotFound where the log no
        longer has the next WAL that the standby needs; then use `prepare(rebuild=True)`.
        """
        position = await self._ensure_replaying()
        if position.streaming:
            return FeedResult(position.replayed, 0)
        log = await self._open_log()
        state = (self.server.pid, position.replayed, log.extent.part, log.extent.timeline, log.extent.end)
        if state == self._fed:
            return FeedResult(log.extent.end, 0)  # a switch that is ordered now would wait for the repetition
        await self._stop_receiving()
        try:
            written = await self._write_wal(log, log.extent.end)
        finally:
            if self._follow:
                await self.follow(self._follow)
        self._fed = state
        return FeedResult(log.extent.end, written)

    async def complete(self, end: Lsn, timeline: int, fenced: Extent | None = None) -> None:
        """Stop following the primary, and replay every complete record of the log below ``end``.

        ``end`` is the position at which a take-over has sealed the log. ``fenced``: the log as that take-over left it;
        None: it is read from the stores. Raises as `feed` does.
        """
        followed, self._follow = self._follow is not None, None
        began, log = await asyncio.gather(self._ensure_replaying(), self._open_log(fenced))
        if log.extent.end < end:
            raise Unavailable(f"the log in the stores ends at {log.extent.end}, before {end}", hint="it is retried")
        await self._stop_receiving(cancel_queries=True, followed=followed)
        files = self._files(log)
        if timeline_at(files.history, end - 1) != timeline:
            raise Refused(f"the log is on timeline {timeline_at(files.history, end - 1)} below {end}, not {timeline}")
        if await self._write_wal(log, end):
            self.server.reload()  # wakes the replay before wal_retrieve_retry_interval ends
        await self._wait_until_replayed(await asyncio.to_thread(files.last_record_end, began.replayed, end))
        self._replayed_timeline = timeline

    async def promote(self, *, settings: Mapping[str, str]) -> Promoted:
        """Promote the standby. ``settings`` are in force from the first write on.

        After an interrupted call, a second one returns the result of the promotion. Raises Unavailable, with
        PostgreSQL's message.
        """
        server = self.server
        if server.pid is None:
            await self._run()
        position = await self.position()
        last_commit = ""
        if not position.primary:
            if not self._receiver_off:
                self._follow = None
                await self._stop_receiving(cancel_queries=True)
            await self._prepare_promotion(settings, position)
            ((commit_time,),) = await self._queries.rows("SELECT coalesce(pg_last_xact_replay_timestamp()::text, '')")
            last_commit = commit_time
            await server.promote()
            while not (position := await self.position()).primary:
                await self._clock.sleep(_POLL_S)
        control = await read_control(server.binaries, self.data_dir)
        kept = kept_when_promoted(standby_overrides(control.limits, control.segment_size, follow=""), settings)
        self._write_overrides(kept)
        server.reload()
        path = self.data_dir / "pg_wal" / history_name(position.timeline)
        history = parse_history(position.timeline, path.read_bytes() if path.exists() else None)
        return Promoted(position.timeline, begins_at(history), last_commit)

    async def _prepare_promotion(self, settings: Mapping[str, str], position: StandbyPosition) -> None:
        """Put the new primary's ``settings`` in force before the promotion, and make it choose an unused timeline."""
        control = await read_control(self.server.binaries, self.data_dir)
        if not self._replayed_timeline:
            history = self._files(await self._open_log()).history
            self._replayed_timeline = timeline_at(history, max(position.replayed - 1, 0))
        timeline = max(self._replayed_timeline, position.timeline)
        stores, keyring, part = self._deps.stores, self._deps.keyring, (read_marker(self.data_dir) or {}).get("part", 0)
        taken = await taken_timelines(
            stores, keyring, self._clock, part=part, above=timeline, timeout_s=_TIMELINE_LOOKUP_TIMEOUT_S
        )
        target = str(timeline) if taken else "latest"
        recovery_settings = standby_overrides(
            control.limits, control.segment_size, follow="", timeline=target, cancel_queries=True
        )
        self._write_overrides({**recovery_settings, **settings})
        ((active,),) = await self._queries.rows("SHOW synchronous_standby_names")
        requested = settings.get("synchronous_standby_names", SYNCHRONOUS_STANDBY_NAMES)
        if not taken and requested in {"", active}:
            self.server.reload()
            return
        # Restart instead of a reload. A reload would change synchronous_standby_names some time after the promotion,
        # and a running server that follows the latest timeline would switch to the ones of these .history files.
        await self.stop()
        await asyncio.to_thread(put_histories, self.data_dir / "pg_wal", taken, self.server.account)
        await self._run(write=False)
        await self._wait_until_replayed(position.replayed)

    # --- steps ---

    async def _ensure_replaying(self) -> StandbyPosition:
        """Make sure that the standby runs and replays WAL; returns its position.

        PostgreSQL pauses the replay if a limit such as max_connections was raised on the primary. The control file has
        the new limits, so the standby is restarted with them.
        """
        if self.server.pid is None:
            await self._run()
        position = await self.position()
        if position.primary:
            raise Refused(f"{self.data_dir} is not a standby: it was promoted", hint="it takes writes already")
        if position.paused:
            self._progress.note("restarting the standby, because the primary's limits were raised")
            await self.stop()
            await self._run()
            position = await self.position()
        return position

    async def _run(self, *, write: bool = True) -> None:
        if write and (self.data_dir / "standby.signal").exists():
            await self._write_settings()
        await self.server.start(wait=False)
        await wait_until_open(self.server, self._clock, _OPEN_TIMEOUT_S, _POLL_S)

    async def _stop_receiving(self, *, cancel_queries: bool = False, followed: bool = True) -> None:
        """End the walreceiver, and keep PostgreSQL from starting another one.

        ``followed``: False if an earlier reload has removed the primary; the check then needs no new connection.
        """
        if self._receiver_off and not cancel_queries:
            return
        control = await read_control(self.server.binaries, self.data_dir)
        self._write_overrides(
            standby_overrides(control.limits, control.segment_size, follow="", cancel_queries=cancel_queries)
        )
        self.server.reload()
        until = self._clock.monotonic() + _REPLAY_TIMEOUT_S
        absent = 0
        # Check twice: PostgreSQL may have been about to start one when it read the new settings.
        while (absent := 0 if await self._queries.receiving(reconnect=followed and not absent) else absent + 1) < 2:
            if self._clock.monotonic() > until:
                raise Unavailable("the standby's walreceiver did not stop", hint="see the standby's log")
            await self._clock.sleep(_POLL_S)
        self._receiver_off = True

    async def _write_wal(self, log: OpenLog, end: Lsn) -> int:
        """Write the log below ``end`` into pg_wal, a limited distance ahead of the replay.

        Returns the bytes written.
        """
        files = self._files(log)
        pg_wal, size = files.folder, files.size
        new_part = log.extent.part != (read_marker(self.data_dir) or {}).get("part", 0)
        try:
            if system_identifier_of(self.data_dir) not in {None, log.extent.system_identifier}:
                raise ForeignCopy("the standby has another system identifier than the log: PostgreSQL was upgraded")
            await asyncio.to_thread(put_histories, pg_wal, log.extent.history_files, self.server.account)
            replayed = (await self._ensure_replaying()).replayed
            if new_part and replayed > log.extent.end:
                # Its last changes are not in this part of the log, so they may be changes that the primary has lost.
                raise ForeignCopy(f"the standby is at {replayed} in an earlier part of the log; this one ends at {end}")
            start = segment_start(segment_no(max(min(replayed, end) - 1, 0), size), size)
            if replayed < log.extent.start:
                raise NotFound(
                    f"the standby needs the log from {replayed} on, but the log begins at {log.extent.start}",
                    hint="it is rebuilt from a snapshot",
                )
            start = max(start, log.extent.start)
            written = 0
            self._progress.step("feed", "copying the log to the standby", total=max(end - start, 0))
            while start < end:
                stop = Lsn(min(end, segment_start(segment_no(start, size), size) + max_ahead_bytes(size)))
                writer = WalWriter(files, replayed=(await self._ensure_replaying()).replayed, end=stop)
                try:
                    with disk_errors(pg_wal):
                        async for _, at, data in log.read(start, stop):
                            await asyncio.to_thread(writer.put, at, data)
                            self._progress.advance(len(data))
                        await asyncio.to_thread(writer.finish)
                finally:
                    writer.abandon()
                written += writer.written
                if stop < end:
                    await self._wait_until_replayed(Lsn(max(stop - max_ahead_bytes(size) // 2, 0)))
                start = stop
        except ForeignCopy as foreign:
            update_marker(self.data_dir, foreign=foreign.message)
            raise
        if new_part:
            update_marker(self.data_dir, part=log.extent.part)
        return written

    async def _wait_until_replayed(self, target: Lsn) -> None:
        at, since = Lsn(0), self._clock.monotonic()
        while (position := await self._ensure_replaying()).replayed < target:
            if position.replayed > at:
                at, since = position.replayed, self._clock.monotonic()
            elif self._clock.monotonic() - since > _REPLAY_TIMEOUT_S:
                raise Unavailable(
                    f"the standby stopped replaying at {position.replayed}, before {target}",
                    hint=f"see the standby's log: {self.server.log_file}",
                )
            await self._clock.sleep(_POLL_S)

    # --- helpers ---

    def _inspect(self) -> FolderState:
        folder = self.data_dir
        exists = folder.is_dir()
        postgres = major_of(folder) is not None and (folder / "global").is_dir()
        return FolderState(
            folder,
            empty=not exists or not any(path.name != f"{MARKER}.new" for path in folder.iterdir()),
            marker=read_marker(folder),
            postgres=postgres,
            signal=(folder / "standby.signal").exists(),
            running=self.server.pid if postgres else None,
        )

    async def _open_log(self, fenced: Extent | None = None) -> OpenLog:
        deps = self._deps
        if fenced is not None:
            return await open_fenced_log(deps.stores, deps.keyring, deps.clock, deps.progress.note, fenced)
        return await deps.open_log(deps.stores, deps.keyring, deps.clock, deps.progress.note)

    def _files(self, log: OpenLog) -> PgWal:
        extent = log.extent
        history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
        return PgWal(self.data_dir / "pg_wal", extent.segment_size, history, self.server.account)

    async def _write_settings(self) -> None:
        control = await read_control(self.server.binaries, self.data_dir)
        passfile = self.data_dir.with_name(f"{self.data_dir.name}.pgpass")
        follow = (
            primary_conninfo(self._follow, site=self.site, passfile=passfile, owner=self.server.account)
            if self._follow
            else ""
        )
        for name, minimum in control.limits.items():
            if int(self._settings.get(name, minimum)) < int(minimum):
                raise BadInput(
                    f"{name} is {self._settings[name]} on the standby, but {minimum} on the primary: it must not be "
                    "lower",
                    hint=f"remove {name} from the standby's own settings",
                )
        self._write_overrides(standby_overrides(control.limits, control.segment_size, follow=follow))

    def _write_overrides(self, settings: Mapping[str, str]) -> None:
        path = self.data_dir / AUTO_CONF
        before = path.read_text(errors="surrogateescape") if path.exists() else ""
        after = overrides.with_standby(before, {**self.server.addresses, **settings})
        if after != before:
            write_durably(path, after)

"""The warm standby: a PostgreSQL at a site that is not active, kept ready to take over.

It is restored from the stores and follows the active site's primary by streaming. If the primary has failed or has
recycled its WAL, the standby gets the missing WAL from the log in the stores. It uses no replication slot on the
primary, because Threefold creates only the DRaaS server's slot there (invariant 10). Its application_name is not the
one that commits wait for.

The standby may have more WAL than the log: bytes that the primary had flushed and that were not acknowledged. That is
harmless (settings.py). Below the log's end it must not differ from the log. If it does, it has another history:
`feed` raises `ForeignCopy`, and the next `prepare` rebuilds it.

This process may be killed at any moment: PostgreSQL keeps running, and `prepare` and `start` continue with it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from threefold.engine.recover.configure import write_files
from threefold.engine.recover.destination import MARKER, disk_errors, read_marker, write_durably
from threefold.engine.recover.log import LogOpener, OpenLog, open_fenced_log, open_log_quickly
from threefold.engine.recover.recorded_settings import record_after
from threefold.engine.recover.server_files import adapt_standby_files, carry_over
from threefold.engine.recover.settings_files import effective
from threefold.engine.recover.start import Promoted
from threefold.engine.standby.copy import CopyDeps, Prepared, make_copy, newest_record
from threefold.engine.standby.differences import (
    SOCKETS,
    differences,
    keeping_notes,
    own_paths_changed,
    own_settings,
    primary_settings,
)
from threefold.engine.standby.feed import FeedResult, ForeignCopy, PgWal, WalWriter, put_histories, taken_timelines
from threefold.engine.standby.folder import allow_login, noting_reductions, reduce_again, update_marker
from threefold.engine.standby.position import StandbyPosition
from threefold.engine.standby.rejoin import why_rebuild_needed
from threefold.engine.standby.replay import STALL_S
from threefold.engine.standby.server import POLL_S, StandbyServer
from threefold.engine.standby.settings import (
    SYNCHRONOUS_STANDBY_NAMES,
    FolderAction,
    FolderState,
    choose_action,
    kept_when_promoted,
    max_ahead_bytes,
    standby_overrides,
)
from threefold.engine.standby.tablespaces import NewTablespaces, own_folder, remove_links
from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound, Refused, ThreefoldError, Unavailable
from threefold.kernel.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.progress import Progress
from threefold.postgres.binaries import Binaries, major_of
from threefold.postgres.server.control import read_control, read_limits, system_identifier_of
from threefold.postgres.wal.layout import segment_no, segment_start
from threefold.postgres.wal.timeline import begins_at, history_name, parse_history, timeline_at
from threefold.storage.quorum.recovery_reader import Extent
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.server_record import ServerRecord

__all__ = ["FeedResult", "ForeignCopy", "NewerSettings", "Prepared", "Promoted", "Standby", "StandbyPosition"]

_TIMELINE_LOOKUP_TIMEOUT_S: Final = 60.0
_SETTINGS_TIMEOUT_S: Final = 5.0

NewerSettings = ServerRecord | ThreefoldError | None  # the error: unknown; None: the standby has the newest


class Standby(StandbyServer):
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
        super().__init__(
            site, data_dir, host, port, login, find_binaries, clock, progress, run_as, socket_dir, settings
        )
        self._deps = CopyDeps(stores, keyring, clock, progress, find_binaries, open_log)
        self._fed: tuple[int | None, ...] = ()  # the state of the server and of the log at the last `feed`
        self._fed_at = 0.0
        self._last_record_end: Lsn | None = None  # of the log at the last `feed`
        self._replayed_timeline = 0  # reached by `complete`; the timeline that PostgreSQL reports lags behind

    # --- the folder ---

    async def prepare(self, *, rebuild: bool = False) -> Prepared:
        """Make sure that the folder has a standby: keep the existing one, restore it from the stores, or rebuild it.

        ``rebuild``: replace this site's former primary, and fetch only the chunks that differ. Raises Refused for a
        database that was not released for this, for another system's, and for one whose server is running.
        """
        found = self._inspect()
        match choose_action(found, rebuild=rebuild):
            case FolderAction.KEEP:
                if (found.marker or {}).get("adapted") is False:
                    await self._adapt()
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
        self._forget_replay()
        await self._adapt()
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
            update_marker(self.data_dir, foreign="", adapted=False, notes=[])
            if record is not None:
                with keeping_notes(self.data_dir, self._progress) as notes:
                    write_files(self.data_dir, notes, record)
            update_marker(self.data_dir, own_settings=own_settings(self.data_dir))
            self._write_overrides(standby_overrides(control.limits, control.segment_size, follow=""))
            write_durably(self.data_dir / "standby.signal", "")
        self._forget_replay()
        await self._adapt()
        return Prepared("kept")

    async def _adapt(self) -> None:
        with disk_errors(self.data_dir):
            with keeping_notes(self.data_dir, self._progress) as notes, noting_reductions(self.data_dir):
                await adapt_standby_files(self.data_dir, self.server, notes, self._settings)
            allow_login(self.data_dir, self._login)
            update_marker(self.data_dir, adapted=True)

    # --- keeping up with the primary's machine ---

    async def tidy(self, newer: NewerSettings) -> None:
        """Adopt the primary's newer settings, and give up the folders of dropped tablespaces. May restart the server.

        The primary may use such a folder again, if it is not one that was created for this standby.
        """
        dropped = await self._dropped_tablespaces()
        if foreign := [oid for oid, folder in dropped.items() if folder.parent != own_folder(self.data_dir)]:
            await self.stop()
            with disk_errors(self.data_dir):
                remove_links(self.data_dir, foreign)
            await self._run()
        await self._adopt(newer)

    async def newer_settings(self, log: OpenLog | None = None, fenced: Extent | None = None) -> NewerSettings:
        """Read the primary's settings, with ``fenced`` only from the stores that answered then. Needs no lock."""
        deps = self._deps
        try:
            async with asyncio.timeout(_SETTINGS_TIMEOUT_S):
                extent = (log or await self._open_log()).extent
                stores = {name: deps.stores[name] for name in (fenced.stores if fenced else deps.stores)}
                return await record_after(stores, deps.keyring, deps.clock, extent, self._settings_document)
        except TimeoutError:
            return Unavailable("the stores did not answer in time")
        except ThreefoldError as error:
            return error

    @property
    def _settings_document(self) -> str:
        return str((read_marker(self.data_dir) or {}).get("settings", ""))

    async def _adopt(self, record: NewerSettings) -> bool:
        """Put the primary's newer settings in force. Returns whether the server was restarted.

        An error is listed among the `differences`: outdated settings must not prevent a switch.
        """
        trouble, restart = record if isinstance(record, ThreefoldError) else None, False
        if isinstance(record, ServerRecord) and record.document > self._settings_document:
            at_start = await self._queries.rows("SELECT lower(name) FROM pg_settings WHERE context = 'postmaster'")
            try:
                restart = not (await self._carry_over(record)).isdisjoint(name for (name,) in at_start)
            except ThreefoldError as error:
                trouble = error
        if restart:
            self._progress.note("restarting the standby with the primary's new settings")
            update_marker(self.data_dir, adapted=False)
            await self.stop()
            await self._adapt()
            await self._run()
        outdated = [f"its settings and access rules may be outdated: {trouble.message}"] if trouble else []
        self.differences = outdated + await asyncio.to_thread(differences, self.server)
        return restart

    async def _carry_over(self, record: ServerRecord) -> set[str]:
        """Returns the names of the settings that have changed."""
        before, in_force = primary_settings(self.data_dir), effective(self.data_dir)
        with disk_errors(self.data_dir):
            try:
                with keeping_notes(self.data_dir, self._progress) as notes:
                    await carry_over(self.data_dir, self.server, notes, record, self._settings)
            finally:
                allow_login(self.data_dir, self._login)
            reduce_again(self.data_dir)
            changed = {name for name, _ in in_force.items() ^ effective(self.data_dir).items()}
            update_marker(self.data_dir, settings=record.document, recorded=True)
            if own_paths_changed(self.data_dir, before):
                changed.add(SOCKETS)  # they are chosen at a start
        self.server.reload()
        return changed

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
            await self._require_replayed(log, position.replayed)
            return FeedResult(log.extent.end, 0)  # a switch that is ordered now would wait for the repetition
        await self._stop_receiving()
        try:
            written = await self._write_wal(log, log.extent.end)
        finally:
            if self._follow:
                await self.follow(self._follow)
        self._fed, self._fed_at, self._last_record_end = state, self._clock.monotonic(), None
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
        newer = asyncio.create_task(self.newer_settings(log, fenced))
        try:
            if await self._write_wal(log, end):
                self.server.reload()  # wakes the replay before wal_retrieve_retry_interval ends
            last = await asyncio.to_thread(files.last_record_end, began.replayed, end)
            await self._wait_until_replayed(last)
            if await self._adopt(await newer):
                await self._wait_until_replayed(last)
        finally:
            newer.cancel()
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
        last_commit, primary_limits = "", read_limits(self.data_dir)
        if not position.primary:
            if not self._receiver_off:
                self._follow = None
                await self._stop_receiving(cancel_queries=True)
            await self._prepare_promotion(settings, position)
            ((commit_time,),) = await self._queries.rows("SELECT coalesce(pg_last_xact_replay_timestamp()::text, '')")
            last_commit = commit_time
            await server.promote()
            while not (position := await self.position()).primary:
                await self._clock.sleep(POLL_S)
        control = await read_control(server.binaries, self.data_dir)
        kept = kept_when_promoted(standby_overrides(control.limits, control.segment_size, follow=""), settings)
        self._write_overrides(kept)
        server.reload()
        with disk_errors(self.data_dir):
            remove_links(self.data_dir, await self._dropped_tablespaces())
        self.differences = self.differences or await asyncio.to_thread(differences, server)
        self.differences += [
            f"{name} is '{value}', because the replay needed that; the primary had '{primary_limits[name]}'"
            for name, value in control.limits.items()
            if value != primary_limits[name]
        ]
        self._forget_replay()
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
        ((active, redo),) = await self._queries.rows(
            "SELECT current_setting('synchronous_standby_names'), redo_lsn::text FROM pg_control_checkpoint()"
        )
        requested = settings.get("synchronous_standby_names", SYNCHRONOUS_STANDBY_NAMES)
        if not taken and requested in {"", active} and self._tablespace_at < Lsn.parse(redo):
            self.server.reload()
            return
        # Restart instead of a reload. A reload would change synchronous_standby_names some time after the promotion,
        # and a running server that follows the latest timeline would switch to the ones of these .history files.
        # Streaming may have restored the original of a CREATE TABLESPACE, which a crash recovery would replay.
        await self.stop()
        await asyncio.to_thread(put_histories, self.data_dir / "pg_wal", taken, self.server.account)
        await self._run(write=False)
        await self._wait_until_replayed(position.replayed)

    # --- steps ---

    async def _require_replayed(self, log: OpenLog, replayed: Lsn) -> None:
        """Raises NotReplaying if PostgreSQL still waits for WAL that the last `feed` has written."""
        if replayed >= log.extent.end or self._clock.monotonic() - self._fed_at < STALL_S:
            return
        if self._last_record_end is None:
            self._last_record_end = await asyncio.to_thread(self._files(log).last_record_end, replayed, log.extent.end)
        if replayed < self._last_record_end:
            raise self._not_replaying(f"the replay stays at {replayed}, before the log's end: {self.server.log_tail()}")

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
            written, tablespaces = 0, NewTablespaces(max(replayed - 1, self._tablespace_at), size)
            self._progress.step("feed", "copying the log to the standby", total=max(end - start, 0))
            while start < end:
                stop = Lsn(min(end, segment_start(segment_no(start, size), size) + max_ahead_bytes(size)))
                writer = WalWriter(files, replayed=(await self._ensure_replaying()).replayed, end=stop)
                try:
                    with disk_errors(pg_wal):
                        async for _, at, data in log.read(start, stop):
                            if await asyncio.to_thread(tablespaces.completed_by, at, data):
                                await self.stop()  # the next start rewrites the record
                            await asyncio.to_thread(writer.put, at, data)
                            self._progress.advance(len(data))
                        await asyncio.to_thread(writer.finish)
                finally:
                    writer.abandon()
                written += writer.written
                if self.server.pid is None:
                    await self._run()
                if stop < end:
                    await self._wait_until_replayed(Lsn(max(stop - max_ahead_bytes(size) // 2, 0)))
                start = stop
        except ForeignCopy as foreign:
            update_marker(self.data_dir, foreign=foreign.message)
            raise
        if new_part:
            update_marker(self.data_dir, part=log.extent.part)
        return written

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

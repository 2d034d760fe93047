"""Copies the log from the stores into a standby's pg_wal, where streaming has not delivered it."""

from __future__ import annotations

import asyncio

from threefold.features.standby.copy import CopyDeps
from threefold.features.standby.feed import FeedResult, ForeignCopy, PgWal, WalWriter, put_histories
from threefold.features.standby.folder import editing_standby
from threefold.features.standby.replay import STALL_S
from threefold.features.standby.server import StandbyRunner
from threefold.features.standby.settings import max_ahead_bytes
from threefold.features.standby.tablespaces import NewTablespaces
from threefold.kernel.errors import NotFound
from threefold.kernel.lsn import Lsn
from threefold.postgres.server.control import system_identifier_of
from threefold.postgres.server.process import Server
from threefold.postgres.wal.layout import segment_no, segment_start
from threefold.postgres.wal.timeline import parse_history
from threefold.recover.folder.marker import read_marker
from threefold.recover.folder.writing import disk_errors
from threefold.recover.plan.log import OpenLog


class LogFeeder:
    """Supplies a standby with WAL from the stores, while it cannot stream from the primary, and for a switch."""

    def __init__(self, runner: StandbyRunner, deps: CopyDeps) -> None:
        self._runner = runner
        self._deps = deps
        self._data_dir = runner.data_dir
        self._fed: tuple[int | None, ...] = ()  # the state of the server and of the log at the last `feed`
        self._fed_at = 0.0
        self._last_record_end: Lsn | None = None  # the end of the log's last complete record at the last `feed`

    async def feed(self) -> FeedResult:
        """Copy the WAL that streaming did not deliver from the log into pg_wal; then follow the primary again.

        Does nothing while the standby streams. Raises ForeignCopy, Damaged, Unavailable, and NotFound where the log no
        longer has the next WAL that the standby needs; then use `Standby.prepare(rebuild=True)`.
        """
        position = await self._runner.ensure_replaying()
        if position.streaming:
            return FeedResult(position.replayed, 0)
        log = await self._deps.log()
        state = (self._runner.server.pid, position.replayed, log.extent.part, log.extent.timeline, log.extent.end)
        if state == self._fed:
            await self._require_replayed(log, position.replayed)
            # Nothing has changed since the last feed. Repeating it would only delay a switch that is ordered meanwhile.
            return FeedResult(log.extent.end, 0)
        await self._runner.stop_receiving()
        try:
            written = await self.write_wal(log, log.extent.end)
        finally:
            await self._runner.follow_again()
        self._fed, self._fed_at, self._last_record_end = state, self._deps.clock.monotonic(), None
        return FeedResult(log.extent.end, written)

    async def _require_replayed(self, log: OpenLog, replayed: Lsn) -> None:
        """Raise NotReplaying if PostgreSQL has not replayed the WAL that the last `feed` wrote, after enough time.

        An incomplete record at the log's end does not count.
        """
        if replayed >= log.extent.end or self._deps.clock.monotonic() - self._fed_at < STALL_S:
            return
        if self._last_record_end is None:
            self._last_record_end = await asyncio.to_thread(
                pg_wal_of(self._runner.server, log).last_record_end, replayed, log.extent.end
            )
        if replayed < self._last_record_end:
            raise self._runner.not_replaying(
                f"the replay stays at {replayed}, before the log's end: {self._runner.server.log_tail()}"
            )

    async def write_wal(self, log: OpenLog, end: Lsn) -> int:
        """Write the log up to ``end`` into the standby's pg_wal, and return the number of new bytes.

        It writes only a limited distance ahead of the replay, and then waits for it. The walreceiver must have ended.
        Raises ForeignCopy, and records that in the marker, if the standby has another history. Raises NotFound if the
        log no longer has the WAL that the standby needs next.
        """
        files = pg_wal_of(self._runner.server, log)
        pg_wal, size = files.folder, files.size
        new_part = log.extent.part != read_marker(self._data_dir).part
        try:
            if system_identifier_of(self._data_dir) not in {None, log.extent.system_identifier}:
                raise ForeignCopy("the standby has another system identifier than the log: PostgreSQL was upgraded")
            await asyncio.to_thread(put_histories, pg_wal, log.extent.history_files, self._runner.server.account)
            replayed = (await self._runner.ensure_replaying()).replayed
            if new_part and replayed > log.extent.end:
                # The standby's last changes are not in this part of the log, so the primary may have lost them.
                raise ForeignCopy(f"the standby is at {replayed} in an earlier part of the log; this one ends at {end}")
            start = segment_start(segment_no(max(min(replayed, end) - 1, 0), size), size)
            if replayed < log.extent.start:
                raise NotFound(
                    f"the standby needs the log from {replayed} on, but the log begins at {log.extent.start}",
                    hint="it is rebuilt from a snapshot",
                )
            start = max(start, log.extent.start)
            written, tablespaces = 0, NewTablespaces(max(replayed - 1, self._runner.tablespace_at), size)
            self._deps.progress.step("feed", "copying the log to the standby", total=max(end - start, 0))
            while start < end:
                stop = Lsn(min(end, segment_start(segment_no(start, size), size) + max_ahead_bytes(size)))
                written += await self._write_piece(log, files, tablespaces, start, stop)
                if self._runner.server.pid is None:
                    await self._runner.launch()
                if stop < end:
                    await self._runner.wait_until_replayed(Lsn(max(stop - max_ahead_bytes(size) // 2, 0)))
                start = stop
        except ForeignCopy as foreign:
            with editing_standby(self._data_dir) as marker:
                marker.foreign = foreign.message
            raise
        if new_part:
            with editing_standby(self._data_dir) as marker:
                marker.part = log.extent.part
        return written

    async def _write_piece(self, log: OpenLog, files: PgWal, tablespaces: NewTablespaces, start: Lsn, stop: Lsn) -> int:
        """Copy the log from ``start`` to ``stop`` into pg_wal, and return the number of new bytes.

        The server is stopped before a new CREATE TABLESPACE is written, so that it cannot replay the primary's path.
        """
        writer = WalWriter(files, replayed=(await self._runner.ensure_replaying()).replayed, end=stop)
        try:
            with disk_errors(files.folder):
                async for _, at, data in log.read(start, stop):
                    if await asyncio.to_thread(tablespaces.completed_by, at, data):
                        await self._runner.stop()  # the next start rewrites the record
                    await asyncio.to_thread(writer.put, at, data)
                    self._deps.progress.advance(len(data))
                await asyncio.to_thread(writer.finish)
        finally:
            writer.abandon()
        return writer.written


def pg_wal_of(server: Server, log: OpenLog) -> PgWal:
    """Return a reader for the server's segment files that finds them by the timelines of this log."""
    extent = log.extent
    history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
    return PgWal(server.data_dir / "pg_wal", extent.segment_size, history, server.account)

"""Replays the log on a complete folder, and opens the server for clients when it is right.

Usually PostgreSQL opens by itself at the end of the replay. Some recoveries have work to do first: drop the databases
that were left out, rebuild indexes for this machine, advance copied sequences, or check that the old server is still
lost. They replay where no client reaches the server (private_replay.py), do that work while it is stopped, and then
start it. A long replay is private too, because it has settings of its own (private_replay.py).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.output.progress import Progress
from threefold.postgres.server import copied_sequences, unlogged_sequences
from threefold.postgres.server.control import read_control
from threefold.postgres.server.process import Server
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import editing_marker
from threefold.recover.folder.reservation import end_reservation, reserve
from threefold.recover.machine.indexes import IndexRebuild
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Time
from threefold.recover.postgresql_conf import effective
from threefold.recover.replay.completion import Replay, unlock
from threefold.recover.replay.emptied_tables import notes_on_emptied
from threefold.recover.replay.overlap import ASK, StartOver, replay_while_fetching
from threefold.recover.replay.private_replay import (
    LONG_LOG_BYTES,
    check_while_stopped,
    early_write_back,
    privately,
    replay_settings,
    sync_data_folder,
)
from threefold.recover.replay.selected_databases import SelectedDatabases
from threefold.recover.replay.start_server import Promoted, ended_early, mark_history, start_and_promote
from threefold.recover.server_settings import local_settings
from threefold.recover.server_settings.outbound_connections import OutboundConnections
from threefold.recover.server_settings.server_files import ServerFiles
from threefold.recover.wal.restored_wal import RestoredWal
from threefold.recover.wal.stop_point import shown
from threefold.recover.wal.wal_feed import WalFeed
from threefold.storage.vault.server_record import ServerRecord

MAX_PREPARED: Final = "max_prepared_transactions"


@dataclass(frozen=True, slots=True)
class RestOfLog:
    """The part of a long log that is fetched during the replay (overlap.py).

    ``fetch`` ends the WAL at the target, and returns the final values for `Opening.replay` and `Opening.indexes`.
    """

    feed: WalFeed
    fetch: Callable[[], Awaitable[tuple[Replay, IndexRebuild | None]]]


@dataclass
class Opening:
    """Replays the log on a prepared folder, does the work that must precede the first client, and opens the server.

    ``indexes`` is None if this machine is known to be like the old one. ``selected`` is set for ``--only``. ``rest`` is
    None if all of the log is in ``pg_wal``.
    """

    server: Server
    plan: ReplayPlan
    replay: Replay
    files: ServerFiles
    connections: OutboundConnections
    clock: Clock
    progress: Progress
    indexes: IndexRebuild | None = None
    selected: SelectedDatabases | None = None
    rest: RestOfLog | None = None
    drill: bool = False
    accepted: Collection[str] = ()  # the setting `accept`

    async def run(self, record: ServerRecord | None) -> Promoted:
        """Replay the log and promote the server, which then accepts writes; for Patroni, stop it afterwards.

        ``record`` has the settings of the old server. Returns the new timeline and the position at which it begins.
        """
        if not self.files.for_patroni:
            return await self._open(record)
        try:
            promoted = await self._open(record)
            await self.server.stop("fast", timeout=math.inf)  # the checkpoint writes what the replay has changed
        finally:
            self.server.kill()
        self.server.log_file.unlink()
        return promoted

    async def _open(self, record: ServerRecord | None) -> Promoted:
        """Write the settings, replay the log, do the work that must precede the first client, and start the server.

        That work is the rebuild of indexes, the repair of sequences and the caller's last check. The folder stays
        reserved for as long as a client could get a wrong or incomplete database from it.
        """
        server = self.server
        destination = self.replay.destination
        last_check = self.connections.last_check
        is_long = self._is_long()
        reserves = await self._needs_reservation(is_long=is_long)
        is_private = reserves or last_check is not None

        await asyncio.to_thread(destination.hand_over, server.account)
        await self.files.write_for(server, record)
        with reserved(server) if reserves else nullcontext():
            promoted = await self._replay(private=is_private, is_long=is_long)
            if self.indexes:
                await self.indexes.run(server)
            if reserves:
                await self._advance_sequences()
            if not self.drill and any(unlogged_sequences.init_forks(server.data_dir)):  # a drill names them itself
                await server.stop("fast", timeout=math.inf)
                is_private = True
                for note in await notes_on_emptied(server, self.accepted):
                    self.progress.note(note)
            if last_check:
                await check_while_stopped(destination, last_check)
            if reserves:  # the recovery's own commits must not count as a use of the folder (machine/first_checks.py)
                control = await read_control(server.binaries, server.data_dir)
                with editing_marker(destination.into) as marker:
                    marker.replay_end = control.checkpoint

        # A private replay ends with a stopped server.
        if is_private and not self.connections.isolated:
            await server.start()
        await self.connections.separate(server)  # an isolated copy is started there
        return promoted

    def _is_long(self) -> bool:
        """Decide whether the log is long enough for the settings of private_replay.py."""
        if self.rest is not None:
            return True
        return self.replay.stop.end - self.plan.snapshot.start >= LONG_LOG_BYTES

    async def _needs_reservation(self, *, is_long: bool) -> bool:
        """Decide whether the database may be wrong or incomplete at the end of its replay, until more work is done."""
        if self.selected or self.indexes or is_long:
            return True
        return await asyncio.to_thread(self._may_copy_sequences)

    def _may_copy_sequences(self) -> bool:
        """Decide before the replay of a short log whether it may leave a sequence behind its rows."""
        data_dir = self.server.data_dir
        with disk_errors(data_dir):
            if self.replay.creates_database or not copied_sequences.replay_start(data_dir):
                return True
            wal = RestoredWal(data_dir / "pg_wal", self.plan, self.replay.stop.end)
            return wal.contains(copied_sequences.ROW_WITH_COUNT)

    async def _advance_sequences(self) -> None:
        """Advance the sequences that the replay has left behind their rows. The server must have stopped."""
        with disk_errors(self.server.data_dir):
            since = copied_sequences.replay_start(self.server.data_dir)
            failures = await copied_sequences.advance(self.server, since)
        for failure in failures:
            self.progress.note(failure)

    async def _replay(self, *, private: bool, is_long: bool) -> Promoted:
        """Run PostgreSQL until it is promoted, check that it reached the target, and put its final settings in place.

        With ``private``, no client reaches the server, and it is stopped afterwards. With ``is_long``, it replays with
        faster settings, and the folder is synced afterwards. For ``--only``, the other databases are then dropped.
        """
        server = self.server
        if self.selected:
            self.selected.prepare(server)
        await asyncio.to_thread(unlock, self.replay.destination)
        async with AsyncExitStack() as running:
            if is_long:
                await running.enter_async_context(early_write_back(server.data_dir, self.clock))
            if private:
                await running.enter_async_context(privately(server))
            promoted = await (self._promote_fast() if is_long else self._promote())
            self._check_reached_target(promoted)
            await self._finish_promotion(promoted)
            if not is_long:  # after a long replay, the next start reads the final settings
                await self.files.put_in_force(server)
        if is_long:
            await self._make_durable()
        if self.selected:
            await self.selected.finish(server, self.clock, self.progress)
        return replace(promoted, last_commit=shown(self.replay.stop.last_commit))

    def _check_reached_target(self, promoted: Promoted) -> None:
        """Raise Damaged, and keep the folder closed, if the replay has ended before the target's last transaction."""
        if promoted.at < self.replay.stop.quiet_from:
            error = ended_early(self.server, promoted)
            self.replay.destination.withhold()
            raise error

    async def _finish_promotion(self, promoted: Promoted) -> None:
        """Do the work of PostgreSQL's recovery_end_command, in case PostgreSQL could not run it."""
        mark_history(self.server, promoted)
        with disk_errors(self.server.data_dir):
            await asyncio.to_thread(unlogged_sequences.repair, self.server.data_dir)
        self.files.put_final_files()

    async def _promote(self) -> Promoted:
        """Start PostgreSQL, show the progress of its replay, and wait for its promotion."""
        snapshot = self.plan.snapshot
        # The position of a target time is known only when the fetch has reached it.
        is_end_unknown = self.rest is not None and isinstance(self.plan.target, Time)
        total = None if is_end_unknown else self.replay.stop.end - snapshot.start
        return await start_and_promote(
            self.server, self.clock, self.progress, segment_size=snapshot.segment_size, total=total
        )

    async def _promote_fast(self) -> Promoted:
        """Replay a long log with settings that make it faster, and during the fetch if that has not ended.

        The caller's `privately` block takes these settings away again.
        """
        server = self.server
        rest = self.rest
        snapshot = self.plan.snapshot
        running = effective(server.data_dir)
        # PostgreSQL reads a prepared transaction from its segment until a restartpoint, which then deletes the segment.
        prepares = running.get(MAX_PREPARED, "0") != "0"
        log_bytes = self.replay.stop.end - snapshot.start
        # A drill leaves the memory to production on the same machine, and counts the commits in the replayed segments.
        data_bytes = None if self.drill else snapshot.size + log_bytes
        server.settings = server.settings | replay_settings(data_bytes, self.files.chosen, restartpoints=prepares)
        if rest is None:
            return await self._promote()
        rest.feed.deletes = not (prepares or self.drill)
        server.settings["restore_command"] = f"{ASK}; {self.files.restore_command}"
        fetch_rest = partial(self._fetch_rest, rest, running)
        return await replay_while_fetching(server, rest.feed, self.plan, self._promote, fetch_rest)

    async def _fetch_rest(self, rest: RestOfLog, running: Mapping[str, str]) -> None:
        """Wait until the rest of the log is fetched, and update ``replay`` and ``indexes`` with what it shows.

        ``running`` has the settings with which PostgreSQL is replaying. Raises StartOver if the log needs higher limits
        for its prepared transactions.
        """
        known = set(self.replay.destination.roots())
        self.replay, self.indexes = await rest.fetch()
        needed = self.replay.highest_limits
        # Without hot_standby, the limits matter only for prepared transactions and their locks.
        too_low = local_settings.limits(running, needed)
        if needed[MAX_PREPARED] != "0" and too_low:
            raise StartOver(f"the log raises {', '.join(too_low)}")
        self.replay.destination.hand_over(self.server.account, done=known)

    async def _make_durable(self) -> None:
        """Write the folder to the disk after a long replay, which ran without fsync.

        Limits that only the end of the log has shown are added to the settings first. Call this when the server has
        stopped.
        """
        destination = self.replay.destination
        self.progress.step("replay-sync", "writing the replayed changes to the disk")
        with disk_errors(destination.into):
            if self.rest and self.replay.last_limits:
                self.files.keep_limits(self.replay.last_limits)
            await asyncio.to_thread(sync_data_folder, destination.into)


@contextmanager
def reserved(server: Server) -> Iterator[None]:
    """Reserve the server's folder for the block, so that only this ``server`` object can start PostgreSQL on it.

    The reservation ends only if the block succeeds. After an error or a crash, no server can start.
    """
    own = server.settings
    server.settings = {**own, **reserve(server.data_dir)}
    try:
        yield
        end_reservation(server.data_dir)
    finally:
        server.settings = own  # a standby's agent uses the same object for its next attempt

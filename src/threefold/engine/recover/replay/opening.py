"""Replays the log on a complete folder, and opens the server for clients when it is right.

Usually PostgreSQL opens by itself at the end of the replay. Some recoveries have work to do first: drop the databases
that were left out, rebuild indexes for this machine, or check that the old server is still lost. They replay where no
client reaches the server (private_replay.py), do that work while it is stopped, and then start it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass

from threefold.engine.recover.folder.reservation import end_reservation, reserve
from threefold.engine.recover.plan.replay_plan import Plan
from threefold.engine.recover.replay.completion import Replay, unlock
from threefold.engine.recover.replay.indexes import IndexRebuild
from threefold.engine.recover.replay.private_replay import check_while_stopped, privately
from threefold.engine.recover.replay.selected_databases import SelectedDatabases
from threefold.engine.recover.replay.start import Promoted, mark_chosen_end, start_and_promote
from threefold.engine.recover.settings.connections import Connections
from threefold.engine.recover.settings.server_files import ServerFiles
from threefold.engine.recover.wal.stop_point import shown
from threefold.kernel.clock import Clock
from threefold.kernel.progress import Progress
from threefold.postgres.server.control import read_control
from threefold.postgres.server.process import Server
from threefold.storage.vault.server_record import ServerRecord


@dataclass
class Opening:
    """``indexes``: None if this machine is known to be like the old one. ``selected``: for --only."""

    server: Server
    plan: Plan
    replay: Replay
    files: ServerFiles
    connections: Connections
    clock: Clock
    progress: Progress
    indexes: IndexRebuild | None = None
    selected: SelectedDatabases | None = None

    async def run(self, record: ServerRecord | None) -> Promoted:
        """Leave a server that accepts writes; for Patroni, a stopped one. ``record``: of the old server."""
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
        server, destination, last_check = self.server, self.replay.destination, self.connections.last_check
        changes_databases = bool(self.selected or self.indexes)
        await asyncio.to_thread(destination.hand_over, server.account)
        await self.files.write_for(server, record)
        with reserved(server) if changes_databases else nullcontext():
            promoted = await self._replay(private=changes_databases or last_check is not None)
            if self.indexes:
                await self.indexes.run(server)
            if last_check:
                await check_while_stopped(destination, last_check)
            if changes_databases:  # our own commits must not count as a use of the folder (machine/first_checks.py)
                control = await read_control(server.binaries, server.data_dir)
                destination.amend_marker(replay_end=str(control.checkpoint))
        if (changes_databases or last_check) and not self.connections.isolated:
            await server.start()
        await self.connections.separate(server)  # it starts an isolated copy
        return promoted

    async def _replay(self, *, private: bool) -> Promoted:
        server, stop, snapshot = self.server, self.replay.stop, self.plan.snapshot
        if self.selected:
            self.selected.prepare(server)
        await asyncio.to_thread(unlock, self.replay.destination)
        async with privately(server) if private else nullcontext():
            promoted = await start_and_promote(
                server,
                self.clock,
                self.progress,
                segment_size=snapshot.segment_size,
                total=stop.end - snapshot.start,
                last_commit=shown(stop.last_commit),
            )
            if self.files.chosen_end:
                mark_chosen_end(server, promoted)
            await self.files.settle(server)
        if self.selected:
            await self.selected.finish(server, self.clock, self.progress)
        return promoted


@contextmanager
def reserved(server: Server) -> Iterator[None]:
    """In the block, only ``server`` can start on its folder. After an error or a crash, no server can."""
    own = server.settings
    server.settings = {**own, **reserve(server.data_dir)}
    try:
        yield
        end_reservation(server.data_dir)
    finally:
        server.settings = own  # a standby's agent uses the same object for its next attempt

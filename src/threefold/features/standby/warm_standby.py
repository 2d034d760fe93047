"""The warm standby: a PostgreSQL at a site that is not active, kept ready to take over.

It is restored from the stores and follows the active site's primary by streaming. If the primary has failed or has
recycled its WAL, the standby gets the missing WAL from the log in the stores. It uses no replication slot on the
primary, because Threefold creates only the DRaaS server's slot there (invariant 10). Its application_name is not the
one that commits wait for.

The standby may have more WAL than the log: bytes that the primary had flushed and that were not acknowledged. That is
harmless (standby_rules.py). Below the log's end it must not differ from the log. If it does, it has another history:
`feed` raises `ForeignCopy`, and the next `prepare` rebuilds it.

This process may be killed at any moment: PostgreSQL keeps running, and `prepare` and `start` continue with it.

A former primary becomes a standby without a rebuild only if the log has all of its WAL (`why_rebuild_needed`).
"""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path

from threefold.features.standby.differences import keeping_notes, own_settings
from threefold.features.standby.log_feeder import LogFeeder, PgWal
from threefold.features.standby.settings_follower import NewerSettings, SettingsFollower
from threefold.features.standby.standby_folder import editing_standby
from threefold.features.standby.standby_promotion import StandbyPromotion
from threefold.features.standby.standby_restore import CopyDeps, PreparedStandby, make_copy, newest_record
from threefold.features.standby.standby_rules import (
    FolderAction,
    FolderState,
    choose_action,
    first_difference,
    standby_overrides,
)
from threefold.features.standby.standby_runner import StandbyPlace, StandbyRunner
from threefold.features.standby.standby_tablespaces import own_folder, remove_links
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import ServerAccount, major_of
from threefold.postgres.server.control import Control, read_control
from threefold.postgres.server.process import Server
from threefold.postgres.wal.layout import records, segment_no, segment_start
from threefold.postgres.wal.timeline import fork_point, parse_history
from threefold.recover.folder.durable_writes import disk_errors, write_durably
from threefold.recover.folder.marker import MARKER_DRAFT, MachineComparison, read_marker
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.server_settings.configure import write_files

_RECORD_BYTES = 64 * 1024  # a checkpoint record has about 120 bytes


async def why_rebuild_needed(control: Control, log: OpenLog, pg_wal: Path, owner: ServerAccount) -> str:
    """Return the reason why a former primary has to be rebuilt to become a standby, or "" if it can follow as it is.

    It needs no rebuild if the log has all of its WAL. After a clean shutdown, the last record of a primary is that of
    the shutdown checkpoint. It can follow a new primary that forked off there or later. A new primary that forked off
    earlier lacks some of its WAL.
    """
    if not control.shut_down:
        return f"it was not shut down cleanly: the state in its control file is {control.state!r}"
    extent = log.extent
    if control.system_identifier != extent.system_identifier:
        return "it belongs to another database system"
    history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
    files = PgWal(pg_wal, control.segment_size, parse_history(control.timeline, None), owner)
    start = segment_start(segment_no(control.checkpoint, control.segment_size), control.segment_size)
    data = await asyncio.to_thread(files.read, start, Lsn(control.checkpoint + _RECORD_BYTES))
    last = next(records(data, start=start, at=control.checkpoint, segment_size=control.segment_size), None)
    if last is None:
        return f"the record of its last checkpoint, {control.checkpoint}, is not in its pg_wal"
    log_end = extent.end if control.timeline == extent.timeline else fork_point(history, control.timeline)
    if log_end is None:
        return f"its timeline {control.timeline} is not in the history of the log"
    if last.end > log_end:
        return f"it ends at {last.end}, but the log has timeline {control.timeline} only up to {log_end}"
    begin = max(start, extent.start)
    if begin < last.end:
        logged = b"".join([part async for _, _, part in log.read(begin, last.end)])
        at = first_difference(files.comparable(begin, logged), data[begin - start : last.end - start])
        if at is not None:
            return f"it differs from the log at {Lsn(begin + at)}"
    return ""


class Standby:
    """One site's warm standby: it prepares the data folder, and has the parts that run, feed and promote its server.

    Only one coroutine at a time may use these parts, but `runner.position` and `settings.read_newer` may run
    concurrently.
    """

    def __init__(self, place: StandbyPlace, deps: CopyDeps) -> None:
        """Build the parts that run, feed and promote the standby at ``place``, without starting its server."""
        self._deps = deps
        self.runner = StandbyRunner(place, deps.find_binaries, deps.clock, deps.progress)
        self.data_dir = self.runner.data_dir
        self.settings = SettingsFollower(self.runner, deps)
        self.feeder = LogFeeder(self.runner, deps)
        self.promotion = StandbyPromotion(self.runner, deps, self.feeder, self.settings)

    @property
    def server(self) -> Server:
        """Return the `Server` object for the standby's folder. Raises NotFound before there is a data folder."""
        return self.runner.server

    async def prepare(self, *, rebuild: bool = False) -> PreparedStandby:
        """Make sure that the folder has a standby: keep the existing one, restore it from the stores, or rebuild it.

        ``rebuild`` allows this site's former primary to be replaced; only the chunks that differ are fetched. Raises
        Refused for a database without that permission, for another system's, and for one whose server is running.
        """
        found = self._inspect()
        match choose_action(found, rebuild=rebuild):
            case FolderAction.KEEP:
                if found.marker.adapted is False:
                    await self.settings.adapt()
                await self.settings.machine.assess(self.runner)
                return PreparedStandby("kept")
            case FolderAction.RESTORE:
                replace = False
            case FolderAction.REBUILD:
                replace = True
        if found.running is not None:
            await self.runner.stop()
        await asyncio.to_thread(self.data_dir.mkdir, mode=0o700, parents=True, exist_ok=True)
        made = await make_copy(self._deps, self.data_dir, rebuild=replace)
        self._deps = dataclasses.replace(self._deps, accepts_loss=False)  # the consent was for this folder
        self.runner.forget_replay(new_files=True)
        await self.settings.adapt()
        return made

    async def demote(self) -> PreparedStandby:
        """Make this site's former primary, which was shut down cleanly, a standby.

        It is used without changes if the log has all of its WAL. Otherwise it is rebuilt, and changes that only it had
        are lost: they were never confirmed to a client, or else `make_copy` refuses.
        """
        found = self._inspect()
        if found.ours or found.empty or not found.postgres or found.marker.is_unfinished:
            return await self.prepare()
        if found.running is not None:
            raise Refused(
                f"PostgreSQL is running in {self.data_dir}, process {found.running}: it cannot be made a standby",
                hint=f"stop its service first, or without one: kill -INT {found.running}",
            )
        control = await read_control(self.server.binaries, self.data_dir)
        log = await self._deps.log()
        why = await why_rebuild_needed(control, log, self.data_dir / "pg_wal", self.server.account)
        if why:
            self._deps.progress.note(f"the former primary is rebuilt from the stores: {why}")
            made = await self.prepare(rebuild=True)
            return PreparedStandby(made.how, made.snapshot, made.bytes_needed, made.bytes_fetched, why)
        record = None if (self.data_dir / "postgresql.conf").exists() else await newest_record(self._deps)
        with disk_errors(self.data_dir):
            with editing_standby(self.data_dir) as marker:
                marker.foreign = ""
                marker.adapted = False
                marker.notes = []
                marker.machine = MachineComparison()
                marker.replay_start = control.checkpoint
            if record is not None:
                with keeping_notes(self.data_dir, self._deps.progress) as notes:
                    write_files(self.data_dir, notes, record)
            with editing_standby(self.data_dir) as marker:
                marker.own_settings = own_settings(self.data_dir)
            self.runner.write_overrides(standby_overrides(control.limits, control.segment_size, follow=""))
            write_durably(self.data_dir / "standby.signal", "")
        self.runner.forget_replay()
        await self.settings.adapt()
        return PreparedStandby("kept")

    async def tidy(self, newer: NewerSettings) -> None:
        """Adopt the primary's newer settings, and remove the links of dropped tablespaces; this may restart the server.

        Only links to folders that were not created for this standby are removed, because the primary may use such a
        folder again. ``newer`` is the result of `SettingsFollower.read_newer`.
        """
        dropped = await self.runner.dropped_tablespaces()
        if foreign := [oid for oid, folder in dropped.items() if folder.parent != own_folder(self.data_dir)]:
            await self.runner.stop()
            with disk_errors(self.data_dir):
                remove_links(self.data_dir, foreign)
            await self.runner.launch()
        await self.settings.adopt(newer)

    def _inspect(self) -> FolderState:
        """Look at what the data folder contains and whether a server runs on it, to decide what to do with it."""
        found = inspect_folder(self.data_dir)
        return dataclasses.replace(found, running=self.server.pid) if found.postgres else found


def inspect_folder(folder: Path) -> FolderState:
    """Look at what a data folder contains, without asking whether a server runs on it."""
    return FolderState(
        folder,
        empty=not folder.is_dir() or not any(path.name != MARKER_DRAFT for path in folder.iterdir()),
        marker=read_marker(folder),
        postgres=major_of(folder) is not None and (folder / "global").is_dir(),
        signal=(folder / "standby.signal").exists(),
        running=None,
    )

"""Plans a recovery, and writes its snapshot and its log into the folder, up to the start of the server."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from threefold.engine.health.chosen_end import CHOSEN_END
from threefold.engine.health.recovery_marks import recovery_mark
from threefold.engine.recover.conf_files.overrides import HISTORY_MARKS
from threefold.engine.recover.files.files_moment import moment_of
from threefold.engine.recover.folder.destination import Destination
from threefold.engine.recover.folder.marker import Marker, PendingFiles, editing_marker
from threefold.engine.recover.folder.writing import disk_errors
from threefold.engine.recover.machine.check import MachineCheck
from threefold.engine.recover.machine.first_checks import check_access
from threefold.engine.recover.machine.for_recovery import RecoveryMachine
from threefold.engine.recover.machine.offer import check_chosen
from threefold.engine.recover.machine.sort_history import later_machines
from threefold.engine.recover.plan.log import OpenLog
from threefold.engine.recover.plan.replay_plan import Plan
from threefold.engine.recover.plan.targets import Immediate, Latest, Pinned, Position, Time
from threefold.engine.recover.point.after_upgrade import programs_for
from threefold.engine.recover.point.doubts import note_guard, single_store_note
from threefold.engine.recover.point.kept_history import saved_history
from threefold.engine.recover.point.origin_reading import OriginReading
from threefold.engine.recover.point.point_search import PointSearch
from threefold.engine.recover.recording_progress import RecordingProgress
from threefold.engine.recover.replay.completion import (
    Replay,
    end_at_target,
    prepare_early_replay,
    prepare_replay,
)
from threefold.engine.recover.replay.indexes import IndexRebuild
from threefold.engine.recover.replay.opening import MAX_PREPARED, RestOfLog
from threefold.engine.recover.replay.overlap import StartOver
from threefold.engine.recover.replay.selected_databases import SelectedDatabases
from threefold.engine.recover.request import RecoveryRequest, ServerOptions
from threefold.engine.recover.reuse.last_commit import check_last_commit
from threefold.engine.recover.reuse.old_folder import OldFolder
from threefold.engine.recover.reuse.replacement import Replacement
from threefold.engine.recover.settings.connections import PARTIAL, Connections
from threefold.engine.recover.settings.recorded_settings import record_at
from threefold.engine.recover.settings.server_files import ServerFiles
from threefold.engine.recover.snapshot.preparation import Preparation
from threefold.engine.recover.wal.feed import WalFeed, room_needed, window_bytes
from threefold.engine.recover.wal.stop_point import StopPoint
from threefold.engine.recover.wal.timelines import restore_command
from threefold.engine.recover.wal.wal_files import BackgroundWal, scan_log
from threefold.engine.recover.wal.wal_scan import created_tablespaces
from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.kernel.errors import BadInput, Damaged, NotFound
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.postgres.binaries import Binaries, account
from threefold.postgres.wal.timeline import parse_history
from threefold.storage.files.choice import Moment
from threefold.storage.files.moment_format import moment_json
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest
from threefold.storage.vault.server_record import ServerRecord


@dataclass
class Placement:
    """Does the work of one recovery before its server starts: `plan` chooses and checks, and `place` writes.

    ``old`` is the existing database that ``--reuse`` replaces. ``may_overlap`` allows the replay of a long log to begin
    while the rest of that log is still being fetched. The fields from ``log`` on are set by `plan` and `place`.
    """

    vault: Vault
    search: PointSearch
    progress_log: RecordingProgress
    into: Path
    connections: Connections
    old: OldFolder | None
    tasks: AsyncExitStack  # ends the fetch of the log, which may outlast `place`
    may_overlap: bool
    log: OpenLog | None = None
    origin: OriginReading | None = None  # None in a drill
    preparation: Preparation | None = None
    manifest: Manifest | None = None
    selected: SelectedDatabases | None = None
    record: ServerRecord | None = None  # of the old server
    machine: RecoveryMachine | None = None
    rest: RestOfLog | None = None  # after `place`: None if all of the log is in place

    async def plan(self, request: RecoveryRequest) -> tuple[Plan, Destination, Binaries | None]:
        """Choose the snapshot and the log for the request, check this machine, and claim the target folder.

        Returns the plan, the folders to write, and PostgreSQL's programs. The programs are None if no server is to be
        started, and they are not installed or not wanted. A database that ``--reuse`` replaces is only checked here,
        and stays unchanged.
        """
        only, start, wal_dir = request.only, request.start, request.wal_dir
        with self.progress_log.phase("plan"):
            plan, log = await self.search.find(request.snapshot)
            self.log = log
            if not request.drill:
                self.origin = OriginReading(self.vault, (self.search.newest or log).extent, request.protected)
            self.may_overlap = self.may_overlap and start is not None and _keeps_its_timeline(plan)
            if only is not None:
                self.progress_log.note(single_store_note(only, log.extent.end))
            newest_major = max(self.search.snapshots, key=lambda each: each.part).major
            binaries = (
                programs_for(plan.snapshot, newest_major, start.find_binaries) if start else _installed(request, plan)
            )
            planned = await self._destination(plan, log, request.tablespaces, wal_dir)
            destination = self.old.destination(planned, plan.snapshot) if self.old else planned
            self.manifest = await self.vault.restorable(plan.snapshot.id)
            if request.databases:
                self.selected = await SelectedDatabases.of(
                    request.databases, self.vault, self.manifest, self.progress_log
                )
                self.manifest, self.connections.decision = self.selected.part.manifest, PARTIAL
            self.record = self.manifest.server
            if self.record and self.record.wal_linked and not (wal_dir or self.old):
                self.progress_log.note(
                    "pg_wal was a link on the old server, and is a plain folder here; to put the WAL on its own "
                    "volume again, add --wal-dir DIR"
                )
            if start:
                check_access(destination, account(start.run_as))
            await self._admit(request, binaries)
            marker = marker_for(plan)
            marker.reused = self.old.record() if self.old else None
            if self.old and self.old.control:  # `Replacement` claims the folder later
                self.preparation = Preparation(destination, marker, rebuild=True)
                destination.check_roots(claimed=set(self.old.folders.roots()))
                await check_last_commit(destination.into, self.search, log, accept_loss=request.accept_loss)
            else:
                self.preparation = Preparation(destination, marker, self._wal_room(plan, request))
                request.lock_folder()  # another recovery may have created the folder meanwhile
                self._claim(self.preparation, self.manifest)
                request.lock_folder()
        return plan, destination, binaries

    def _claim(self, preparation: Preparation, manifest: Manifest) -> None:
        """Take the target folders for this recovery, or continue the unfinished recovery that they contain.

        For a new recovery, the free disk space is checked first.
        """
        preparation.check_room(manifest)
        preparation.claim()
        if preparation.resumed:
            self.progress_log.note(f"{self.into} contains an unfinished recovery: continuing it")

    def _wal_room(self, plan: Plan, request: RecoveryRequest) -> int:
        """Return the disk space, in bytes, that has to be free for the WAL of this recovery.

        A replay that overlaps with the fetch deletes the replayed segments, and so needs room for only a part of the
        log. In a drill, and if the server may have prepared transactions, the replay keeps its segments.
        """
        record = self._planned()[1].server
        prepares = record is None or any(each.name == MAX_PREPARED and each.value != "0" for each in record.settings)
        return room_needed(plan) if self.may_overlap and not (request.drill or prepares) else plan.min_wal_room

    async def _destination(
        self, plan: Plan, log: OpenLog, mapping: Mapping[int, Path], wal_dir: Path | None
    ) -> Destination:
        """Choose the folders for the database, its tablespaces and its WAL.

        ``mapping`` has the folders that the user has named for tablespaces, by OID. If the snapshot lacks one of these
        tablespaces, the log is searched for its creation. Raises BadInput if the log lacks it too.
        """
        spaces = plan.snapshot.tablespaces
        if later := mapping.keys() - {each.oid for each in spaces}:
            found = await scan_log(
                log,
                plan.snapshot,
                plan.end,
                self.progress_log,
                "searching the log for tablespaces",
                until=lambda found: later <= {each.oid for each in created_tablespaces(found)},
            )
            spaces += created_tablespaces(found)
        return Destination.of(self.into, spaces, mapping, wal_dir)

    async def place(self, request: RecoveryRequest, plan: Plan, destination: Destination) -> tuple[int, Replay]:
        """Write the snapshot and the WAL into the folders, and choose the settings that the target had.

        Of a long log, only the beginning may be written; ``rest`` then fetches the remainder during the replay. Returns
        the number of the snapshot's bytes that were fetched, and the description of the replay.
        """
        log, manifest, progress = *self._planned(), self.progress_log
        if (old := self.old) and old.control:
            replacement = Replacement(old, self.prepared(), self.vault, manifest, progress, self.connections.last_check)
            fetched, plan, found = await replacement.place(plan, log)
        else:
            feed = self._feed(request, plan, destination)
            wal = await self.tasks.enter_async_context(BackgroundWal(log, plan, destination.into, feed))
            fetched = await self._restore(wal)
            with progress.phase("wal"), disk_errors(self.into):
                if feed and await wal.waits_for_replay(progress):
                    return fetched, await self._begin_early(request, destination, wal, feed)
                found, plan = await wal.finish(progress), wal.plan
        with progress.phase("wal"), disk_errors(self.into):
            await self._create_placeholders(destination)
            replay = await prepare_replay(destination, plan, log, found, progress)
            await self._decide_settings(plan, replay.stop)
            await note_guard(self.search, log.extent, replay.stop)
            await self._finish_checks()
        return fetched, replay

    async def _finish_checks(self) -> None:
        """Wait for the background checks on which the server's settings depend."""
        if self.origin:
            await self.origin.wait()
        await self.connections.decided()

    def _planned(self) -> tuple[OpenLog, Manifest]:
        """Return the log and the manifest that `plan` has chosen. Raises ValueError before that call."""
        if self.log is None or self.manifest is None:
            raise ValueError("the recovery has to be planned before the files are placed")
        return self.log, self.manifest

    def prepared(self) -> Preparation:
        """Return the preparation of the folder that `plan` has begun. Raises ValueError before that call."""
        if self.preparation is None:
            raise ValueError("the recovery has to be planned before the files are placed")
        return self.preparation

    def _feed(self, request: RecoveryRequest, plan: Plan, destination: Destination) -> WalFeed | None:
        """Create the `WalFeed` that lets the replay begin during the fetch; return None if it must not."""

        def on_obstacle(statement: str, at: Lsn) -> None:
            """Tell the user that the log from ``at`` on is fetched before its replay, and check the disk space for it.

            ``statement`` names the record at which the replay has to wait, such as DROP DATABASE. Nothing is done if
            little log is left, or for a target time, whose position is still unknown.
            """
            if isinstance(plan.target, Time) or plan.end - at <= window_bytes(plan.snapshot.segment_size):
                return
            self.progress_log.note(
                f"the log has {statement} at {at}: all of it after that is fetched before its replay"
            )
            destination.check_room({destination.wal or destination.into: plan.end - at})

        if not (self.may_overlap and request.start):
            return None
        return WalFeed(destination.into / "pg_wal", plan, account(request.start.run_as), on_obstacle)

    async def _restore(self, wal: BackgroundWal) -> int:
        """Write the snapshot's files, and start the fetch of the log as soon as the folders are ready for it.

        Returns the number of bytes fetched. No server can start on the folder yet.
        """
        with self.progress_log.phase("restore"):
            return await self.prepared().restore(
                self.vault, self._planned()[1], self.progress_log, on_prepared=wal.start
            )

    async def _create_placeholders(self, destination: Destination) -> None:
        """Create sparse files in place of the relations of the databases that ``--only`` leaves out."""
        if self.selected:
            await asyncio.to_thread(self.selected.part.create_placeholders, destination)

    async def _begin_early(
        self, request: RecoveryRequest, destination: Destination, wal: BackgroundWal, feed: WalFeed
    ) -> Replay:
        """Prepare a replay that begins while most of the log is still to be fetched."""
        await self._create_placeholders(destination)
        early = await prepare_early_replay(destination, wal.plan)
        await self._decide_settings(wal.plan, early.stop)
        await self._finish_checks()
        self.rest = RestOfLog(feed, partial(self._fetch_rest, request, early, wal, feed))
        return early

    async def _fetch_rest(
        self, request: RecoveryRequest, early: Replay, wal: BackgroundWal, feed: WalFeed
    ) -> tuple[Replay, IndexRebuild | None]:
        """Wait for the rest of the log while PostgreSQL replays its beginning, and end the WAL at the target.

        ``early`` describes the replay as it was begun. Returns its final description, and the result of
        `index_rebuild`. Raises StartOver if the replay began on a wrong assumption about the timeline, the settings or
        the loss of the original server.
        """
        log, progress = self._planned()[0], self.progress_log
        try:
            with disk_errors(self.into):
                found, plan = await wal.rest(), wal.plan
                replay = await end_at_target(
                    early.destination, plan, log, found, progress, early.highest_limits, horizon=feed.horizon
                )
        except (Damaged, NotFound) as error:
            raise await self.search.with_newest_point(error, self.into) from error
        if replay.stop.timeline != early.stop.timeline:
            raise StartOver("the target is on an earlier timeline")
        # For these targets, the settings depend on the time of the last replayed commit.
        if (
            isinstance(plan.target, Position | Immediate)
            and await self._settings_at(replay.stop, plan, NoProgress()) != self.record
        ):
            raise StartOver("the settings changed just before the target")
        if await self.connections.original_is_back():
            raise StartOver("the protected server is back")
        await note_guard(self.search, log.extent, replay.stop)
        self.before_opening(request, plan, replay)
        return replay, await self.index_rebuild(request, plan, replay)

    def before_opening(self, request: RecoveryRequest, plan: Plan, replay: Replay) -> None:
        """Record what has to be known before the server can open, because it may outlive this process.

        The marker gets the moment for the application's files, and the caller is told the timeline of a successor. Call
        this when the WAL in the folder is complete.
        """
        self._write_history_marks(plan, replay)
        if request.files:
            pending = self.pending_files(request, plan, replay.stop)
            with disk_errors(self.into), editing_marker(replay.destination.into) as marker:
                marker.files_if_used = pending
                marker.isolated = self.connections.isolated
        if not self.connections.isolated:
            request.before_successor(replay.stop.timeline)

    def _write_history_marks(self, plan: Plan, replay: Replay) -> None:
        """Write the comments that PostgreSQL appends to the new timeline's history file at its promotion."""
        now, report = self.vault.clock.now(), self.search.report
        confirmed_early = report is not None and (report.confirms_early or report.stopped)
        is_newest_state = isinstance(self.search.target, Latest) and not plan.is_earlier_history
        marks = [] if is_newest_state else [f"{CHOSEN_END}\n"]  # it has to be the first
        if self.origin:
            marks.append(f"{self.origin.result().line}\n")
            moment = self.moment(plan, replay.stop)
            marks.append(recovery_mark(self.origin.result().server, moment, now, confirmed_early=confirmed_early))
        with disk_errors(self.into):
            replace_file(replay.destination.into / HISTORY_MARKS, "".join(marks), mode=READABLE)

    def pending_files(self, request: RecoveryRequest, plan: Plan, stop: StopPoint) -> PendingFiles:
        """Return the marker's entry that says for which moment the application's files are still to be restored.

        files/set_restore.py reads this entry.
        """
        return PendingFiles(
            target=str(request.target),
            moment=moment_json(self.moment(plan, stop)),
            reuse=request.reuse,
            recovery=self.origin.result().server if self.origin else "",
        )

    async def _decide_settings(self, plan: Plan, stop: StopPoint) -> None:
        """Set ``record`` to the primary's settings at the target, and check this machine again if they are newer."""
        self.record = await self._settings_at(stop, plan, self.progress_log)
        if self.machine and self.record and self.record.replaces_files:
            await self.machine.admit(self.record)

    async def _settings_at(self, stop: StopPoint, plan: Plan, progress: Progress) -> ServerRecord | None:
        """Read the settings and access rules that the primary had at the point where the replay stops."""
        log, manifest = self._planned()
        history = parse_history(plan.timeline, log.extent.history_files.get(plan.timeline))
        at = self.search.point_at or stop.last_commit
        target = self.search.target
        return await record_at(self.vault, manifest, progress, history=history, target=target, end=stop.end, at=at)

    def moment(self, plan: Plan, stop: StopPoint) -> Moment:
        """Return the moment that selects the application's files which belong to the recovered database."""
        return moment_of(plan, stop, self._planned()[0].extent, self.search.point_at)

    def end(self) -> None:
        """Stop the checks that run in the background."""
        self.connections.end()
        if self.origin:
            self.origin.end()
        if self.machine:
            self.machine.end()

    def server_files(self, plan: Plan, replay: Replay, start: ServerOptions | None) -> ServerFiles:
        """Create the object that writes the configuration files of the recovered server."""
        known = self.log.extent.history_files.keys() if self.log else ()
        highest = self.origin.highest_timeline(plan.snapshot.system_identifier) if self.origin else 0
        return ServerFiles(
            replay.destination.into,
            self.progress_log,
            restore_command(snapshot=plan.snapshot.timeline, wanted=replay.stop.timeline, known=known, highest=highest),
            start.chosen if start else {},
            self.connections,
            highest_limits=replay.highest_limits,
            last_limits=replay.last_limits,
            for_patroni=start is not None and start.for_patroni,
        )

    async def _admit(self, request: RecoveryRequest, binaries: Binaries | None) -> None:
        """Check that this machine can run the snapshot's server with the user's settings, before data is fetched."""
        start, check = request.start, None
        if start and binaries:
            await asyncio.to_thread(check_chosen, binaries, start.settings)
        if binaries:
            check = MachineCheck(binaries, self.progress_log, start.run_as if start else None)
            check.tolerates = request.open_anyway or start is None
            looks_at_pin = isinstance(request.target, Pinned) and not request.production
            check.is_copy = request.drill or request.isolated or looks_at_pin
            check.way_out = "" if request.drill else "or go on without it: threefold recover --open-anyway"
        self.machine = RecoveryMachine(check, self.progress_log, starts=start is not None, only=request.databases)
        await self.machine.admit(self.record)

    async def index_rebuild(self, request: RecoveryRequest, plan: Plan, replay: Replay) -> IndexRebuild | None:
        """Return the step that checks the replayed databases on this machine, and rebuilds indexes where needed.

        Returns None if the databases are known to be right here, or if this recovery starts no server.
        """
        if self.machine is None or (check := self.machine.check) is None:
            return None
        log, manifest = self._planned()
        history = parse_history(plan.timeline, log.extent.history_files.get(plan.timeline))
        # A timeline without a replayed commit has rebuilt nothing.
        await self.machine.admit_orders(await later_machines(self.vault, manifest, history, replay.stop.quiet_from))
        # The machine of a later timeline may have left its own versions of the collations in the catalogs.
        other_timeline = bool(check.recorded) and replay.stop.timeline != plan.snapshot.timeline
        if not await self.machine.needs_inspection(log_adds_needs=replay.creates_database or other_timeline):
            return None
        way_out = "" if request.drill else "run `threefold recover` with --open-anyway"
        return IndexRebuild(check, self.progress_log, request.open_anyway, way_out, shows_values=not request.drill)


def _keeps_its_timeline(plan: Plan) -> bool:
    """Decide whether the timeline of the target is known before the log is fetched.

    Only then can the replay begin early, because PostgreSQL chooses the timeline at its start. A target time after a
    change of timeline may turn out to be on either side of that change.
    """
    return not isinstance(plan.target, Time) or plan.timeline == plan.snapshot.timeline


def _installed(request: RecoveryRequest, plan: Plan) -> Binaries | None:
    """Find PostgreSQL's programs for a recovery that starts no server.

    Returns None if they are missing, or if the folder is meant for another machine: without a start, they are optional.
    """
    find_binaries = None if request.for_other_machine else request.find_binaries
    try:
        return find_binaries(plan.snapshot.major) if find_binaries else None
    except (NotFound, BadInput):
        return None


def marker_for(plan: Plan) -> Marker:
    """Return the marker that describes a recovery by this plan."""
    return Marker(
        what="created by threefold recover; run the same command again to continue an unfinished recovery",
        snapshot=plan.snapshot.id,
        system_identifier=plan.snapshot.system_identifier,
        target=str(plan.target),
        timeline=plan.timeline,
        wal_end=str(plan.end),
        history=saved_history(plan.history) if plan.history else None,
    )

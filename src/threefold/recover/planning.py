"""Plans a recovery: chooses its snapshot, its log and its folders, and checks them before any data is fetched."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass

from threefold.kernel.errors import BadInput, NotFound
from threefold.postgres.binaries import Binaries, account
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.marker import Marker
from threefold.recover.machine.first_checks import check_access
from threefold.recover.machine.machine_check import MachineCheck, RecoveryMachine
from threefold.recover.machine.offer import check_chosen
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Time
from threefold.recover.point.after_upgrade import programs_for
from threefold.recover.point.origin_reading import OriginReading
from threefold.recover.point.point_doubts import single_store_note
from threefold.recover.point.point_search import PointSearch
from threefold.recover.point.stored_histories import saved_history
from threefold.recover.recording_progress import RecordingProgress
from threefold.recover.replay.open_server import MAX_PREPARED
from threefold.recover.replay.selected_databases import SelectedDatabases
from threefold.recover.request import RecoveryRequest
from threefold.recover.reuse.old_folder import OldFolder, check_last_commit
from threefold.recover.server_settings.outbound_connections import PARTIAL, OutboundConnections
from threefold.recover.snapshot.preparation import Preparation
from threefold.recover.wal.wal_feed import room_needed
from threefold.recover.wal.wal_files import scan_log
from threefold.recover.wal.wal_scan import created_tablespaces
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest
from threefold.storage.vault.server_record import ServerRecord


@dataclass(frozen=True, slots=True)
class PlannedRecovery:
    """What `Planner.plan` has chosen and begun for one attempt at a recovery."""

    plan: ReplayPlan
    log: OpenLog
    manifest: Manifest  # with ``--only``, it has only the files of the selected databases
    selected: SelectedDatabases | None
    preparation: Preparation  # has claimed the folders, unless they have a database that is still to be replaced
    replaced: OldFolder | None  # that database
    binaries: Binaries | None  # None: no server is started, and the programs are not installed or not wanted
    machine: RecoveryMachine
    origin: OriginReading | None  # None in a drill
    may_overlap: bool  # the replay of a long log may begin while the rest of that log is still being fetched

    @property
    def destination(self) -> Destination:
        """Return the folders that the snapshot is written into."""
        return self.preparation.destination


@dataclass(frozen=True, slots=True)
class Planner:
    """Plans one attempt at a recovery. ``old`` is the database that ``--reuse`` replaces, or has begun to replace."""

    request: RecoveryRequest
    vault: Vault
    search: PointSearch
    progress: RecordingProgress
    connections: OutboundConnections
    old: OldFolder | None
    tasks: AsyncExitStack  # ends the checks that go on in the background

    async def plan(self, *, may_overlap: bool) -> PlannedRecovery:
        """Choose the snapshot and the log for the request, check this machine, and claim the target folder.

        A database that ``--reuse`` replaces is only checked here, and stays unchanged.
        """
        request = self.request

        # Choose what to restore, and where to.
        plan, log = await self.search.find(request.snapshot)
        origin = self._begin_reading_origin(log)
        if request.only is not None:
            self.progress.note(single_store_note(request.only, log.extent.end))
        binaries = self._find_programs(plan)
        destination = await self._choose_folders(plan, log)
        manifest = await self.vault.restorable(plan.snapshot.id)
        selected = None
        if request.databases:
            selected = await SelectedDatabases.of(request.databases, self.vault, manifest, self.progress)
            manifest = selected.part.manifest
            self.connections.decision = PARTIAL
        self._note_wal_link(manifest.server)

        # Check that the server can run here.
        if request.start:
            check_access(destination, account(request.start.run_as))
        machine = await self._check_machine(binaries, manifest.server)

        # Take the folders.
        may_overlap = may_overlap and request.start is not None and _keeps_its_timeline(plan)
        marker = _marker_for(plan)
        marker.reused = self.old.record() if self.old else None
        replaced = self.old if self.old and self.old.is_intact else None
        if replaced:
            preparation = Preparation(destination, marker, rebuild=True)  # `Replacement` claims the folders
            await self._check_replacement(replaced, destination, log)
        else:
            wal_bytes = self._wal_room(plan, manifest, may_overlap=may_overlap)
            preparation = Preparation(destination, marker, wal_bytes)
            self._claim(preparation, manifest)

        return PlannedRecovery(
            plan=plan,
            log=log,
            manifest=manifest,
            selected=selected,
            preparation=preparation,
            replaced=replaced,
            binaries=binaries,
            machine=machine,
            origin=origin,
            may_overlap=may_overlap,
        )

    def _begin_reading_origin(self, log: OpenLog) -> OriginReading | None:
        """Begin to read in the background what the recovered server records about its origin. A drill has none."""
        if self.request.drill:
            return None
        newest = self.search.newest or log
        origin = OriginReading(self.vault, newest.extent, self.request.protected)
        self.tasks.callback(origin.end)
        return origin

    def _find_programs(self, plan: ReplayPlan) -> Binaries | None:
        """Find PostgreSQL's programs for the snapshot. They are required only if a server is to be started."""
        start = self.request.start
        if start is None:
            return _installed(self.request, plan)
        of_newest_part = max(self.search.snapshots, key=lambda each: each.part)
        return programs_for(plan.snapshot, of_newest_part.major, start.find_binaries)

    async def _choose_folders(self, plan: ReplayPlan, log: OpenLog) -> Destination:
        """Choose the folders for the database, its tablespaces and its WAL.

        If the user has named a folder for a tablespace that the snapshot lacks, the log is searched for its creation.
        Raises BadInput if the log lacks it too.
        """
        request = self.request
        spaces = plan.snapshot.tablespaces
        if later := request.tablespaces.keys() - {each.oid for each in spaces}:
            found = await scan_log(
                log,
                plan.snapshot,
                plan.end,
                self.progress,
                "searching the log for tablespaces",
                until=lambda found: later <= {each.oid for each in created_tablespaces(found)},
            )
            spaces += created_tablespaces(found)
        destination = Destination.of(request.into, spaces, request.tablespaces, request.wal_dir)
        return self.old.destination(destination, plan.snapshot) if self.old else destination

    def _note_wal_link(self, record: ServerRecord | None) -> None:
        """Tell the user if the old server had its WAL on another volume, and the recovered one will not."""
        if self.request.wal_dir or self.old:
            return
        if record and record.wal_linked:
            self.progress.note(
                "pg_wal was a link on the old server, and is a plain folder here; to put the WAL on its own "
                "volume again, add --wal-dir DIR"
            )

    async def _check_machine(self, binaries: Binaries | None, record: ServerRecord | None) -> RecoveryMachine:
        """Check that this machine can run the server in ``record``, with the user's settings."""
        request = self.request
        if request.start and binaries:
            await asyncio.to_thread(check_chosen, binaries, request.start.settings)
        check = self._machine_check(binaries) if binaries else None
        machine = RecoveryMachine(check, self.progress, starts=request.start is not None, only=request.databases)
        self.tasks.callback(machine.end)
        await machine.admit(record)
        return machine

    def _machine_check(self, binaries: Binaries) -> MachineCheck:
        """Create the comparison of this machine with the old server, as strict as the request asks for."""
        request = self.request
        check = MachineCheck(binaries, self.progress, request.start.run_as if request.start else None)
        check.tolerates = request.open_anyway or request.start is None
        check.is_copy = request.drill or request.isolated or request.looks_back
        check.way_out = "" if request.drill else "or go on without it: threefold recover --open-anyway"
        return check

    async def _check_replacement(self, old: OldFolder, destination: Destination, log: OpenLog) -> None:
        """Refuse to replace the old database if a new folder is unusable, or if commits would be lost unasked."""
        request = self.request
        destination.check_roots(claimed=set(old.folders.roots()))
        await check_last_commit(destination.into, self.search, log, accept_loss=request.accept_loss)

    def _claim(self, preparation: Preparation, manifest: Manifest) -> None:
        """Take the target folders for this recovery, or continue the unfinished recovery that they contain."""
        self.request.lock_folder()  # another recovery may have created the folder meanwhile
        preparation.check_room(manifest)
        preparation.claim()
        if preparation.resumed:
            self.progress.note(f"{self.request.into} contains an unfinished recovery: continuing it")
        self.request.lock_folder()  # a new folder can be locked only now that it exists

    def _wal_room(self, plan: ReplayPlan, manifest: Manifest, *, may_overlap: bool) -> int:
        """Return the disk space, in bytes, that has to be free for the WAL of this recovery.

        A replay that overlaps with the fetch deletes the replayed segments, and so needs room for only a part of the
        log. In a drill, and if the server may have prepared transactions, the replay keeps its segments.
        """
        keeps_segments = self.request.drill or _may_prepare_transactions(manifest.server)
        if may_overlap and not keeps_segments:
            return room_needed(plan)
        return plan.min_wal_room


def _may_prepare_transactions(record: ServerRecord | None) -> bool:
    """Decide whether the old server allowed prepared transactions. Without a record of its settings, it may have."""
    if record is None:
        return True
    return any(each.name == MAX_PREPARED and each.value != "0" for each in record.settings)


def _keeps_its_timeline(plan: ReplayPlan) -> bool:
    """Decide whether the timeline of the target is known before the log is fetched.

    Only then can the replay begin early, because PostgreSQL chooses the timeline at its start. A target time after a
    change of timeline may turn out to be on either side of that change.
    """
    return not isinstance(plan.target, Time) or plan.timeline == plan.snapshot.timeline


def _installed(request: RecoveryRequest, plan: ReplayPlan) -> Binaries | None:
    """Find PostgreSQL's programs for a recovery that starts no server.

    Returns None if they are missing, or if the folder is meant for another machine: without a start, they are optional.
    """
    find_binaries = None if request.for_other_machine else request.find_binaries
    try:
        return find_binaries(plan.snapshot.major) if find_binaries else None
    except (NotFound, BadInput):
        return None


def _marker_for(plan: ReplayPlan) -> Marker:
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

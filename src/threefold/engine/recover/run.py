"""`threefold recover`: restores a database from the stores, up to a PostgreSQL that takes writes.

A recovery changes nothing in the stores. The DRaaS server that later protects the recovered server claims the next
epoch, which fences the old primary's log.
"""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from threefold.engine.health.manager import Tool
from threefold.engine.recover.files.files_moment import moment_json, moment_of
from threefold.engine.recover.folder.destination import Destination, disk_errors
from threefold.engine.recover.machine.check import MachineCheck
from threefold.engine.recover.machine.first_checks import check_access, check_first, inaccessible_parent
from threefold.engine.recover.machine.for_recovery import RecoveryMachine
from threefold.engine.recover.machine.offer import check_chosen
from threefold.engine.recover.plan.log import LogOpener, OpenLog, open_quorum_log
from threefold.engine.recover.plan.replay_plan import Plan
from threefold.engine.recover.plan.targets import Latest, Target
from threefold.engine.recover.point.after_upgrade import programs_for
from threefold.engine.recover.point.doubts import note_guard, single_store_note
from threefold.engine.recover.point.point_search import PointSearch
from threefold.engine.recover.point.protected_server import ProtectedServer
from threefold.engine.recover.recording_progress import RecordingProgress
from threefold.engine.recover.replay.completion import Replay, prepare_replay, unlock
from threefold.engine.recover.replay.indexes import IndexRebuild
from threefold.engine.recover.replay.opening import Opening
from threefold.engine.recover.replay.private_replay import NO_OUTBOUND
from threefold.engine.recover.replay.selected_databases import SelectedDatabases
from threefold.engine.recover.replay.start import Promoted
from threefold.engine.recover.reuse.last_commit import check_last_commit
from threefold.engine.recover.reuse.old_folder import OldFolder, find_old_folder
from threefold.engine.recover.reuse.replacement import Replacement
from threefold.engine.recover.settings.connections import PARTIAL, Connections
from threefold.engine.recover.settings.recorded_settings import record_at
from threefold.engine.recover.settings.server_files import ServerFiles
from threefold.engine.recover.snapshot.restore import restore
from threefold.engine.recover.wal.stop_point import StopPoint, shown
from threefold.engine.recover.wal.timelines import restore_command
from threefold.engine.recover.wal.wal_files import BackgroundWal, scan_log
from threefold.engine.recover.wal.wal_scan import created_tablespaces
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Damaged, NotFound
from threefold.kernel.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.progress import Progress
from threefold.postgres.binaries import Account, Binaries, account
from threefold.postgres.server.process import Server
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.timeline import parse_history
from threefold.storage.files.choice import Moment
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest
from threefold.storage.vault.server_record import LogicalSlot, ServerRecord

_REPLAY_LOG: Final = "threefold-replay.log"


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """How to start PostgreSQL on the restored files. ``settings`` permanently override the settings in all files."""

    find_binaries: Callable[[int], Binaries]
    port: int
    host: str = "127.0.0.1"
    socket_dir: Path | None = None  # None: the old server's socket folders, or a default one
    run_as: str | None = None
    settings: Mapping[str, str] = field(default_factory=dict)
    before_exec: Callable[[], None] | None = None  # see Server
    for_patroni: bool = False  # stop the server after its promotion, and keep its addresses out of the files

    @property
    def listening(self) -> Mapping[str, str]:
        """The port, addresses and socket folders on which PostgreSQL will listen."""
        sockets = str(self.socket_dir) if self.socket_dir else ""
        own = {"port": str(self.port), "listen_addresses": self.host, "unix_socket_directories": sockets}
        return own if self.for_patroni else {**own, **self.settings}

    @property
    def chosen(self) -> Mapping[str, str]:
        """The settings that the caller has chosen."""
        sockets = {"unix_socket_directories": str(self.socket_dir)} if self.socket_dir and not self.for_patroni else {}
        return {**sockets, **self.settings}


@dataclass(frozen=True, slots=True)
class RecoveryRequest:
    """What to recover, and where to."""

    target: Target
    into: Path  # a new folder, or that of an interrupted recovery, which is continued
    only: str | None = None  # read only this store; a note says what that cannot prove
    databases: Sequence[str] = ()  # recover only these; requires ``start`` and ``isolated``
    snapshot: str | None = None
    lock_folder: Callable[[], None] = lambda: None  # of `sole_recovery`
    tablespaces: Mapping[int, Path] = field(default_factory=dict)
    wal_dir: Path | None = None
    reuse: bool = False  # ``into`` may be the folder of a stopped server, whose database is replaced
    accept_loss: bool = False  # even if that folder has commits that the stores lack
    start: ServerOptions | None = None  # also start the server and promote it
    # Without ``start``: the programs to which the settings are adapted.
    find_binaries: Callable[[int], Binaries] | None = None
    # How to reach the original server. While that works, the result is an isolated copy (settings/connections.py),
    # unless ``production`` is set. With ``isolated``, and for a ``drill``, it always is.
    protected: ProtectedServer | None = None
    production: bool = False
    isolated: bool = False
    drill: bool = False
    open_anyway: bool = False  # also without an extension, or with indexes that cannot be rebuilt (replay/indexes.py)
    for_other_machine: bool = False  # without ``start``: this machine's programs are neither checked nor used
    # Raises to leave the folder unfinished. Called after the restore, and again before a client can reach the server.
    last_check: Callable[[], Awaitable[None]] | None = None
    files: bool = False  # the caller restores the files next: the marker keeps their moment (files/file_sets.py)
    before_successor: Callable[[int], None] = lambda _: None  # gets the replayed timeline before a successor can start


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """The result of a recovery."""

    snapshot: str
    target: str
    into: Path
    system_identifier: int
    major: int
    timeline: int  # of the replayed WAL; the server writes on `promoted.timeline`
    wal_start: Lsn
    wal_end: Lsn  # the end of the WAL that PostgreSQL was given
    promoted: Promoted | None  # None: not started
    bytes_needed: int  # of the snapshot's files
    bytes_fetched: int  # of these, uncompressed; fewer with shared chunks or after an interrupted recovery
    bytes_from: Mapping[str, int]  # store → bytes of packs and manifests read
    seconds: Mapping[str, float]  # phase → duration
    notes: Sequence[str]
    connections: Connections
    last_commit: str = ""  # in PostgreSQL's time format; "": none was replayed
    slots: Sequence[LogicalSlot] = ()  # of the old server, which PostgreSQL does not recover
    server: Server | None = None
    plan: Plan | None = None
    owner: str = ""  # of the files
    tablespaces: Mapping[int, Path] = field(default_factory=dict)
    moment: Moment | None = None  # selects the files that belong to this database
    manager: Tool | None = None  # of the old server, or Patroni for its bootstrap
    databases_left_out: Sequence[str] = ()
    indexes: IndexRebuild | None = None  # None: this machine is like the old one


async def recover(
    request: RecoveryRequest,
    *,
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    progress: Progress,
    open_log: LogOpener = open_quorum_log,
) -> RecoveryResult:
    """Carry out the request. Raises BadInput, Refused, NotFound, Damaged, Unavailable."""
    target, into, start, protected = request.target, request.into, request.start, request.protected
    selected = only_store(stores, request.only)
    progress_log = RecordingProgress(progress, clock)
    old = find_old_folder(into, request.tablespaces, reuse=request.reuse)
    check_first(
        into, start.listening if start else None, start.run_as if start else None, checked=bool(old and old.control)
    )
    connections = Connections.of(
        protected, clock, progress_log, production=request.production, drill=request.drill, isolated=request.isolated
    )
    connections.last_check = request.last_check
    vault = Vault(selected, keyring, clock, note=progress_log.note)
    search = PointSearch(vault, stores, progress_log, open_log, target, protected)
    work = _Work(vault, search, progress_log, into, connections, old)
    try:
        plan, destination, binaries = await work.plan(request)
        fetched, replay, moment = await work.place(plan, destination)
        indexes = await work.index_rebuild(request, plan, replay)
    except (Damaged, NotFound) as error:
        raise await search.with_newest_point(error, into) from error
    finally:
        connections.end()
        if work.machine:
            work.machine.end()

    destination, stop, owner = replay.destination, replay.stop, account(start.run_as) if start else _later_user()
    server = _server(start, binaries, destination, clock) if start and binaries else None
    files = work.server_files(plan, replay, start)
    try:
        if not connections.isolated:
            request.before_successor(stop.timeline)
        if server:
            opening = Opening(server, plan, replay, files, connections, clock, progress_log, indexes, work.selected)
            with progress_log.phase("replay"):
                promoted = await opening.run(work.record)
        else:
            promoted = None
            await _leave_to_user(work, destination, files, binaries, owner)
    except BaseException:
        if (destination.into / "recovery.signal").exists():  # PostgreSQL removes it when it has reached the target
            destination.withhold()
        raise
    for slot in work.record.slots if work.record else ():
        progress_log.note(
            f"the logical replication slot {slot.slot_name} is not recovered, because base backups do not contain "
            f"slots; create it again in database {slot.database}, and restart its consumer from the beginning: "
            f"{slot.statement()}"
        )
    pending = (
        {"files": {"target": str(target), "moment": moment_json(moment), "reuse": request.reuse}}
        if request.files
        else {}
    )
    finished = {"finished": True, "finished_at": clock.now().isoformat(), "isolated": connections.isolated}
    destination.mark({**_record(plan), **finished, **pending})
    return RecoveryResult(
        snapshot=plan.snapshot.id,
        target=str(target),
        into=destination.into,
        system_identifier=plan.snapshot.system_identifier,
        major=plan.snapshot.major,
        timeline=stop.timeline,
        wal_start=plan.start,
        wal_end=stop.end,
        last_commit=shown(stop.last_commit),
        promoted=promoted,
        bytes_needed=plan.snapshot.size,
        bytes_fetched=fetched,
        bytes_from=dict(work.vault.reader.bytes_from),
        seconds=progress_log.seconds,
        notes=tuple(progress_log.notes),
        connections=connections,
        slots=work.record.slots if work.record else (),
        server=None if files.for_patroni else server,
        plan=plan,
        owner=owner.name if owner else "root",
        tablespaces=replay.tablespaces,
        moment=moment,
        manager=files.manager,
        databases_left_out=work.selected.dropped if work.selected else (),
        indexes=indexes,
    )


def _later_user() -> Account | None:
    """The user that will start the server. None: for root, where the choice would be ``nobody``, which others share."""
    user = account()
    return None if os.geteuid() == 0 and user.name == "nobody" else user


def _installed(request: RecoveryRequest, plan: Plan) -> Binaries | None:
    """Without a start, the programs are optional: the folder may be meant for another machine."""
    find_binaries = None if request.for_other_machine else request.find_binaries
    try:
        return find_binaries(plan.snapshot.major) if find_binaries else None
    except (NotFound, BadInput):
        return None


async def _leave_to_user(
    work: _Work, destination: Destination, files: ServerFiles, binaries: Binaries | None, owner: Account | None
) -> None:
    with disk_errors(destination.into):
        if binaries:
            await files.write_for_user(Server(binaries, destination.into, 0), work.record)
        else:
            files.write(work.record)
        if owner:
            await asyncio.to_thread(destination.hand_over, owner)
        unlock(destination)
    if owner is None:
        folders = shlex.join(map(str, destination.roots()))
        work.progress_log.note(f"this machine has no user postgres yet; before the start: chown -R postgres: {folders}")
        return
    for closed in dict.fromkeys(filter(None, (inaccessible_parent(owner, root) for root in destination.roots()))):
        work.progress_log.note(f"the user {owner.name} has no access to {closed}; before the start: chmod o+x {closed}")


@dataclass
class _Work:
    """Plans the recovery and places the files before the server starts."""

    vault: Vault
    search: PointSearch
    progress_log: RecordingProgress
    into: Path
    connections: Connections
    old: OldFolder | None
    log: OpenLog | None = None
    resumed: bool = False
    manifest: Manifest | None = None
    selected: SelectedDatabases | None = None
    record: ServerRecord | None = None  # of the old server
    machine: RecoveryMachine | None = None

    async def plan(self, request: RecoveryRequest) -> tuple[Plan, Destination, Binaries | None]:
        only, start, wal_dir = request.only, request.start, request.wal_dir
        with self.progress_log.phase("plan"):
            plan, log = await self.search.find(request.snapshot)
            self.log = log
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
            if self.old and self.old.control:  # `Replacement` claims it
                destination.check_roots(claimed=set(self.old.folders.roots()))
                await check_last_commit(destination.into, self.search, log, accept_loss=request.accept_loss)
            else:
                request.lock_folder()  # another recovery may have created it
                self._claim(plan, self.manifest, destination)
                request.lock_folder()
        return plan, destination, binaries

    def _claim(self, plan: Plan, manifest: Manifest, destination: Destination) -> None:
        if not destination.check():
            destination.check_room(destination.space_needed(manifest, plan.min_wal_room))
        self.resumed = destination.claim(_record(plan) | (self.old.record() if self.old else {}))
        if self.resumed:
            self.progress_log.note(f"{self.into} contains an unfinished recovery: continuing it")

    async def _destination(
        self, plan: Plan, log: OpenLog, mapping: Mapping[int, Path], wal_dir: Path | None
    ) -> Destination:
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

    async def place(self, plan: Plan, destination: Destination) -> tuple[int, Replay, Moment]:
        """Write the snapshot and the WAL. Returns the snapshot's fetched bytes, what is replayed, and up to when."""
        if self.log is None or self.manifest is None:
            raise ValueError("the recovery has to be planned before the files are placed")
        if (old := self.old) and old.control:
            last_check = self.connections.last_check
            replacement = Replacement(old, destination, self.vault, self.manifest, self.progress_log, last_check)
            fetched, plan, found = await replacement.place(plan, self.log, _record(plan) | old.record())
        else:
            fetched, plan, found = await self._fetch(plan, self.log, self.manifest, destination)
        with self.progress_log.phase("wal"), disk_errors(self.into):
            if self.selected:
                await asyncio.to_thread(self.selected.part.create_placeholders, destination)
            replay = await prepare_replay(destination, plan, self.log, found, self.progress_log)
            self.record = await self._settings_at(replay.stop, plan, self.manifest, self.log)
            if self.machine and self.record and self.record.replaces_files:
                await self.machine.admit(self.record)
            await note_guard(self.search, self.log.extent, replay.stop)
            await self.connections.decided()
        return fetched, replay, moment_of(plan, replay.stop, self.log.extent, self.search.point_at)

    async def _fetch(
        self, plan: Plan, log: OpenLog, manifest: Manifest, destination: Destination
    ) -> tuple[int, Plan, list[WholeRecord]]:
        async with BackgroundWal(log, plan, destination.into) as wal:
            with self.progress_log.phase("restore"):
                fetched = await restore(
                    self.vault,
                    manifest,
                    destination,
                    self.progress_log,
                    resumed=self.resumed,
                    wal_bytes=plan.min_wal_room,
                    release=False,
                    on_prepared=wal.start,
                )
            with self.progress_log.phase("wal"), disk_errors(self.into):
                found = await wal.finish(self.progress_log)
        return fetched, wal.plan, found

    async def _settings_at(self, stop: StopPoint, plan: Plan, manifest: Manifest, log: OpenLog) -> ServerRecord | None:
        history = parse_history(plan.timeline, log.extent.history_files.get(plan.timeline))
        at = self.search.point_at or stop.last_commit
        return await record_at(
            self.vault, manifest, self.progress_log, history=history, target=self.search.target, end=stop.end, at=at
        )

    def server_files(self, plan: Plan, replay: Replay, start: ServerOptions | None) -> ServerFiles:
        known = self.log.extent.history_files.keys() if self.log else ()
        return ServerFiles(
            replay.destination.into,
            self.progress_log,
            restore_command(snapshot=plan.snapshot.timeline, wanted=replay.stop.timeline, known=known),
            start.chosen if start else {},
            self.connections,
            highest_limits=replay.highest_limits,
            last_limits=replay.last_limits,
            chosen_end=not isinstance(self.search.target, Latest),
            for_patroni=start is not None and start.for_patroni,
        )

    async def _admit(self, request: RecoveryRequest, binaries: Binaries | None) -> None:
        """Check this machine against the snapshot's record, before anything is fetched."""
        start, check = request.start, None
        if start and binaries:
            await asyncio.to_thread(check_chosen, binaries, start.settings)
        if binaries:
            check = MachineCheck(binaries, self.progress_log, start.run_as if start else None)
            check.tolerates = request.open_anyway or start is None
            check.way_out = "" if request.drill else "or go on without it: threefold recover --open-anyway"
        self.machine = RecoveryMachine(check, self.progress_log, starts=start is not None, only=request.databases)
        await self.machine.admit(self.record)

    async def index_rebuild(self, request: RecoveryRequest, plan: Plan, replay: Replay) -> IndexRebuild | None:
        """What makes the replayed databases right for this machine; None if they are known to be right."""
        if self.machine is None or (check := self.machine.check) is None:
            return None
        # On a later timeline, another machine may have rebuilt the indexes before its settings were recorded.
        other_timeline = bool(check.recorded) and replay.stop.timeline != plan.snapshot.timeline
        if not await self.machine.needs_inspection(log_adds_needs=replay.creates_database or other_timeline):
            return None
        way_out = "" if request.drill else "run `threefold recover` with --open-anyway"
        return IndexRebuild(check, self.progress_log, request.open_anyway, way_out, shows_values=not request.drill)


def _server(start: ServerOptions, binaries: Binaries, destination: Destination, clock: Clock) -> Server:
    return Server(
        binaries,
        destination.into,
        start.port,
        start.host,
        run_as=start.run_as,
        clock=clock,
        from_files=not start.for_patroni,
        socket_dir=start.socket_dir if start.for_patroni else None,
        settings=NO_OUTBOUND if start.for_patroni else None,
        log_file=destination.into / _REPLAY_LOG if start.for_patroni else None,  # the parent may be read-only
        before_exec=start.before_exec,
    )


def only_store(stores: Mapping[str, ObjectStore], only: str | None) -> Mapping[str, ObjectStore]:
    """The stores to read for ``--from``. Raises BadInput."""
    if only is None:
        return stores
    if only not in stores:
        raise BadInput(f"store {only} not found", hint=f"the stores are {', '.join(stores)}")
    return {only: stores[only]}


def _record(plan: Plan) -> dict[str, Any]:
    return {
        "what": "created by threefold recover; run the same command again to continue an unfinished recovery",
        "snapshot": plan.snapshot.id,
        "system_identifier": plan.snapshot.system_identifier,
        "target": str(plan.target),
        "timeline": plan.timeline,
        "wal_end": str(plan.end),
    }

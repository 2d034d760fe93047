"""`threefold recover`: restores a database from the stores, up to a PostgreSQL that takes writes.

A recovery changes nothing in the stores. The DRaaS server that later protects the recovered server claims the next
epoch, which fences the old primary's log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Damaged, NotFound, ThreefoldError, Unavailable
from threefold.kernel.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.progress import Progress
from threefold.postgres.binaries import Binaries
from threefold.postgres.server import Server
from threefold.postgres.timeline import parse_history
from threefold.recover.after_upgrade import check_not_superseded, last_state_command, programs_for, stopped_note
from threefold.recover.connections import Connections
from threefold.recover.destination import Destination, disk_errors, write_durably
from threefold.recover.first_checks import check_first
from threefold.recover.log import LogOpener, OpenLog, open_partial_log, open_quorum_log
from threefold.recover.log_end import check_end
from threefold.recover.log_part import part_for
from threefold.recover.newest_point import find_newest_point, with_newest_point
from threefold.recover.plan import Plan, choose
from threefold.recover.protected_server import ProtectedServer
from threefold.recover.requirements import check_chosen, inspect_features, missing_features
from threefold.recover.restore import restore
from threefold.recover.server_files import ServerFiles
from threefold.recover.start import Promoted, start_and_promote
from threefold.recover.stop_point import StopPoint, cut, find_stop_point, shown
from threefold.recover.targets import Immediate, Latest, Position, RestorePoint, Target, Time
from threefold.recover.timelines import restore_command
from threefold.recover.wal_files import BackgroundWal, isolate_new_tablespaces
from threefold.stores.store import ObjectStore
from threefold.vault.chunk_store import Vault
from threefold.vault.manifest import Manifest, Summary
from threefold.vault.server_record import LogicalSlot, ServerRecord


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

    @property
    def listening(self) -> Mapping[str, str]:
        """The port, addresses and socket folders on which PostgreSQL will listen."""
        sockets = str(self.socket_dir) if self.socket_dir else ""
        own = {"port": str(self.port), "listen_addresses": self.host, "unix_socket_directories": sockets}
        return {**own, **self.settings}

    @property
    def chosen(self) -> Mapping[str, str]:
        """The settings that the caller has chosen."""
        sockets = {"unix_socket_directories": str(self.socket_dir)} if self.socket_dir else {}
        return {**sockets, **self.settings}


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


async def recover(
    *,
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    progress: Progress,
    target: Target,
    into: Path,
    only: str | None = None,
    snapshot: str | None = None,
    tablespaces: Mapping[int, Path] | None = None,
    start: ServerOptions | None = None,
    protected: ProtectedServer | None = None,
    production: bool = False,
    drill: bool = False,
    open_log: LogOpener = open_quorum_log,
) -> RecoveryResult:
    """Recover to ``target`` in a new folder. With ``start``, also start the server and promote it.

    ``only``: read only this store; a note says what that cannot prove. To continue an interrupted recovery, call this
    again with the same ``into``. ``protected``: how to reach the original server. While that works, the result is an
    isolated copy (connections.py), unless ``production`` is set. That of a ``drill`` always is.

    Raises BadInput, Refused, NotFound, Damaged, Unavailable.
    """
    selected = _only(stores, only)
    progress_log = _RecordingProgress(progress, clock)
    check_first(into, start.listening if start else None, start.run_as if start else None)
    connections = Connections.of(protected, clock, progress_log, production=production, drill=drill)
    vault = Vault(selected, keyring, clock, note=progress_log.note)
    work = _Work(vault, stores, progress_log, open_log, into, target, connections, protected)
    try:
        plan, destination, binaries = await work.plan(only, snapshot, start, tablespaces or {})
        fetched = await work.place(plan, destination, start)
    except (Damaged, NotFound) as error:
        raise await work.with_what_can_be_had(error, plan_of=work.chosen) from error
    finally:
        connections.end()

    server, promoted = None, None
    if start and binaries:
        with progress_log.phase("replay"):
            server = _server(start, binaries, destination, clock)
            promoted = await _replay(work, plan, server)
    for slot in work.record.slots if work.record else ():
        progress_log.note(
            f"the logical replication slot {slot.slot_name} is not recovered, because base backups do not contain "
            f"slots; create it again in database {slot.database}, and restart its consumer from the beginning: "
            f"{slot.statement()}"
        )
    destination.mark({**_record(plan), "finished": True, "finished_at": clock.now().isoformat()})
    return RecoveryResult(
        snapshot=plan.snapshot.id,
        target=str(target),
        into=destination.into,
        system_identifier=plan.snapshot.system_identifier,
        major=plan.snapshot.major,
        timeline=work.stop.timeline if work.stop else plan.timeline,
        wal_start=plan.start,
        wal_end=work.stop.end if work.stop else plan.end,
        last_commit=shown(work.stop.last_commit) if work.stop else "",
        promoted=promoted,
        bytes_needed=plan.snapshot.size,
        bytes_fetched=fetched,
        bytes_from=dict(work.vault.reader.bytes_from),
        seconds=progress_log.seconds,
        notes=tuple(progress_log.notes),
        connections=connections,
        slots=work.record.slots if work.record else (),
        server=server,
        plan=plan,
    )


async def _replay(work: _Work, plan: Plan, server: Server) -> Promoted:
    files, stop = work.files, work.stop
    if files is None or stop is None:
        raise ValueError("the files have to be placed before the server is started")
    await files.write_for(server, work.record)
    await asyncio.to_thread(write_durably, files.into / "recovery.signal", "")
    promoted = await start_and_promote(
        server,
        work.vault.clock,
        work.progress_log,
        segment_size=plan.snapshot.segment_size,
        total=stop.end - plan.snapshot.start,
        last_commit=shown(stop.last_commit),
        outgrown=files.raise_limits_if_needed,
    )
    await files.settle(server)
    await work.connections.separate(server)
    return promoted


@dataclass
class _Work:
    """Plans the recovery and places the files before the server starts."""

    vault: Vault
    all_stores: Mapping[str, ObjectStore]
    progress_log: _RecordingProgress
    open_log: LogOpener
    into: Path
    target: Target
    connections: Connections
    protected: ProtectedServer | None = None
    log: OpenLog | None = None
    snapshots: Sequence[Summary] = ()
    chosen: Plan | None = None
    resumed: bool = False
    manifest: Manifest | None = None
    record: ServerRecord | None = None  # of the server from which the snapshot was taken
    stop: StopPoint | None = None
    files: ServerFiles | None = None

    async def plan(
        self, only: str | None, snapshot: str | None, start: ServerOptions | None, tablespaces: Mapping[int, Path]
    ) -> tuple[Plan, Destination, Binaries | None]:
        with self.progress_log.phase("plan"):
            self.progress_log.step("plan", "finding the recovery points", unit="objects")
            catalogue, opened = await asyncio.gather(self.vault.catalogue(), self._open())
            self.snapshots = catalogue.summaries
            for note in catalogue.notes:
                self.progress_log.note(note)
            log = opened if not isinstance(opened, ThreefoldError) else await self._open_damaged(opened)
            self.log = log = await self._part(log, snapshot)
            plan = self.chosen = choose(catalogue.summaries, log.extent, self.target, snapshot=snapshot)
            plan = await self._check_end(plan, log, newest=log is opened)
            if snapshot is None and isinstance(self.target, Latest | Immediate):
                await check_not_superseded(self.all_stores, self.vault.keyring, plan, self.progress_log.note)
            if only is not None:
                self.progress_log.note(_single_store_note(only, log.extent.end))
            if isinstance(self.target, RestorePoint) and snapshot is None and len(catalogue.summaries) > 1:
                self.progress_log.note(
                    f"the position of {self.target} is unknown until the replay, which starts at the oldest usable "
                    f"snapshot, {plan.snapshot.id}; if the restore point is newer, name a later snapshot with "
                    "--snapshot to save time"
                )
            newest_major = max(self.snapshots, key=lambda each: each.part).major
            binaries = programs_for(plan.snapshot, newest_major, start.find_binaries) if start else None
            destination = Destination.of(self.into, plan.snapshot.tablespaces, tablespaces)
            unfinished = destination.check()
            self.manifest = await self.vault.restorable(plan.snapshot.id)
            self.record = self.manifest.server
            if start and binaries:
                await asyncio.to_thread(self._check_needs, binaries, start.settings)
            if not unfinished:
                destination.check_room(
                    destination.space_needed(self.manifest, plan.wal_bytes + plan.snapshot.segment_size)
                )
            self.resumed = destination.claim(_record(plan))
            if self.resumed:
                self.progress_log.note(f"{self.into} contains an unfinished recovery: continuing it")
        return plan, destination, binaries

    async def place(self, plan: Plan, destination: Destination, start: ServerOptions | None) -> int:
        """Write all files, so that the server can be started. Returns the bytes fetched for the snapshot."""
        if self.log is None:
            raise ValueError("the recovery has to be planned before the files are placed")
        async with BackgroundWal(self.log, plan, destination.into) as wal:
            with self.progress_log.phase("restore"):
                fetched = await restore(
                    self.vault,
                    self.manifest or await self.vault.restorable(plan.snapshot.id),
                    destination,
                    self.progress_log,
                    resumed=self.resumed,
                    wal_bytes=plan.wal_bytes + plan.snapshot.segment_size,
                    on_prepared=wal.start,
                )
            with self.progress_log.phase("wal"), disk_errors(self.into):
                await wal.finish(self.progress_log)
        with self.progress_log.phase("wal"), disk_errors(self.into):
            pg_wal = destination.into / "pg_wal"
            histories = self.log.extent.history_files
            history = parse_history(plan.timeline, histories.get(plan.timeline))
            self.stop = await asyncio.to_thread(find_stop_point, pg_wal, plan, history)
            await asyncio.to_thread(cut, pg_wal, plan, self.stop)
            await self.connections.decided()
            if self.connections.isolated:
                await asyncio.to_thread(isolate_new_tablespaces, pg_wal, plan.snapshot.segment_size)
            self.files = ServerFiles(
                destination.into,
                self.progress_log,
                restore_command(snapshot=plan.snapshot.timeline, wanted=self.stop.timeline, known=histories.keys()),
                start.chosen if start else {},
                self.connections,
            )
            if not start:
                self.files.write(self.record)
                write_durably(destination.into / "recovery.signal", "")
        return fetched

    async def _check_end(self, plan: Plan, log: OpenLog, *, newest: bool) -> Plan:
        """``newest``: ``log`` is the part that the leader writes, and is undamaged."""
        report = await self.protected.last_report() if self.protected and newest else None
        if report is not None and report.stopped and isinstance(self.target, Latest):
            self.progress_log.note(stopped_note(report))
        try:
            return await check_end(plan, log, self.snapshots, report, self.vault.clock.now())
        except BadInput as error:
            if newest:
                raise
            hint = f"{last_state_command(plan.snapshot, plan.end)} gives the last state before that time"
            raise BadInput(error.message, hint=hint) from None

    def _check_needs(self, binaries: Binaries, chosen: Mapping[str, str]) -> None:
        """Report missing features of the local PostgreSQL before anything is fetched.

        Raises BadInput for fatal ones.
        """
        check_chosen(binaries, chosen)
        if self.record:
            for sentence in missing_features(self.record, inspect_features(binaries, self.record)):
                self.progress_log.note(sentence)

    async def _open(self) -> OpenLog | ThreefoldError:
        vault = self.vault
        try:
            return await self.open_log(vault.stores, vault.keyring, vault.clock, self.progress_log.note)
        except (Damaged, NotFound, Unavailable) as error:
            return error

    async def _part(self, newest: OpenLog, snapshot: str | None) -> OpenLog:
        """The part of the log that contains the target."""
        part, vault = part_for(self.snapshots, newest.extent, self.target, snapshot=snapshot), self.vault
        if part == newest.extent.part:
            return newest
        self.progress_log.note(f"the recovery point is in an earlier part of the log: part {part}")
        return await self.open_log(vault.stores, vault.keyring, vault.clock, self.progress_log.note, part=part)

    async def _open_damaged(self, why: ThreefoldError) -> OpenLog:
        """The readable part of a damaged log, where it contains the requested point. Raises ``why`` otherwise."""
        vault, target = self.vault, self.target
        log = self.log = await open_partial_log(
            vault.stores, vault.keyring, vault.clock, self.snapshots, self.progress_log.note
        )
        if log is None:
            raise why
        named = isinstance(target, Time | Immediate) or (isinstance(target, Position) and target.lsn <= log.extent.end)
        if not named:
            raise Damaged(why.message, hint=why.hint)
        self.progress_log.note(f"the log is damaged ({why.message}): its readable part ends at {log.extent.end}")
        return log

    async def with_what_can_be_had(self, error: ThreefoldError, *, plan_of: Plan | None) -> ThreefoldError:
        """The error, extended by the newest recoverable point and the command for it."""
        if self.log is None or not self.snapshots:
            return error
        self.progress_log.note(f"{error.message}; searching for the newest recoverable point")
        try:
            point = await find_newest_point(self.vault, self.log, self.snapshots, self.progress_log)
        except ThreefoldError:
            return error
        same = (
            point is not None
            and plan_of is not None
            and (point.snapshot, point.lsn) == (plan_of.snapshot.id, plan_of.end)
        )
        only = next(iter(self.vault.stores)) if len(self.vault.stores) == 1 else ""
        return error if same else with_newest_point(error, point, str(self.into), only=only)


def _server(start: ServerOptions, binaries: Binaries, destination: Destination, clock: Clock) -> Server:
    return Server(
        binaries,
        destination.into,
        start.port,
        start.host,
        run_as=start.run_as,
        clock=clock,
        from_files=True,
        before_exec=start.before_exec,
    )


def _only(stores: Mapping[str, ObjectStore], only: str | None) -> Mapping[str, ObjectStore]:
    if only is None:
        return stores
    if only not in stores:
        raise BadInput(f"store {only} not found", hint=f"the stores are {', '.join(stores)}")
    return {only: stores[only]}


def _single_store_note(only: str, end: Lsn) -> str:
    """The note about a recovery from a single store.

    A store that was behind looks complete by itself. An entry that only this store has may come from a fenced writer.
    """
    return (
        f"only {only} was read. It has the log without a gap up to {end}, and every byte that is used is verified. It "
        f"cannot prove that the log ends there: changes that were confirmed while {only} was behind are only on the "
        "other two stores, and its last changes may never have been confirmed"
    )


def _record(plan: Plan) -> dict[str, Any]:
    return {
        "what": "created by threefold recover; run the same command again to continue an unfinished recovery",
        "snapshot": plan.snapshot.id,
        "system_identifier": plan.snapshot.system_identifier,
        "target": str(plan.target),
        "timeline": plan.timeline,
        "wal_end": str(plan.end),
    }


class _RecordingProgress:
    """Forwards the progress to the caller, collects the notes and measures the phases."""

    def __init__(self, progress: Progress, clock: Clock) -> None:
        self._progress = progress
        self._clock = clock
        self.notes: list[str] = []
        self.seconds: dict[str, float] = {}
        self.step = progress.step
        self.advance = progress.advance

    def note(self, text: str) -> None:
        self.notes.append(text)
        self._progress.note(text)

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        began = self._clock.monotonic()
        try:
            yield
        finally:
            self.seconds[name] = round(self.seconds.get(name, 0.0) + self._clock.monotonic() - began, 3)

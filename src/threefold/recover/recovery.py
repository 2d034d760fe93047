"""`threefold recover`: restores a database from the stores, up to a PostgreSQL that takes writes.

A recovery changes nothing in the stores. The DRaaS server that later protects the recovered server claims the next
epoch, which fences the old primary's log.
"""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.output.progress import Progress
from threefold.postgres.binaries import Binaries, ServerAccount, account
from threefold.postgres.server.copied_sequences import MANUAL_REPAIR
from threefold.postgres.server.process import Server
from threefold.postgres.server.unlogged_sequences import init_forks
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.machine.first_checks import check_first, inaccessible_parent
from threefold.recover.machine.indexes import IndexRebuild
from threefold.recover.placement import Placement
from threefold.recover.plan.recovery_log import LogOpener, only_store, open_quorum_log
from threefold.recover.planning import Planner
from threefold.recover.point.point_search import PointSearch
from threefold.recover.point.verdict import Verdict, verdict_of
from threefold.recover.recording_progress import RecordingProgress
from threefold.recover.replay.completion import Replay, unlock
from threefold.recover.replay.emptied_tables import unnamed
from threefold.recover.replay.open_server import Opening
from threefold.recover.replay.overlap import StartOver
from threefold.recover.replay.private_replay import NO_OUTBOUND
from threefold.recover.replay.start_server import Promoted
from threefold.recover.request import RecoveryRequest, RecoveryResult, StartOptions
from threefold.recover.reuse.old_folder import OldFolder, find_old_folder
from threefold.recover.server_settings.outbound_connections import OutboundConnections
from threefold.recover.server_settings.server_files import ServerFiles
from threefold.recover.wal.stop_point import shown
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault

_REPLAY_LOG: Final = "threefold-replay.log"


@dataclass(frozen=True, slots=True)
class _Folder:
    """Describes the recovered folder. ``server`` and ``promoted`` are set once a server is open on it."""

    replay: Replay
    indexes: IndexRebuild | None
    files: ServerFiles
    owner: ServerAccount | None
    server: Server | None = None
    promoted: Promoted | None = None


async def recover(
    request: RecoveryRequest,
    *,
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    progress: Progress,
    open_log: LogOpener = open_quorum_log,
) -> RecoveryResult:
    """Restore the database from the stores into a folder, up to the request's target, and start it if asked to.

    The replay of a long log begins while the log is being fetched. If the end of the log shows that it began on a wrong
    assumption, a second attempt fetches the whole log first. Raises BadInput, Refused, NotFound, Damaged or
    Unavailable.
    """
    progress_log = RecordingProgress(progress, clock)
    for note in request.notes:
        progress_log.note(note)
    vault = Vault(only_store(stores, request.only), keyring, clock, note=progress_log.note)
    search = PointSearch(
        vault=vault,
        all_stores=stores,
        progress=progress_log,
        open_log=open_log,
        target=request.target,
        protected=request.protected,
        wanted=request.history,
    )
    try:
        async with AsyncExitStack() as tasks:
            return await _recover(request, vault, search, progress_log, tasks, may_overlap=True)
    except StartOver as reason:
        progress_log.note(f"{reason}: the replay begins again, after all of the log is fetched")
    async with AsyncExitStack() as tasks:
        return await _recover(request, vault, search, progress_log, tasks, may_overlap=False)


async def _recover(
    request: RecoveryRequest,
    vault: Vault,
    search: PointSearch,
    progress_log: RecordingProgress,
    tasks: AsyncExitStack,
    *,
    may_overlap: bool,
) -> RecoveryResult:
    """Make one attempt at the recovery: plan it, write the folder, and run the server or leave that to the user.

    ``may_overlap`` allows the replay to begin before the log is fetched; the attempt can then raise StartOver.
    ``tasks`` ends the background work when the attempt is over.
    """
    # Check what needs no store, and begin to find out whether the old server still works.
    old = find_old_folder(request.into, request.tablespaces, reuse=request.reuse)
    _check_folder_and_addresses(request, old)
    connections = _begin_deciding_connections(request, vault.clock, progress_log)
    tasks.callback(connections.end)

    # Choose the snapshot and the log, and write them into the folder.
    try:
        planner = Planner(
            request=request,
            vault=vault,
            search=search,
            progress=progress_log,
            connections=connections,
            old=old,
            tasks=tasks,
        )
        with progress_log.phase("plan"):
            planned = await planner.plan(may_overlap=may_overlap)
        work = Placement(
            request=request,
            planned=planned,
            vault=vault,
            search=search,
            progress=progress_log,
            connections=connections,
            tasks=tasks,
        )
        fetched, replay = await work.place()
        # With a `rest` of the log, this is decided when that has been fetched.
        indexes = None if work.rest else await work.index_rebuild(planned.plan, replay)
    except (Damaged, NotFound) as error:
        raise await search.with_newest_point(error, request.into) from error

    # Replay the log and open the server, or leave that to the user.
    done = await _complete(work, replay, indexes)
    _note_lost_slots(work)

    # Say whether commits are lost, and mark the folder as finished.
    stop = done.replay.stop
    verdict = verdict_of(
        planned.plan, stop, search.report, progress_log.notes, has_limit=search.has_limit, is_copy=connections.isolated
    )
    work.finish(stop, verdict, done.indexes)
    return _result(work, done, fetched, verdict)


def _check_folder_and_addresses(request: RecoveryRequest, old: OldFolder | None) -> None:
    """Refuse a target folder, a user or an address that the recovery could not use. Raises BadInput or Refused."""
    may_be_replaced = old is not None and old.is_intact
    if request.start:
        check_first(request.into, request.start.listening, request.start.run_as, checked=may_be_replaced)
    else:
        check_first(request.into, None, checked=may_be_replaced)


def _begin_deciding_connections(request: RecoveryRequest, clock: Clock, progress: Progress) -> OutboundConnections:
    """Begin to decide whether the recovered server takes the old one's place, or is an isolated copy."""
    connections = OutboundConnections.of(
        request.protected,
        clock,
        progress,
        production=request.production,
        drill=request.drill,
        isolated=request.isolated,
        looks_back=request.looks_back,
    )
    connections.last_check = request.last_check
    return connections


async def _complete(work: Placement, replay: Replay, indexes: IndexRebuild | None) -> _Folder:
    """Write the server's settings, and open the server if the request asks for that.

    After a failure before the target is reached, no server can start on the folder.
    """
    start = work.request.start
    binaries = work.planned.binaries
    destination = replay.destination
    owner = account(start.run_as) if start else _later_user()
    server = _server(start, binaries, destination, work.vault.clock) if start and binaries else None
    placed = _Folder(replay, indexes, work.server_files(replay), owner)
    try:
        if work.rest is None:  # otherwise the fetch may still fail, and `Placement` makes this call after it
            work.before_opening(work.planned.plan, replay)
        if server:
            return await _open(work, placed, server)
        await _leave_to_user(work, placed)
    except BaseException:
        if (destination.into / "recovery.signal").exists():  # PostgreSQL removes it when it has reached the target
            destination.withhold()
        raise
    return placed


async def _open(work: Placement, placed: _Folder, server: Server) -> _Folder:
    """Let ``server`` replay the log, and open it for clients."""
    opening = Opening(
        server=server,
        plan=work.planned.plan,
        replay=placed.replay,
        files=placed.files,
        connections=work.connections,
        clock=work.vault.clock,
        progress=work.progress,
        indexes=placed.indexes,
        selected=work.planned.selected,
        rest=work.rest,
        drill=work.request.drill,
        accepted=work.request.accepted,
    )
    with work.progress.phase("replay"):
        promoted = await opening.run(work.record)
    # A replay that began early knows its end and its indexes only now.
    return replace(placed, replay=opening.replay, indexes=opening.indexes, server=server, promoted=promoted)


def _note_lost_slots(work: Placement) -> None:
    """Tell the user how to create each logical replication slot of the old server again."""
    if work.record is None:
        return
    for slot in work.record.slots:
        work.progress.note(
            f"the logical replication slot {slot.slot_name} is not recovered, because base backups do not contain "
            f"slots; create it again in database {slot.database}, and restart its consumer from the beginning: "
            f"{slot.statement()}"
        )


def _result(work: Placement, done: _Folder, fetched: int, verdict: Verdict) -> RecoveryResult:
    """Describe the finished recovery for the caller. ``fetched`` is the number of the snapshot's bytes fetched."""
    plan = work.planned.plan
    selected = work.planned.selected
    stop = done.replay.stop
    return RecoveryResult(
        snapshot=plan.snapshot.id,
        target=str(work.request.target),
        into=work.planned.destination.into,
        system_identifier=plan.snapshot.system_identifier,
        major=plan.snapshot.major,
        timeline=stop.timeline,
        wal_start=plan.start,
        wal_end=stop.end,
        last_commit=shown(stop.last_commit),
        promoted=done.promoted,
        bytes_needed=plan.snapshot.size,
        bytes_fetched=fetched,
        bytes_from=dict(work.vault.reader.bytes_from),
        seconds=work.progress.seconds,
        notes=tuple(work.progress.notes),
        connections=work.connections,
        slots=work.record.slots if work.record else (),
        server=None if done.files.for_patroni else done.server,
        plan=plan,
        owner=done.owner.name if done.owner else "root",
        tablespaces=done.replay.tablespaces,
        moment=work.moment(plan, stop),
        manager=done.files.manager,
        databases_left_out=selected.dropped if selected else (),
        indexes=done.indexes,
        verdict=verdict,
    )


def _later_user() -> ServerAccount | None:
    """Return the account that should own the files of a recovery whose server is started later.

    Returns None for root on a machine where the choice would be ``nobody``, because other programs share that account.
    """
    user = account()
    return None if os.geteuid() == 0 and user.name == "nobody" else user


async def _leave_to_user(work: Placement, placed: _Folder) -> None:
    """Complete the folder of a recovery that starts no server, so that the user can start PostgreSQL on it.

    This writes the settings, gives the files to their owner, and notes the commands that the user still has to run.
    """
    destination = placed.replay.destination
    with disk_errors(destination.into):
        if binaries := work.planned.binaries:
            await placed.files.write_for_user(Server(binaries, destination.into, 0), work.record)
        else:
            placed.files.write(work.record)
        if placed.owner:
            await asyncio.to_thread(destination.hand_over, placed.owner)
        unlock(destination)
    _note_missing_access(destination, placed.owner, work.progress)
    if any(init_forks(destination.into)):
        work.progress.note(unnamed(work.request.accepted))
    if placed.replay.creates_database:
        work.progress.note(
            "the log creates a database. If that is a copy of another one, its sequences may be behind its "
            f"rows: recover with --start, or {MANUAL_REPAIR}"
        )


def _note_missing_access(destination: Destination, owner: ServerAccount | None, progress: Progress) -> None:
    """Tell the user which commands give PostgreSQL's user access to the folders, if any is needed."""
    if owner is None:
        folders = shlex.join(map(str, destination.roots()))
        progress.note(f"this machine has no user postgres yet; before the start: chown -R postgres: {folders}")
        return
    parents = [inaccessible_parent(owner, root) for root in destination.roots()]
    for closed in dict.fromkeys(parents):  # several folders can be below the same one
        if closed:
            progress.note(f"the user {owner.name} has no access to {closed}; before the start: chmod o+x {closed}")


def _server(start: StartOptions, binaries: Binaries, destination: Destination, clock: Clock) -> Server:
    """Create the `Server` object for the recovered folder, without starting PostgreSQL."""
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
        # For Patroni, the log is inside the data folder, because its parent may be read-only.
        log_file=destination.into / _REPLAY_LOG if start.for_patroni else None,
        before_exec=start.before_exec,
    )

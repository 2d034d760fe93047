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
from typing import Final

from threefold.engine.recover.folder.destination import Destination
from threefold.engine.recover.folder.marker import SavedVerdict, read_marker
from threefold.engine.recover.folder.writing import disk_errors
from threefold.engine.recover.machine.first_checks import check_first, inaccessible_parent
from threefold.engine.recover.placement import Placement
from threefold.engine.recover.plan.log import LogOpener, only_store, open_quorum_log
from threefold.engine.recover.plan.targets import Pinned
from threefold.engine.recover.point.point_search import PointSearch
from threefold.engine.recover.point.verdict import verdict_of
from threefold.engine.recover.recording_progress import RecordingProgress
from threefold.engine.recover.replay.completion import (
    unlock,
)
from threefold.engine.recover.replay.opening import Opening
from threefold.engine.recover.replay.overlap import StartOver
from threefold.engine.recover.replay.private_replay import NO_OUTBOUND
from threefold.engine.recover.request import RecoveryRequest, RecoveryResult, ServerOptions
from threefold.engine.recover.reuse.old_folder import find_old_folder
from threefold.engine.recover.settings.connections import Connections
from threefold.engine.recover.settings.server_files import ServerFiles
from threefold.engine.recover.wal.stop_point import shown
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.output.progress import Progress
from threefold.postgres.binaries import Account, Binaries, account
from threefold.postgres.server.copied_sequences import MANUAL_REPAIR
from threefold.postgres.server.process import Server
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault

_REPLAY_LOG: Final = "threefold-replay.log"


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
    vault = Vault(only_store(stores, request.only), keyring, clock, note=progress_log.note)
    search = PointSearch(vault, stores, progress_log, open_log, request.target, request.protected, request.history)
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
    target, into, start, protected, clock = request.target, request.into, request.start, request.protected, vault.clock
    old = find_old_folder(into, request.tablespaces, reuse=request.reuse)
    check_first(
        into, start.listening if start else None, start.run_as if start else None, checked=bool(old and old.control)
    )
    connections = Connections.of(
        protected,
        clock,
        progress_log,
        production=request.production,
        drill=request.drill,
        isolated=request.isolated,
        pinned=isinstance(target, Pinned),
    )
    connections.last_check = request.last_check
    work = Placement(vault, search, progress_log, into, connections, old, tasks, may_overlap)
    tasks.callback(work.end)
    try:
        plan, destination, binaries = await work.plan(request)
        fetched, replay = await work.place(request, plan, destination)
        indexes = None if work.rest else await work.index_rebuild(request, plan, replay)
    except (Damaged, NotFound) as error:
        raise await search.with_newest_point(error, into) from error

    destination, owner = replay.destination, account(start.run_as) if start else _later_user()
    server = _server(start, binaries, destination, clock) if start and binaries else None
    files = work.server_files(plan, replay, start)
    try:
        if work.rest is None:  # otherwise the fetch may still fail, and `Placement` makes this call after it
            work.before_opening(request, plan, replay)
        if server:
            opening = Opening(
                server,
                plan,
                replay,
                files,
                connections,
                clock,
                progress_log,
                indexes,
                work.selected,
                work.rest,
                request.drill,
            )
            with progress_log.phase("replay"):
                promoted = await opening.run(work.record)
            replay, indexes = opening.replay, opening.indexes
        else:
            promoted = None
            await _leave_to_user(work, destination, files, binaries, owner)
            if replay.creates_database:
                progress_log.note(
                    "the log creates a database. If that is a copy of another one, its sequences may be behind its "
                    f"rows: recover with --start, or {MANUAL_REPAIR}"
                )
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
    stop, moment = replay.stop, work.moment(plan, replay.stop)
    verdict = verdict_of(
        plan, stop, search.report, progress_log.notes, has_limit=search.has_limit, is_copy=connections.isolated
    )
    preparation = work.prepared()
    marker = preparation.marker
    marker.reused = None
    marker.isolated = connections.isolated
    marker.verdict = SavedVerdict(as_of=verdict.as_of, loss=verdict.loss, is_warning=verdict.is_warning)
    if request.files:
        marker.files = work.pending_files(request, plan, stop)
        marker.index_warnings = indexes.warnings() if indexes else []
        unfinished = read_marker(destination.into)
        marker.replay_end = unfinished.replay_end  # for reuse/outdated.py
        marker.segment_size = unfinished.segment_size
    preparation.finish(clock.now())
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
        verdict=verdict,
    )


def _later_user() -> Account | None:
    """Return the account that should own the files of a recovery whose server is started later.

    Returns None for root on a machine where the choice would be ``nobody``, because other programs share that account.
    """
    user = account()
    return None if os.geteuid() == 0 and user.name == "nobody" else user


async def _leave_to_user(
    work: Placement, destination: Destination, files: ServerFiles, binaries: Binaries | None, owner: Account | None
) -> None:
    """Complete the folder of a recovery that starts no server, so that the user can start PostgreSQL on it.

    This writes the settings, gives the files to ``owner``, and notes the commands that the user still has to run.
    """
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


def _server(start: ServerOptions, binaries: Binaries, destination: Destination, clock: Clock) -> Server:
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

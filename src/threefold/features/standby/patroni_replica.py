"""Creates a replica for Patroni from the stores: the newest snapshot, and the log up to its end.

The folder is like the result of pg_basebackup: it has the primary's settings and tablespace paths, and no setting of
Threefold. Patroni starts it. The server that it is cloned from only answers whether it continues the log, which costs a
few pages of WAL. It is asked before the restore, so that Patroni soon tries its next method, and again after it.

No server can start on the folder until it is complete and has standby.signal (recover/folder/destination.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from threefold.features.standby.standby_restore import CopyDeps
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, NotFound, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.server_errors import MissingFile
from threefold.postgres.wal.layout import PAGE_BYTES, segment_no, segment_start
from threefold.postgres.wal.tablespace_records import same_but_for_tablespaces
from threefold.postgres.wal.timeline import History, begins_at, parse_history
from threefold.protect.leader.continuity import NewPart, continuation, history_mismatch, wal_diverged, wal_removed
from threefold.protect.leader.log_comparison import wal_of_primary
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import Marker
from threefold.recover.machine.machine_check import MachineCheck
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.plan.replay_plan import ReplayPlan, choose
from threefold.recover.plan.targets import Latest
from threefold.recover.postgresql_conf import PATRONI_CACHE
from threefold.recover.replay.completion import prepare_replay, unlock
from threefold.recover.server_settings.configure import write_files
from threefold.recover.server_settings.recorded_settings import record_at
from threefold.recover.snapshot.preparation import Preparation
from threefold.recover.wal.wal_files import BackgroundWal
from threefold.recover.wal.wal_scan import between, created_tablespaces
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest, Tablespace
from threefold.storage.vault.server_record import ServerRecord

_COMPARED_BYTES: Final = 8 * PAGE_BYTES
_FALLBACK: Final = "Patroni tries the next of its create_replica_methods"


async def make_replica(deps: CopyDeps, into: Path, *, source: str, wal_dir: Path | None = None) -> ReplayPlan:
    """Create the data folder of a new Patroni replica from the newest snapshot and the log, and return the plan.

    ``source`` is the connection string of the server that Patroni would copy. Raises Refused if that server does not
    continue the log, and NotFound, Unavailable, Damaged or BadInput.
    """
    progress = deps.progress
    vault = Vault(deps.stores, deps.keyring, deps.clock, note=progress.note)
    progress.step("plan", "finding the newest snapshot", unit="objects")
    log = await _continued_log(deps, source)
    plan = choose((await vault.catalogue()).summaries, log.extent, Latest())
    snapshot = plan.snapshot
    manifest = await vault.restorable(snapshot.id)
    # The replica gets the indexes of the present leader, which may have rebuilt them since the snapshot.
    leader = await record_at(vault, manifest, NoProgress(), history=_history(log), target=Latest(), end=log.extent.end)
    await _check_machine(deps, snapshot.major, leader)
    destination = Destination.of(into, snapshot.tablespaces, _same_paths(snapshot.tablespaces), wal_dir)
    marker = Marker(
        what="a replica for Patroni, created by threefold standby",
        snapshot=snapshot.id,
        system_identifier=snapshot.system_identifier,
    )
    preparation = Preparation(destination, marker, wal_bytes=plan.wal_bytes + snapshot.segment_size)
    preparation.claim()
    await preparation.restore(vault, manifest, progress)

    # A restore can take hours, in which the primary may remove the WAL that followed the log.
    log = await _continued_log(deps, source)
    plan = choose([snapshot], log.extent, Latest())
    with disk_errors(into):
        await _place_log(deps, log, plan, destination)
        await _write_settings(deps, vault, manifest, log, destination.into)
        (destination.into / "recovery.signal").replace(destination.into / "standby.signal")
        unlock(destination)
        preparation.finish(deps.clock.now())
    return plan


async def _check_machine(deps: CopyDeps, major: int, record: ServerRecord | None) -> None:
    """Raise Refused if this node sorts text differently than the server in ``record``.

    Patroni promotes the node without Threefold, so nothing would rebuild its indexes.
    """
    try:
        check = MachineCheck(deps.find_binaries(major), deps.progress, tolerates=True)
    except (NotFound, BadInput) as error:  # Patroni may have programs that Threefold does not find
        deps.progress.note(f"this node's locales and extensions are not checked: {error.message}")
        return
    await check.add(record)
    if differences := await check.differences():
        raise Refused(
            f"{'; '.join(differences)}, so a replica here would miss rows, and need a REINDEX after its promotion",
            hint="give this node the leader's operating system or image; every other method to create it has the same "
            "fault",
        )


async def _place_log(deps: CopyDeps, log: OpenLog, plan: ReplayPlan, destination: Destination) -> None:
    """Write the log into the replica's pg_wal, link the tablespaces that it creates, and prepare the replay."""
    async with BackgroundWal(log, plan, destination.into) as wal:
        found = await wal.finish(deps.progress)
    created = created_tablespaces(between(found, plan.snapshot.start, plan.end))
    extended = await asyncio.to_thread(destination.extended, created, _same_paths(created))
    await prepare_replay(extended, plan, log, found, deps.progress)


async def _write_settings(deps: CopyDeps, vault: Vault, manifest: Manifest, log: OpenLog, into: Path) -> None:
    """Give the replica's files the primary's newest settings and rules, and delete Patroni's cached configuration."""
    history, end = _history(log), log.extent.end
    server = await record_at(vault, manifest, deps.progress, history=history, target=Latest(), end=end)
    write_files(into, deps.progress, server)
    (into / PATRONI_CACHE).unlink(missing_ok=True)  # it is as old as the snapshot


def _same_paths(tablespaces: Iterable[Tablespace]) -> dict[int, Path]:
    """Map the OID of each tablespace to the path that it has on the primary, which a replica uses too."""
    return {each.oid: Path(each.location) for each in tablespaces}


def _history(log: OpenLog) -> History:
    """Return the history of the log's newest timeline."""
    return parse_history(log.extent.timeline, log.extent.history_files.get(log.extent.timeline))


async def _continued_log(deps: CopyDeps, source: str) -> OpenLog:
    """Open the log, and check that a replica made from it could go on streaming from the server ``source``.

    Raises Refused unless that server continues the log. The log is read first, so a primary that writes it has flushed
    all of it.
    """
    log = await deps.log()
    extent = log.extent
    async with await ReplicationLink.connect(source, application_name="threefold look", clock=deps.clock) as link:
        server = await link.identify()
        history = parse_history(server.timeline, await link.timeline_history(server.timeline))
    if server.system_id != extent.system_identifier:
        raise Refused(
            f"the stores hold another database: their system identifier is {extent.system_identifier}, the cluster's "
            f"is {server.system_id}",
            hint=f"{_FALLBACK}; check the settings file that --config names",
        )
    found = history_mismatch(extent.timeline, _history(log), history) or continuation(
        extent.timeline, extent.end, flushed=server.flushed, history=history, whole_record_from=lambda at: at
    )
    obstacle = found if isinstance(found, NewPart) else await _difference(log, source, deps.clock)
    if obstacle:
        raise Refused(
            f"a replica from the stores could not follow this cluster: {obstacle.reason}",
            hint=f"{_FALLBACK}; `threefold status` shows whether the cluster is protected",
        )
    return log


async def _difference(log: OpenLog, source: str, clock: Clock) -> NewPart | None:
    """Compare the last pages of the log with the WAL of the server ``source``, where the replica starts to stream.

    Returns None if they are equal, or else the obstacle: the server's WAL differs, or was removed.
    """
    extent, size = log.extent, log.extent.segment_size
    segment = segment_start(segment_no(extent.end - 1, size), size)
    begin = Lsn(max(extent.end - _COMPARED_BYTES, segment, extent.start, begins_at(_history(log))))
    if begin >= extent.end:
        return None
    logged = b"".join([data async for _, _, data in log.read(begin, extent.end)])
    try:
        sent = await wal_of_primary(source, clock, begin, extent.end, extent.timeline)
    except MissingFile:
        return wal_removed(begin)
    return None if same_but_for_tablespaces(sent, logged, start=begin, segment_size=size) else wal_diverged(extent.end)

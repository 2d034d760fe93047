"""Restores the data folder of a warm standby, into an empty folder or over an existing database.

In both cases the newest snapshot is written into the folder, and only the chunks that differ are fetched
(recover/snapshot/snapshot_restore.py). The folder of a former primary has nearly all chunks already, so rebuilding it
costs only the changes.

An interrupted call is continued by the next one. The marker file is written first, and the folder has no control file
until it is complete and has standby.signal, so that no server can start on a mixture of files, or as a primary.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from threefold.features.standby.differences import Notes, own_settings
from threefold.features.standby.machine_fit import first_needs
from threefold.features.standby.standby_rules import max_ahead_bytes, standby_overrides
from threefold.features.standby.standby_tablespaces import delete_unused, folders_for
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused, TooFewStores
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.postgres.binaries import Binaries, major_of
from threefold.postgres.server.control import read_control
from threefold.postgres.server.data_folders import set_writable
from threefold.postgres.wal.timeline import parse_history
from threefold.recover import conf_overrides
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import Marker, read_marker
from threefold.recover.machine.machine_check import MachineCheck
from threefold.recover.plan.recovery_log import LogExtent, LogOpener, OpenLog, open_fenced_log, open_log_quickly
from threefold.recover.plan.replay_plan import choose, segment_begin
from threefold.recover.plan.targets import Latest
from threefold.recover.point.point_search import PointSearch
from threefold.recover.reuse.old_folder import check_last_commit
from threefold.recover.server_settings.configure import configure
from threefold.recover.server_settings.recorded_settings import record_at
from threefold.recover.snapshot.preparation import Preparation
from threefold.recover.wal.uncommitted import move_warnings
from threefold.recover.wal.wal_files import place_wal
from threefold.recover.wal.wal_scan import between
from threefold.storage.quorum.declarations import list_declarations
from threefold.storage.quorum.recovery_reader import Extent
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.server_record import ServerRecord


@dataclass(frozen=True, slots=True)
class PreparedStandby:
    """Says how `Standby.prepare` has obtained the standby: ``how`` is ``kept``, ``restored`` or ``rebuilt``.

    ``bytes_needed`` and ``bytes_fetched`` count the snapshot's files. ``why`` is the reason why a former primary was
    rebuilt.
    """

    how: str
    snapshot: str = ""
    bytes_needed: int = 0
    bytes_fetched: int = 0
    why: str = ""


@dataclass(frozen=True, slots=True)
class CopyDeps:
    """The components with which a standby is made and fed from the stores.

    ``had_period`` says that the guard of this host has a period that the stores may not know. ``accepts_loss`` allows a
    rebuild to destroy commits that a guard confirmed.
    """

    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    clock: Clock
    progress: Progress
    find_binaries: Callable[[int], Binaries]
    open_log: LogOpener = open_log_quickly
    had_period: bool = False
    accepts_loss: bool = False

    async def log(self, fenced: Extent | None = None) -> OpenLog:
        """Open the log in the stores for reading.

        ``fenced`` is the extent that a take-over has just left; with it, the log's end is not searched again.
        """
        if fenced is not None:
            return await open_fenced_log(self.stores, self.keyring, self.clock, self.progress.note, fenced)
        return await self.open_log(self.stores, self.keyring, self.clock, self.progress.note)


async def make_copy(deps: CopyDeps, into: Path, *, rebuild: bool) -> PreparedStandby:
    """Restore the newest snapshot into ``into``, as a standby that follows no primary yet.

    No server may run on the folder. ``rebuild`` replaces the database that it has. Raises Refused for another system's
    database, or if a guard may have confirmed commits that only this folder has. Raises NotFound if the stores have no
    usable snapshot, and Damaged, Unavailable or BadInput.
    """
    progress = deps.progress
    vault = Vault(deps.stores, deps.keyring, deps.clock, note=progress.note)
    progress.step("plan", "finding the newest snapshot", unit="objects")
    catalogue, log = await asyncio.gather(
        vault.catalogue(), deps.open_log(deps.stores, deps.keyring, deps.clock, progress.note)
    )
    for note in catalogue.notes:
        progress.note(note)
    plan = choose(catalogue.summaries, log.extent, Latest())
    snapshot = plan.snapshot
    binaries = deps.find_binaries(snapshot.major)  # raises before anything is changed
    manifest = await vault.restorable(snapshot.id)
    await MachineCheck(binaries, progress, tolerates=True).add(manifest.server)
    if rebuild:
        await _require_same_system(deps, into, log.extent)
    folders = folders_for(into, [each.oid for each in snapshot.tablespaces])
    destination = Destination.of(into, snapshot.tablespaces, folders)
    was_primary = rebuild and not (into / "standby.signal").exists()
    before = read_marker(into)
    if was_primary and not (before.standby and before.is_unfinished):
        await _check_guarded_commits(
            deps,
            into,
            PointSearch(vault, deps.stores, progress, deps.open_log, Latest(), snapshots=catalogue.summaries),
            log,
        )
    # The rest of the log follows during the replay, because it may be larger than the disk.
    size = snapshot.segment_size
    begin = segment_begin(snapshot)
    end = min(log.extent.end, Lsn((snapshot.stop // size + 1) * size + max_ahead_bytes(size)))

    marker = Marker(
        what="a warm standby, created by threefold standby; an unfinished one is continued automatically",
        standby=True,
        snapshot=snapshot.id,
        system_identifier=snapshot.system_identifier,
        part=snapshot.part,
        own_settings=own_settings(into) if was_primary else before.own_settings,
    )
    preparation = Preparation(destination, marker, wal_bytes=end - begin + size, rebuild=rebuild)
    preparation.claim()
    if preparation.resumed:
        with disk_errors(into):
            set_writable(into, writable=True)
            delete_unused(into, folders.values())
    fetched = await preparation.restore(vault, manifest, progress)
    notes, extent = Notes(progress), log.extent
    history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
    server = await record_at(vault, manifest, progress, history=history, target=Latest(), end=extent.end)
    with disk_errors(into):
        found = await place_wal(log, snapshot, into, progress, end=end)
        for warning in move_warnings(between(found, snapshot.start, snapshot.stop), snapshot.stop):
            progress.note(warning)
        settings = standby_overrides({}, size, follow="")
        configure(
            into,
            lambda text: conf_overrides.with_standby(text, settings),
            notes,
            signal="standby.signal",
            server=server,
        )
        destination.release()
        marker.notes = notes.texts
        marker.recorded = server is not None
        marker.settings = server.document if server else ""
        marker.machine = first_needs(manifest.server, server)
        marker.snapshot_timeline = snapshot.timeline
        marker.adapted = False
        preparation.finish(deps.clock.now())
    return PreparedStandby("rebuilt" if rebuild else "restored", snapshot.id, snapshot.size, fetched)


async def _check_guarded_commits(deps: CopyDeps, into: Path, search: PointSearch, log: OpenLog) -> None:
    """Refuse to rebuild a former primary that has commits which the log lacks, if a guard may have confirmed them.

    Without a guard, no client has received an answer for such commits. Raises Refused, or Unavailable if too few stores
    answer.
    """
    declared = await (await list_declarations(deps.stores, deps.keyring)).completed()
    if not declared.complete:
        raise TooFewStores("too few stores answer to know whether a guard has confirmed saves")
    if declared.had_guard or deps.had_period:
        try:
            await check_last_commit(into, search, log, accept_loss=deps.accepts_loss)
        except Refused as error:
            raise Refused(
                f"{error.message}, and the guard may have confirmed it",
                hint=f"copy {into} if you need its last saves, then run `threefold standby` with --rebuild "
                "--accept-loss; nothing was changed",
            ) from None


async def newest_record(deps: CopyDeps) -> ServerRecord | None:
    """Read the primary's configuration as the newest snapshot recorded it; return None if there is none."""
    vault = Vault(deps.stores, deps.keyring, deps.clock, note=deps.progress.note)
    summaries = sorted((await vault.catalogue()).summaries, key=lambda each: each.started)
    return (await vault.restorable(summaries[-1].id)).server if summaries else None


async def _require_same_system(deps: CopyDeps, into: Path, extent: LogExtent) -> None:
    """Raise Refused unless the database in ``into`` is the one that the log belongs to.

    The same database from before an upgrade of PostgreSQL counts too.
    """
    major = major_of(into)
    if major is None:
        raise Refused(
            f"cannot identify the database in {into}: its PG_VERSION is missing or damaged",
            hint="if you do not need its files, delete the folder and run this again",
        )
    control, expected = await read_control(deps.find_binaries(major), into), extent.system_identifier
    if control.system_identifier != expected and control.system_identifier not in extent.systems:
        raise Refused(
            f"{into} contains database system {control.system_identifier}, but the log belongs to {expected}",
            hint="name another folder for the standby; nothing was changed",
        )

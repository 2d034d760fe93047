"""Takes a snapshot: streams a base backup of the primary, or of a standby, into the vault.

Nothing is written to the local disk. The tar streams are split into files and the files into chunks. Threads hash
and compress the chunks. Chunks that the vault lacks are encrypted into packs, which are uploaded to all three stores
while the next pack fills. kernel/machine/snapshot_memory.py bounds the chunks in work and the packs in flight.
A slow store does not delay the snapshot (vault/uploads.py). snapshot_packer.py limits its rate.

Where it can, the server sends only the blocks that changed since an earlier snapshot (parent.py). The manifest
names every chunk of the database all the same (changed_blocks.py), so it does not depend on that snapshot.

The order of the steps makes the snapshot safe:

1. The received files are compared with PostgreSQL's backup manifest.
2. Every pack is on two stores.
3. The WAL up to the stop LSN is settled. Without it the files cannot be recovered.
4. No page is damaged (page_check.py).
5. Our manifest is written. It is withdrawn if a prune is deleting something that it names (vault/delete_intents.py).

An attempt that fails earlier leaves packs behind. The next attempt finds their chunks and does not send them again.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.machine.malloc import return_free_pages
from threefold.kernel.machine.snapshot_memory import PACKS_IN_FLIGHT
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.progress import Progress
from threefold.kernel.postgres_versions import require_known
from threefold.postgres.replication.base_backup import BackupEnded, BackupEvent, BackupStarted, FailedFile
from threefold.postgres.replication.connection import SystemIdentity
from threefold.postgres.replication.stream_messages import (
    ArchiveData,
    ArchiveStarted,
    BackupProgress,
    ManifestData,
    ManifestStarted,
)
from threefold.postgres.wal.layout import parse_size
from threefold.protect.reports.lost_data import DATABASE, read_integrity
from threefold.protect.snapshot.backup_manifest import ReceivedFile, check_received
from threefold.protect.snapshot.changed_blocks import ChangedBlocks
from threefold.protect.snapshot.damaged_pages import ServerDamage, record_damage, with_relations
from threefold.protect.snapshot.page_check import PageCheck
from threefold.protect.snapshot.parent import Incremental, NoParent, Parent, choose_parent
from threefold.protect.snapshot.server_configuration import completed
from threefold.protect.snapshot.server_link import ServerLink, ViaStandby, refuse_omitted_tablespaces, standby_errors
from threefold.protect.snapshot.snapshot_packer import SnapshotPace, SnapshotPacker
from threefold.protect.snapshot.tar import TarReader
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.chunker import CHUNK_BYTES
from threefold.storage.vault.delete_intents import NeededLog
from threefold.storage.vault.manifest import DamagedFile, Manifest, Summary, Tablespace, new_snapshot_id
from threefold.storage.vault.pack import ChunkLocation
from threefold.storage.vault.patches import BLOCK_BYTES
from threefold.storage.vault.revisions import original
from threefold.storage.vault.server_record import ServerRecord
from threefold.storage.vault.uploads import Uploads

# Reused packs are checked at the start and after step 5. Safety rests on the second check. A longer snapshot also
# checks them before step 5, so that a manifest rarely has to be withdrawn.
_RECHECK_AFTER_S: Final = 5.0
_FULL_ON_REQUEST: Final = NoParent("it was requested")


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A completed snapshot."""

    summary: Summary
    seconds: float
    sent: int  # bytes of new packs and of the manifest, for each store
    chunks: int
    chunks_reused: int
    missing: Mapping[str, Sequence[str]]  # store → keys that it lacks and the other two have
    read: int  # bytes that the server sent
    parent: str | None  # the snapshot since which only the changes were read
    full_reason: str | None  # otherwise, why the whole database was read
    slowed_s: float = 0.0  # how long uploads were limited because the uplink was full


async def take_snapshot(  # noqa: PLR0913 - options with defaults, given by name
    link: ServerLink,
    vault: Vault,
    *,
    settled: Callable[[Lsn], Awaitable[int | None]],
    needed_log: Callable[[Lsn, Lsn], Awaitable[NeededLog]],
    clock: Clock,
    progress: Progress,
    server: Callable[[], Awaitable[ServerRecord]] | None = None,
    incremental: Incremental | None = None,
    dsn: str = "",
    allow_damaged_pages: bool = False,
    pace: SnapshotPace | None = None,
    max_memory: int | None = None,
    download_rate: int = 0,
) -> SnapshotInfo:
    """Take a base backup from the server at ``link``, store it in the vault, and return what was stored.

    - ``settled(lsn)`` waits until the WAL below ``lsn`` is on a quorum, and returns the part of the log that holds it.
    - ``needed_log(start, stop)`` returns the log that the base backup between them needs (needed_log.py).
    - ``server`` asks the primary for what a base backup does not contain (server_configuration.py).
    - Without ``incremental``, the whole database is read.
    - ``dsn`` names the server that is read, which is asked for its tablespaces and the names of damaged tables.
    - ``max_memory`` limits the memory of the process, in bytes. A database that needs more is refused.
    - ``download_rate`` is recorded in the summary, where the estimate of a recovery finds it on any machine.

    Raises Unavailable if fewer than two stores accept the snapshot, or if something that it needs is being deleted or
    cannot be checked. Raises Damaged if the received data differs from what the server sent. Raises Refused if the
    server would omit a tablespace, or has damaged pages that are not allowed. The summary lists allowed ones.
    """
    began = clock.monotonic()
    started = clock.now()
    pace = pace or SnapshotPace(clock)
    snapshot = new_snapshot_id(started, clock.new_id())
    facts = await _read_facts(link)
    record = await _recorded(server, progress) if server else None

    progress.step("snapshot-known", "looking up what the stores already hold", unit="chunks")
    known = await _reusable_chunks(vault)
    parent: Parent | NoParent = _FULL_ON_REQUEST
    if incremental:
        parent = await choose_parent(link.show, facts.identity, vault, known, incremental)
    await refuse_omitted_tablespaces(dsn, facts.major, progress)

    # Steps 1 and 2: the files are received and checked, and every pack reaches two stores.
    async with Uploads(vault.stores, clock, in_memory=PACKS_IN_FLIGHT) as uploads:
        with SnapshotPacker(vault, known, uploads, pace, max_memory) as intake:
            backup = await _start(link, f"threefold {snapshot}", parent, progress)
            ended = await backup.receive(intake, pace, progress)
            stopped = await link.now()  # every commit before the stop LSN has this time or an earlier one
            await intake.finish()
        return_free_pages()  # the servers need memory now: the end of a base backup completes a segment of the log
        backup.check(intake)
        progress.step("snapshot-settle", "waiting for the copies and for the WAL that belongs to them", unit="objects")
        await pace.finish(uploads)
    return_free_pages()  # the manifest consists of small objects, which cannot reuse the buffers

    summary = Summary(
        id=snapshot,
        label=backup.label,
        system_identifier=facts.identity.system_id,
        major=facts.major,
        segment_size=facts.segment_size,
        timeline=backup.started.timeline,
        start=backup.started.lsn,
        stop=ended.lsn,
        started=started,
        stopped=stopped,
        size=sum(file.size for file in intake.files),
        files=len(intake.files),
        tablespaces=backup.tablespaces(),
    )
    manifest = backup.manifest(summary, intake)
    reused = [known[name] for name in manifest.names if name in known]
    if clock.monotonic() - began > _RECHECK_AFTER_S:
        await _check_reused_packs(vault, reused)

    # Step 3: the WAL up to the stop LSN is settled.
    part = await settled(ended.lsn)
    stored = sum(place.stored for place in manifest.places)
    summary = replace(manifest.summary, part=part or 0, stored=stored, download_rate=download_rate)
    if isinstance(backup.parent, Parent):
        backup.parent.check_continued_by(summary)
    if record is not None:
        wal_mtime = None if isinstance(link, ViaStandby) else intake.wal_mtime
        record = completed(record, {file.path for file in manifest.files}, wal_mtime, progress)

    # Step 4: the pages. The damage is also recorded if there is none, which withdraws earlier findings.
    faults = intake.faults if facts.block_size == BLOCK_BYTES else {}
    found = await PageCheck(vault, replace(manifest, summary=summary), facts.segment_blocks, progress).damaged(faults)
    damage = await _damage_of(link, facts.identity, ended, found, dsn, clock)
    if not await record_damage(vault.stores, vault.keyring, clock, damage, backup.unread()) and damage.files:
        progress.note("`threefold status` will not show the damaged pages: too few stores answer")
    if damage.files and not allow_damaged_pages:
        raise Refused(f"no snapshot was stored, because {damage.text}", hint=damage.hint)
    summary = replace(summary, damaged_pages=damage.files)
    # Without `data_checksums`, a build that does not know the mark takes no incremental snapshot from this one.
    data_checksums = None if damage.files else facts.data_checksums

    # Step 5: the manifest makes the snapshot visible.
    manifest = replace(manifest, summary=summary, server=record, data_checksums=data_checksums)
    manifest_bytes, manifest_missing = await vault.publish(manifest)
    await _check_unaffected(vault, manifest, needed_log)
    return SnapshotInfo(
        summary,
        seconds=clock.monotonic() - began,
        sent=uploads.bytes + manifest_bytes,
        chunks=len(manifest.names),
        chunks_reused=len(reused),
        missing=_joined_by_store(uploads.missing, manifest_missing),
        read=backup.read,
        parent=original(backup.parent.summary.id) if isinstance(backup.parent, Parent) else None,
        full_reason=backup.parent.reason if isinstance(backup.parent, NoParent) else None,
        slowed_s=pace.yielded_s,
    )


@dataclass(frozen=True, slots=True)
class _ServerFacts:
    """What the manifest records about the server, read before the base backup starts."""

    identity: SystemIdentity
    major: int
    segment_size: int
    data_checksums: str
    block_size: int
    segment_blocks: int


async def _read_facts(link: ServerLink) -> _ServerFacts:
    """Ask the server who it is, and for the settings that its files depend on. An unknown version is refused."""
    identity = await link.identify()
    major = int(await link.show("server_version_num")) // 10000
    require_known(major, "the server")
    segment_size = parse_size(await link.show("wal_segment_size"))
    data_checksums = await link.show("data_checksums")
    block_size = int(await link.show("block_size"))
    segment_blocks = parse_size(await link.show("segment_size")) // block_size
    return _ServerFacts(identity, major, segment_size, data_checksums, block_size, segment_blocks)


async def _damage_of(
    link: ServerLink, identity: SystemIdentity, ended: BackupEnded, found: Sequence[FailedFile], dsn: str, clock: Clock
) -> ServerDamage:
    """Describe the damaged pages that the server has reported, and those that were ``found``. There may be none."""
    files: tuple[DamagedFile, ...] = ()
    if found or ended.failed is not None:
        by_file = {failed.file: failed for failed in (*found, *(ended.failed or ()))}
        files = await with_relations(list(by_file.values()), dsn)
    role = "standby" if isinstance(link, ViaStandby) else "primary"
    return ServerDamage(role, f"{identity.system_id}/{ended.timeline}", clock.now().isoformat(), files)


class _Backup:
    """A base backup that the server has started to send, and what has been received of it.

    ``parent`` is the snapshot since which the server sends only the changes, and ``changes`` the filter for them. For a
    full backup, ``parent`` is a `NoParent` with the reason, and ``changes`` is None.
    """

    def __init__(
        self,
        label: str,
        started: BackupStarted,
        events: AsyncIterator[BackupEvent],
        parent: Parent | NoParent,
        changes: ChangedBlocks | None,
    ) -> None:
        self.label = label
        self.started = started
        self.parent = parent
        self.read = 0
        self._events = events
        self._changes = changes
        self._manifest = bytearray()

    async def receive(self, intake: SnapshotPacker, pace: SnapshotPace, progress: Progress) -> BackupEnded:
        """Pass the whole base backup to ``intake``, report the progress, and return the event that ends the backup.

        Raises Unavailable if the server ends the backup early, and Damaged if its timeline has changed meanwhile.
        """
        if isinstance(self.parent, Parent):
            intake.expect(self.parent.summary.size)
            progress.step("snapshot", "copying the changes into the vault")
        else:
            total = sum(space.size_kib or 0 for space in self.started.tablespaces) * 1024
            intake.expect(total)
            progress.step("snapshot", "copying the database into the vault", total=total or None)
        ended = await self._read(intake, pace, progress)
        if ended is None:
            raise _ended_early()
        if self.started.timeline != ended.timeline:
            raise Damaged(
                f"the server went from timeline {self.started.timeline} to {ended.timeline} during the base backup",
                hint="take the snapshot again",
            )
        return ended

    def check(self, intake: SnapshotPacker) -> None:
        """Raise Damaged unless the received files match PostgreSQL's backup manifest."""
        stored = {file.path: ReceivedFile(file.size, file.crc32c) for file in intake.files}
        received = self._changes.received(stored) if self._changes else stored
        check_received(self._text(), received, timeline=self.started.timeline)

    def tablespaces(self) -> tuple[Tablespace, ...]:
        """Return the tablespaces of the backup. The server also lists the data folder, without an OID."""
        spaces = self.started.tablespaces
        return tuple(Tablespace(space.oid, space.location) for space in spaces if space.oid is not None)

    def unread(self) -> set[str] | None:
        """Return the paths of the files of which only the changes were read, or None for a full backup."""
        return self._changes.combined_paths() if self._changes else None

    def manifest(self, summary: Summary, intake: SnapshotPacker) -> Manifest:
        """Build the snapshot's manifest from what ``intake`` has received, and the parent's chunks that remain."""
        files = tuple(file.frozen() for file in intake.files)
        stored = Manifest(
            summary=summary,
            files=files,
            directories=tuple(intake.directories),
            names=intake.names,
            places=intake.places,
            backup_manifest=self._text(),
        )
        return self._changes.complete(stored) if self._changes else stored

    def _text(self) -> str:
        """Return the text of the backup manifest that PostgreSQL has sent."""
        return self._manifest.decode(errors="surrogateescape")

    async def _read(self, intake: SnapshotPacker, pace: SnapshotPace, progress: Progress) -> BackupEnded | None:
        """Feed the server's tar archives to ``intake`` and keep its manifest. Return the end event, if one arrives."""
        ended: BackupEnded | None = None
        reader = TarReader()
        prefix = ""
        reported = 0
        async for event in self._events:
            match event:
                case ArchiveData():
                    items = reader.feed(event.data)
                    kept = self._changes.filter(prefix, items) if self._changes else items
                    for item in kept:
                        await intake.take(prefix, item)
                    self.read += len(event.data)
                    if self.read - reported >= CHUNK_BYTES:
                        await pace.read(self.read - reported)
                        progress.advance(self.read - reported)
                        reported = self.read
                case ArchiveStarted():
                    reader.finish()
                    reader = TarReader()
                    prefix = _prefix(event)
                case ManifestStarted():
                    reader.finish()
                    progress.advance(self.read - reported)
                case ManifestData():
                    self._manifest += event.data
                case BackupEnded():
                    ended = event
                case BackupStarted() | BackupProgress():
                    pass
        return ended


def _joined_by_store(
    first: Mapping[str, Sequence[str]], second: Mapping[str, Sequence[str]]
) -> dict[str, tuple[str, ...]]:
    """Join two lists of object keys for each store that either of them names."""
    return {store: (*first.get(store, ()), *second.get(store, ())) for store in sorted(first.keys() | second.keys())}


async def _reusable_chunks(vault: Vault) -> dict[bytes, ChunkLocation]:
    """Return the chunks that the stores have, except those in packs that are known to be damaged on all of them."""
    known = await vault.known_chunks()
    with suppress(Unavailable):  # the record then keeps naming the pack, and another snapshot follows
        integrity = await read_integrity(vault.stores, vault.keyring)
        if damaged := set(integrity.of(DATABASE).keys):
            return {name: place for name, place in known.items() if packs.pack_key(place.pack) not in damaged}
    return known


async def _start(link: ServerLink, label: str, parent: Parent | NoParent, progress: Progress) -> _Backup:
    """Start the base backup. If the server refuses an incremental one, start a full one."""
    progress.step("snapshot-checkpoint", "waiting for the server's checkpoint", unit="checkpoints")
    previous = parent.manifest_to_upload() if isinstance(parent, Parent) else None
    events = link.base_backup(label=label, previous=previous)
    try:
        started = await anext(events, None)
    except (Refused, BadInput) as error:
        if isinstance(parent, NoParent):
            raise
        return await _start(link, label, parent.refusal(error), progress)
    if not isinstance(started, BackupStarted):
        raise _ended_early()
    if not isinstance(parent, Parent):
        return _Backup(label, started, events, parent, None)
    errors_explained = standby_errors() if isinstance(link, ViaStandby) else nullcontext()
    with errors_explained:
        changes = await parent.changes_until(started.lsn)
    return _Backup(label, started, events, parent, changes)


def _ended_early() -> Unavailable:
    """Return the error for a base backup that the server has stopped sending before its end."""
    return Unavailable("the server ended the base backup early", hint="see its log, and try again")


async def _check_unaffected(
    vault: Vault, manifest: Manifest, needed_log: Callable[[Lsn, Lsn], Awaitable[NeededLog]]
) -> None:
    """Check, after the manifest was written, that no prune has deleted its packs or its log. Raises Unavailable."""
    summary = manifest.summary
    try:
        log = await needed_log(summary.start, summary.stop)
    except (Damaged, NotFound, Unavailable) as error:
        raise Unavailable(
            f"the log that snapshot {summary.id} needs cannot be checked ({error.message})",
            hint="the snapshot stays and may be complete: `threefold verify` checks it; or take another one",
        ) from error
    await vault.unaffected(manifest, log)


async def _recorded(server: Callable[[], Awaitable[ServerRecord]], progress: Progress) -> ServerRecord | None:
    """Read the server's configuration for the manifest. If that fails, note it and return None: it is optional."""
    try:
        return await server()
    except ThreefoldError as error:
        progress.note(f"the server's configuration is not in this snapshot: {error.message}")
        return None


async def _check_reused_packs(vault: Vault, reused: Sequence[ChunkLocation]) -> None:
    """Check that packs of earlier snapshots are still on two stores: a prune may have deleted them since the start.

    Only a definite answer counts as missing. A store that does not answer may still have the pack.
    """
    presence = await vault.presence(packs.ends(reused), enough=QUORUM)
    lost = sorted(pack for pack, found in presence.items() if len(found.on | found.unknown) < QUORUM)
    if lost:
        raise Unavailable(
            f"{len(lost)} packs shared with earlier snapshots were deleted while this one was taken, {lost[0]} first",
            hint="take it again: missing data is uploaded again",
        )


def _prefix(archive: ArchiveStarted) -> str:
    """Return the folder of an archive's members within the data folder. A tablespace's archive is named by its OID."""
    oid = archive.name.removesuffix(".tar")
    return f"pg_tblspc/{oid}/" if oid.isdigit() else ""

"""Chooses the *parent*: the snapshot since which the server sends only the changed blocks.

The parent has the same system, part of the log and timeline. Within a part, a timeline has one history
(protect/leader/continuity.py), so the server's WAL summaries describe what happened to the parent's files. pg_checksums
changes every block without WAL, so data_checksums has to be the same too.

The server sends every file whole that the uploaded manifest does not name. These files are left out of it:

- Files with a chunk that is not on two stores, or that a prune has marked.
- Files with too many patches (vault/patches.py).
- All forks but the main one. They are small, and the summaries of some releases are wrong for visibility maps.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Final

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.features import Feature, FeatureGate, allow_all
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import SystemIdentity
from threefold.postgres.replication.incremental_files import main_fork
from threefold.postgres.replication.wal_summaries import Truncations
from threefold.postgres.wal.layout import parse_size
from threefold.protect.snapshot.changed_blocks import ChangedBlocks, ParentFiles
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import File, Manifest, Summary
from threefold.storage.vault.pack import ChunkLocation
from threefold.storage.vault.patches import BLOCK_BYTES, too_many
from threefold.storage.vault.postgres_manifest import postgres_manifest

_MIN_VERSION: Final = 170000


@dataclass(frozen=True, slots=True)
class Incremental:
    """The permission for a snapshot to read only the changes, with what is needed to choose its parent.

    ``dsn`` names the server that is read, and ``part`` is the number of the newest part of the log.
    """

    dsn: str
    part: int
    gate: FeatureGate = allow_all


@dataclass(frozen=True, slots=True)
class NoParent:
    """The decision to read the whole database, with the ``reason`` that the user is told."""

    reason: str


@dataclass(frozen=True, slots=True)
class Parent:
    """The earlier snapshot since which the server sends only the changed blocks."""

    summary: Summary
    files: ParentFiles
    truncations: Truncations

    def manifest_to_upload(self) -> bytes:
        """Return the backup manifest that tells the server for which files it may send only the changed blocks."""
        return postgres_manifest(self.summary, self.files.files.values()).encode()

    async def changes_until(self, start: Lsn) -> ChangedBlocks:
        """Return the filter that combines an incremental backup, which has started at ``start``, with this parent.

        The relations that were truncated in between are read here: once the backup has started, the server has
        summarized the WAL before it.
        """
        await self.truncations.read()
        return ChangedBlocks(self.files, self.truncations.until(start))

    def refusal(self, error: ThreefoldError) -> NoParent:
        """Return the decision to read the whole database, after the server has refused the incremental backup."""
        return NoParent(f"the server cannot send the changes since snapshot {self.summary.id}: {error.message}")

    def check_continued_by(self, child: Summary) -> None:
        """Raise Unavailable if the new snapshot ``child`` is on another timeline or part of the log than this one."""
        if (child.part, child.timeline) != (self.summary.part, self.summary.timeline):
            raise Unavailable(
                "a new timeline or part of the log began while the snapshot was taken", hint="take the snapshot again"
            )


async def choose_parent(  # noqa: PLR0911 - one return for each reason to read everything
    show: Callable[[str], Awaitable[str]],
    identity: SystemIdentity,
    vault: Vault,
    known: Mapping[bytes, ChunkLocation],
    incremental: Incremental,
) -> Parent | NoParent:
    """Choose the snapshot since which only the changes are read, or return why the whole database has to be read.

    ``show`` reads a setting of the server, and ``known`` has the chunks that can be reused (`Vault.known_chunks`).
    """
    if reason := await _unsupported(show):
        return NoParent(reason)
    manifest = await _newest(vault, identity, incremental.part)
    if isinstance(manifest, NoParent):
        return manifest
    if reason := await incremental.gate(Feature.INCREMENTAL_SNAPSHOTS):
        return NoParent(f"{reason} (see `threefold upgrade check`)")
    summary = manifest.summary
    if summary.damaged_pages:
        return NoParent(f"snapshot {summary.id} has damaged pages")
    if manifest.data_checksums is None:
        return NoParent(f"snapshot {summary.id} was taken by an earlier version of Threefold")
    if manifest.data_checksums != await show("data_checksums"):
        return NoParent(f"data_checksums was {manifest.data_checksums} in snapshot {summary.id}")
    files = reusable_files(manifest, known)
    if not files:
        return NoParent(f"the packs of snapshot {summary.id} are not intact on two stores, or are being pruned")
    truncations = Truncations(incremental.dsn, summary.timeline, summary.start)
    try:
        await truncations.read()
    except ThreefoldError as error:
        return NoParent(f"cannot read the WAL summaries: {error.message}")
    segment_blocks = parse_size(await show("segment_size")) // BLOCK_BYTES
    return Parent(summary, ParentFiles(files, manifest.names, known, segment_blocks), truncations)


def reusable_files(manifest: Manifest, known: Mapping[bytes, ChunkLocation]) -> dict[str, File]:
    """Return, by path, the files of a snapshot for which the server needs to send only the changed blocks.

    ``known`` has the chunks that can be reused (`Vault.known_chunks`).
    """
    return {file.path: file for file in manifest.files if _reusable(file, manifest, known)}


async def _unsupported(show: Callable[[str], Awaitable[str]]) -> str:
    """Return why the server's version or settings allow no incremental backup, or "" if they allow one."""
    if int(await show("server_version_num")) < _MIN_VERSION:
        return "PostgreSQL before 17 cannot send only the changes"
    if await show("summarize_wal") != "on":
        return "summarize_wal is off"
    if int(await show("block_size")) != BLOCK_BYTES:
        return f"block_size is not {BLOCK_BYTES}"
    return ""


async def _newest(vault: Vault, identity: SystemIdentity, part: int) -> Manifest | NoParent:
    """Read the manifest of the newest snapshot of this system, part and timeline, or return why there is none."""
    line = (identity.system_id, part, identity.timeline)
    try:
        summaries = (await vault.catalogue()).summaries
        candidates = [each for each in summaries if (each.system_identifier, each.part, each.timeline) == line]
        if not candidates:
            return NoParent(
                "this is the first snapshot" + (" on this timeline and part of the log" if summaries else "")
            )
        return await vault.restorable(max(candidates, key=lambda each: each.start).id)
    except ThreefoldError as error:
        return NoParent(f"cannot read the previous snapshot: {error.message}")


def _reusable(file: File, manifest: Manifest, known: Mapping[bytes, ChunkLocation]) -> bool:
    """Decide whether a file can be the base for changed blocks: a main fork with few patches, and all chunks known."""
    numbers = (*file.chunks, *(patch.chunk for patch in file.patches))
    return (
        main_fork(file.path) is not None
        and file.size > 0
        and file.size % BLOCK_BYTES == 0
        and not too_many(file.patches, file.size)
        and all(manifest.names[number] in known for number in numbers)
    )

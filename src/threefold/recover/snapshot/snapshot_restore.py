"""Restores a snapshot's files: fetches chunks from the stores in parallel, verifies them and writes them.

Chunks are fetched pack by pack, with one ranged read for adjacent ones, from the store that answers first
(stores/reads.py). Each chunk is verified by key, name and length before it is written to a file (invariant 6). A chunk
that several files share is fetched once.

Existing files from an interrupted recovery are compared chunk by chunk, by digest. Only chunks that differ are fetched,
and files that the snapshot does not have are deleted. By default, `restore` syncs all files to disk.

Patches are written last, and by every attempt. A chunk that an earlier attempt has patched differs, and is fetched too.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

from threefold.kernel.output.notes import Lack
from threefold.kernel.output.progress import Progress
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import MARKER
from threefold.recover.snapshot.chunk_comparison import Matches, chunks_of, compare
from threefold.recover.snapshot.file_writer import FilePosition, NeededChunk, write_files, write_patches
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.manifest import Manifest, damage_text
from threefold.storage.vault.revisions import original


async def restore(  # noqa: PLR0913 - options with defaults, given by name
    vault: Vault,
    manifest: Manifest,
    destination: Destination,
    progress: Progress,
    *,
    resumed: bool,
    wal_bytes: int,
    sync: bool = True,
    release: bool = True,
    on_prepared: Callable[[], None] = lambda: None,
    matches: Matches | None = None,
) -> int:
    """Write all files of the snapshot into the destination, and return the number of bytes fetched, uncompressed.

    - ``resumed`` says that the folders have files already. They are compared, and unknown ones are deleted.
    - ``wal_bytes`` is what the caller will write afterwards. The disk space is checked for the snapshot and this WAL.
    - ``sync`` is false for a temporary copy, and if the caller syncs the folder later.
    - ``release`` is false if the folder needs more files before a server may start; then call `Destination.release`.
    - ``on_prepared`` is called when the folders exist and nothing more is deleted, so that the caller can add files.
    - ``matches`` has the chunks that are in place, if the caller has compared the files.

    Raises Damaged, with the pack's name, if no store has an intact copy of a chunk.
    """
    if damaged := manifest.summary.damaged_pages:
        name = original(manifest.summary.id)
        progress.note(Lack(f"the result comes from snapshot {name}, which has damaged pages: {damage_text(damaged)}"))
    files = [(file, path) for file in manifest.files if (path := destination.path(file.path)) is not None]
    with disk_errors(destination.into):
        await asyncio.to_thread(_create_folders, manifest, destination)
        if resumed:
            await asyncio.to_thread(delete_unknown_files, manifest, destination, [path for _, path in files])
            matches = await compare(manifest, files, ChunkNamer(vault.keyring), progress)
    wanted: dict[int, NeededChunk] = {}
    room: dict[Path, int] = dict.fromkeys(destination.roots(), 0)
    room[destination.wal or destination.into] += wal_bytes
    for file, path in files:
        there = (matches or {}).get(path, ())
        lacking = [(number, offset) for number, offset in chunks_of(file) if offset not in there]
        with disk_errors(path):
            still_to_take = max(file.size - _allocated_bytes(path), 0)
        root = next(root for root in reversed(destination.roots()) if path.is_relative_to(root))
        lacking_bytes = 0
        for number, offset in lacking:
            chunk = wanted.setdefault(number, NeededChunk(manifest.names[number], manifest.places[number]))
            chunk.spots.append(FilePosition(path, offset))
            lacking_bytes += manifest.places[number].size
        room[root] += min(lacking_bytes, still_to_take)
    destination.check_room(room)
    on_prepared()

    total = sum(chunk.place.size * len(chunk.spots) for chunk in wanted.values())
    progress.step("restore", "restoring the database's files", total=total)
    with disk_errors(destination.into):
        folders = {path for each in manifest.directories if (path := destination.path(each.path)) is not None}
        await write_files(
            vault, files, wanted.values(), progress, sync={*destination.roots(), *folders} if sync else None
        )
        patched = await write_patches(vault, manifest, files, progress, sync=sync)
        if release and destination.withheld_control.exists():
            destination.release()
    return patched + sum(chunk.place.size for chunk in wanted.values())


def _create_folders(manifest: Manifest, destination: Destination) -> None:
    """Create the snapshot's folders, and the links to the folders of its tablespaces and its WAL."""
    for directory in sorted(manifest.directories, key=lambda each: each.path):
        path = destination.path(directory.path)
        if path is not None and path != destination.into:
            path.mkdir(mode=directory.mode | 0o700, parents=True, exist_ok=True)
    destination.link()


def delete_unknown_files(manifest: Manifest, destination: Destination, kept: Sequence[Path]) -> None:
    """Delete everything in the destination except the ``kept`` files, the marker, and the snapshot's folders.

    In a tablespace, only PostgreSQL's folders are cleaned: a rebuilt primary may have other files next to them.
    """
    ours = {*kept, destination.into / MARKER}
    ours |= {path for each in manifest.directories if (path := destination.path(each.path)) is not None}
    ours |= destination.links().keys()
    ours |= {parent for path in ours for parent in path.parents}
    pg_wal = destination.into / "pg_wal"  # the WAL of an earlier attempt must not be replayed, also behind a link
    for root in [*destination.roots(), *([pg_wal] if pg_wal.is_symlink() and not destination.wal else [])]:
        for folder, folders, names in os.walk(root):
            if root in destination.tablespaces.values() and Path(folder) == root:
                folders[:] = [name for name in folders if name.startswith("PG_")]
                names.clear()
            folders[:] = [name for name in folders if name != "lost+found"]
            for name in [*folders, *names]:
                path = Path(folder) / name
                if path in ours:
                    continue
                if path.is_dir() and not path.is_symlink():
                    folders.remove(name)
                    shutil.rmtree(path)
                else:
                    path.unlink()


def _allocated_bytes(path: Path) -> int:
    """Return the disk space that a file already occupies, with allocated blocks that have no data, or 0 if absent."""
    try:
        return path.stat().st_blocks * 512
    except FileNotFoundError:
        return 0

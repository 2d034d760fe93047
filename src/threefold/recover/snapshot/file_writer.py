"""Creates the files of a restore, fetches their chunks in parallel and writes them.

Chunks stay compressed until a thread decompresses one into a buffer, checks it against its name and writes that buffer.
So memory is bounded by the reads in progress and one chunk for each thread.

`write_patches` then writes the patches over the chunks that are already in the files (vault/patches.py).
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.disk.bulk_file import BulkFile, aligned_buffer, allocate
from threefold.kernel.errors import Damaged
from threefold.kernel.machine.resources import compute_threads
from threefold.kernel.output.progress import Progress
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.chunker import CHUNK_BYTES
from threefold.storage.vault.manifest import File, Manifest
from threefold.storage.vault.pack import ChunkLocation, adjacent_chunks
from threefold.storage.vault.patches import Patch

_THREADS: Final = 2 * compute_threads()  # a thread also waits for the disk
_PARALLEL_READS: Final = max(8, _THREADS + 4)
_READ_PLAIN_BYTES: Final = 32 * 2**20  # one thread writes the chunks of a read
_PARALLEL_SYNCS: Final = 8

_PARALLEL_PATCH_READS: Final = 8


@dataclass(slots=True)
class FilePosition:
    """The position of a chunk in a file."""

    path: Path
    offset: int


@dataclass(slots=True)
class NeededChunk:
    """A chunk to fetch, with its positions in files."""

    name: bytes
    place: ChunkLocation
    spots: list[FilePosition] = field(default_factory=list)


async def write_files(
    vault: Vault,
    files: Sequence[tuple[File, Path]],
    chunks: Iterable[NeededChunk],
    progress: Progress,
    *,
    sync: set[Path] | None,
) -> None:
    """Create ``files`` with their final size, then fetch ``chunks`` from the stores and write them into the files.

    If ``sync`` is a set, the files are then synced, with their folders and the folders in that set. With None, nothing
    is synced.
    """
    await asyncio.to_thread(create_files, files)
    reads = list(adjacent_chunks(sorted(chunks, key=_place), _place, plain_bytes=_READ_PLAIN_BYTES))
    await _Writer(vault, progress).write(reads)
    if sync is not None:
        progress.step("restore-sync", "writing everything to the disk", total=len(files), unit="files")
        paths = [path for _, path in files]
        await asyncio.to_thread(sync_paths, paths, {*(path.parent for path in paths), *sync})


def _place(chunk: NeededChunk) -> ChunkLocation:
    """Return the location of a chunk in its pack, by which chunks are sorted and grouped into reads."""
    return chunk.place


class _Writer:
    """Fetches groups of adjacent chunks in parallel, and writes them into their files with a pool of threads."""

    def __init__(self, vault: Vault, progress: Progress) -> None:
        self._vault = vault
        self._progress = progress
        self._threads = ThreadPoolExecutor(_THREADS, "restore")

    async def write(self, reads: Iterable[Sequence[NeededChunk]]) -> None:
        """Fetch and write all chunks; each item of ``reads`` is a group that one request fetches.

        No thread writes any more when this ends, also after an error.
        """
        waiting = iter(reads)
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(_PARALLEL_READS):
                    group.create_task(self._work(waiting))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            await asyncio.to_thread(self._threads.shutdown, cancel_futures=True)

    async def _work(self, reads: Iterable[Sequence[NeededChunk]]) -> None:
        """Restore one group of chunks after the other, from an iterator that the parallel tasks share."""
        for read in reads:
            await self._restore(read)
            self._progress.advance(sum(chunk.place.size * len(chunk.spots) for chunk in read))

    async def _restore(self, read: Sequence[NeededChunk]) -> None:
        """Fetch one group of adjacent chunks, and write them into their files.

        If a chunk fails its check, each chunk of the group is fetched again by itself.
        """
        run = asyncio.get_running_loop().run_in_executor
        compressed = await self._vault.compressed_chunks([(chunk.name, chunk.place) for chunk in read])
        try:
            await run(self._threads, self._expand, read, compressed)
        except Damaged:  # the pack's writer made an error: another revision may have the chunk
            for chunk in read:
                (plain,) = await self._vault.chunks([(chunk.name, chunk.place)])
                await run(self._threads, _copy_and_write, chunk, plain)

    def _expand(self, read: Sequence[NeededChunk], compressed: Sequence[bytes]) -> None:
        """Decompress and verify each chunk of a group, and write it into its files. This runs in a thread."""
        with aligned_buffer() as buffer:
            for chunk, data in zip(read, compressed, strict=True):
                _write(chunk, self._vault.expand(chunk.name, chunk.place, data, buffer))


def create_files(files: Sequence[tuple[File, Path]]) -> None:
    """Create the files with their final size and mode, so that chunks can be written in any order.

    The owner may always write: only root could fill a read-only file, such as CloudNativePG's postgresql.auto.conf.
    """
    for file, path in files:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            os.ftruncate(descriptor, file.size)
            if file.size > CHUNK_BYTES:
                allocate(descriptor, file.size)
            os.fchmod(descriptor, file.mode | 0o600)
        finally:
            os.close(descriptor)


def _copy_and_write(chunk: NeededChunk, plain: bytes) -> None:
    """Write a decompressed chunk into its files, through the aligned buffer that `BulkFile` needs."""
    with aligned_buffer() as buffer:
        buffer[: len(plain)] = plain
        _write(chunk, buffer[: len(plain)])


def _write(chunk: NeededChunk, plain: memoryview) -> None:
    """Write the content of a chunk at every position at which a file has it."""
    for spot in chunk.spots:
        file = BulkFile(spot.path, os.O_WRONLY | os.O_NOFOLLOW)
        try:
            file.write_buffer(plain, spot.offset)
        finally:
            file.close()


def sync_paths(files: Iterable[Path], folders: Iterable[Path]) -> None:
    """Write these files, and then these folders, to the disk.

    The requests run in parallel, because the file system's journal combines concurrent ones into one transaction.
    """
    with ThreadPoolExecutor(_PARALLEL_SYNCS, "sync") as threads:
        list(threads.map(_sync_file, files))
        list(threads.map(sync_folder, folders))


def _sync_file(path: Path) -> None:
    """Write the content of one file to the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


async def write_patches(
    vault: Vault, manifest: Manifest, files: Sequence[tuple[File, Path]], progress: Progress, *, sync: bool
) -> int:
    """Write the changed blocks of an incremental snapshot over the restored files, and cut these to their size.

    Returns the number of bytes fetched, uncompressed.
    """
    targets: dict[int, list[tuple[Patch, Path]]] = {}
    for file, path in files:
        for patch in file.patches:
            targets.setdefault(patch.chunk, []).append((patch, path))
    place = manifest.places.__getitem__
    reads = adjacent_chunks(sorted(targets, key=place), place)
    total = sum(place(number).size for number in targets)

    async def work() -> None:
        """Fetch and apply one group of patches after the other; several such tasks share the groups."""
        for read in reads:
            plain = await vault.chunks([(manifest.names[number], place(number)) for number in read])
            for number, data in zip(read, plain, strict=True):
                await asyncio.to_thread(_write_patch, targets[number], memoryview(data))
                progress.advance(len(data))

    if targets:
        progress.step("restore-patches", "restoring changed blocks", total=total)
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(_PARALLEL_PATCH_READS):
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    await asyncio.gather(*(asyncio.to_thread(_finish, path, file.size, sync) for file, path in files if file.combined))
    return total


def _write_patch(targets: Sequence[tuple[Patch, Path]], data: memoryview) -> None:
    """Copy the blocks in one patch's ``data`` to their offsets, in each file that has this patch."""
    for patch, path in targets:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as file:
            for offset, run in patch.runs():
                file.seek(offset)
                file.write(data[run])


def _finish(path: Path, size: int, sync: bool) -> None:
    """Cut a patched file to its size in the snapshot, and with ``sync`` write it to the disk."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as file:
        file.truncate(size)
        if sync:
            os.fsync(file)

"""Compares existing files with a snapshot, chunk by chunk and on all cores. Only the content counts, never a time."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from threefold.kernel.disk.bulk_file import aligned_buffer
from threefold.kernel.machine.resources import compute_threads
from threefold.kernel.output.progress import Progress
from threefold.storage.vault.chunker import CHUNK_BYTES, ChunkNamer
from threefold.storage.vault.manifest import File, Manifest

_BATCH_CHUNKS: Final = 64

Matches = dict[Path, set[int]]  # file → the offsets at which it has the snapshot's chunk
_Run = tuple[Path, Sequence[tuple[int, int]]]


def chunks_of(file: File) -> list[tuple[int, int]]:
    """List the chunks of a file, each as its number in the manifest and its offset in the file.

    The offsets are multiples of the chunk size, although any chunk of a combined file (`File.combined`) may be short.
    """
    return [(number, at * CHUNK_BYTES) for at, number in enumerate(file.chunks)]


async def compare(
    manifest: Manifest,
    files: Sequence[tuple[File, Path]],
    namer: ChunkNamer,
    progress: Progress,
    *,
    synced: bool = False,
) -> Matches:
    """Find the chunks of the snapshot that existing files already contain, so that they need not be fetched.

    Returns the offsets of the matching chunks for each path. ``synced`` says that the files are known to be on the
    disk, so that they may be read from the page cache. Raises OSError.
    """
    total = sum(manifest.places[number].size for file, _ in files for number in file.chunks)
    progress.step("restore-compare", "comparing existing files", total=total)
    matches: Matches = {path: set() for _, path in files}
    batches = _batches(files)

    def read(batch: Sequence[_Run]) -> None:
        """Compare one batch of chunks, in a thread, and record the offsets that match."""
        for path, chunks in batch:
            matches[path].update(_matching(manifest, (path, chunks), namer, synced=synced))

    async def work() -> None:
        """Compare one batch after the other until none is left; several such tasks share the batches."""
        for batch in batches:
            await asyncio.to_thread(read, batch)
            progress.advance(sum(manifest.places[number].size for _, chunks in batch for number, _ in chunks))

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(2 * compute_threads()):  # a thread also waits for the disk
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return matches


def _batches(files: Sequence[tuple[File, Path]]) -> Iterator[list[_Run]]:
    """Group the chunks of all files into batches of similar size, by dividing large files and combining small ones."""
    batch: list[_Run] = []
    count = 0
    for file, path in files:
        chunks = chunks_of(file)
        for first in range(0, len(chunks), _BATCH_CHUNKS):
            batch.append((path, chunks[first : first + _BATCH_CHUNKS]))
            count += len(batch[-1][1])
            if count >= _BATCH_CHUNKS:
                yield batch
                batch = []
                count = 0
    yield batch


def _matching(manifest: Manifest, run: _Run, namer: ChunkNamer, *, synced: bool) -> list[int]:
    """Return the offsets at which a file has the content that the snapshot expects, for one run of its chunks."""
    path, chunks = run
    if not path.exists():
        return []
    with path.open("rb", buffering=0) as there, aligned_buffer() as buffer:
        if not synced:
            _drop_page_cache(there.fileno(), chunks[0][1])
        return [
            offset
            for number, offset in chunks
            if namer.is_named(
                buffer[: os.preadv(there.fileno(), [buffer[: manifest.places[number].size]], offset)],
                manifest.names[number],
            )
        ]


def _drop_page_cache(fd: int, offset: int) -> None:
    """Drop a run of chunks from the page cache, so that the comparison reads what is on the disk.

    The cache may have data that an earlier writer failed to write to the disk: the kernel reports a failed write only
    once, and marks the pages as clean afterwards (fsync(2)).
    """
    os.fsync(fd)
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, offset, _BATCH_CHUNKS * CHUNK_BYTES, os.POSIX_FADV_DONTNEED)

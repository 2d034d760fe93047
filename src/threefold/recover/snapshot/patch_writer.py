"""Writes the patches of a restore over the chunks that are already in its files (vault/patches.py)."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from threefold.kernel.output.progress import Progress
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import File, Manifest
from threefold.storage.vault.pack import adjacent_chunks
from threefold.storage.vault.patches import Patch

_PARALLEL_READS: Final = 8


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
                await asyncio.to_thread(_write, targets[number], memoryview(data))
                progress.advance(len(data))

    if targets:
        progress.step("restore-patches", "restoring changed blocks", total=total)
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(_PARALLEL_READS):
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    await asyncio.gather(*(asyncio.to_thread(_finish, path, file.size, sync) for file, path in files if file.combined))
    return total


def _write(targets: Sequence[tuple[Patch, Path]], data: memoryview) -> None:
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

"""Patches: chunks that hold changed blocks from anywhere in one file. Pure.

A file is restored by writing its chunks, then its patches, and cutting it to its size. At most one patch of a file has
a given block, so patches can be written in any order. Every block of the file is in a patch or in a chunk.

For packs, prune, scrub and repacking, a patch is a chunk like any other.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from threefold.storage.vault.chunker import CHUNK_BYTES

BLOCK_BYTES: Final = 8192
CHUNK_BLOCKS: Final = CHUNK_BYTES // BLOCK_BYTES
_UNUSED: Final = -1
_NUMBER_BYTES: Final = 4
_MAX_SHARE: Final = 0.25  # of a file's bytes, and of the number of its chunks
_MIN_COUNT_LIMIT: Final = 4


@dataclass(frozen=True, slots=True)
class Patch:
    """A chunk that holds changed blocks of one file, with the position of each block in that file.

    ``chunk`` is an index into the manifest's chunk table. ``packed`` has the numbers that `blocks` returns, as
    big-endian integers of 4 bytes.
    """

    chunk: int
    packed: bytes

    @classmethod
    def of(cls, chunk: int, blocks: Sequence[int]) -> Patch:
        """Create the patch for a chunk that holds the blocks of a file with these numbers, in this order."""
        return cls(chunk, struct.pack(f">{len(blocks)}i", *blocks))

    @property
    def count(self) -> int:
        """Return the number of blocks in the patch's chunk, including the unused ones."""
        return len(self.packed) // _NUMBER_BYTES

    def blocks(self) -> tuple[int, ...]:
        """Return, for each block of the chunk, its number in the file, or -1 if it was replaced or cut off since."""
        return struct.unpack(f">{self.count}i", self.packed)

    def runs(self) -> Iterator[tuple[int, slice]]:
        """Yield the writes that apply the patch: each has an offset in the file, and the slice of the chunk to write.

        Consecutive blocks are written together. For example, the blocks (7, 8, -1, 20) yield the chunk's first two
        blocks for block 7 of the file, and its fourth block for block 20.
        """
        used = ((at, block) for at, block in enumerate(self.blocks()) if block != _UNUSED)
        for _, run in groupby(enumerate(used), lambda each: (each[1][0] - each[0], each[1][1] - each[0])):
            (_, (at, block)), *rest = run
            yield block * BLOCK_BYTES, slice(at * BLOCK_BYTES, (at + 1 + len(rest)) * BLOCK_BYTES)


def group_blocks(changed: Sequence[int], length: int) -> tuple[list[list[int]], list[list[int]]]:
    """Divide the sorted ``changed`` blocks of a file of ``length`` blocks into whole chunks and patches.

    The first list has the blocks of each chunk of the file in which all blocks have changed. The second has the other
    blocks, in groups that each fill at most one patch.
    """
    whole: list[list[int]] = []
    scattered: list[int] = []
    for chunk, group in groupby(changed, lambda block: block // CHUNK_BLOCKS):
        blocks = list(group)
        if len(blocks) == min(CHUNK_BLOCKS, length - chunk * CHUNK_BLOCKS):
            whole.append(blocks)
        else:
            scattered += blocks
    return whole, [scattered[at : at + CHUNK_BLOCKS] for at in range(0, len(scattered), CHUNK_BLOCKS)]


def remaining(patches: Iterable[Patch], changed: Container[int], length: int) -> Iterator[Patch]:
    """Yield what is still valid of a file's earlier patches, after the blocks ``changed`` have changed again.

    Those blocks, and all from the file's new ``length`` on, are marked as unused. A patch without a used block is left
    out.
    """
    for patch in patches:
        blocks = [_UNUSED if block >= length or block in changed else block for block in patch.blocks()]
        if max(blocks) != _UNUSED:
            yield Patch.of(patch.chunk, blocks)


def too_many(patches: Sequence[Patch], file_bytes: int) -> bool:
    """Decide whether a file has so many patches that the next snapshot has to store it without any.

    This bounds the bytes and requests of a restore and the size of a manifest, however many snapshots follow.
    """
    stored = sum(patch.count for patch in patches) * BLOCK_BYTES
    max_count = max(_MIN_COUNT_LIMIT, _MAX_SHARE * file_bytes / CHUNK_BYTES)
    return stored > _MAX_SHARE * file_bytes or len(patches) > max_count

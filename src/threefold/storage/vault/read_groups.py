"""Groups chunks that are adjacent in a pack, so that one request reads them. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar

from threefold.storage.vault.pack import ChunkLocation

T = TypeVar("T")
READ_BYTES: Final = 4 * 1024 * 1024  # the maximum of one read
OVER_BYTES: Final = 64 * 1024  # a gap up to this size is read and discarded, instead of using a second request


def adjacent_chunks(
    chunks: Iterable[T], place: Callable[[T], ChunkLocation], *, plain_bytes: int = READ_BYTES
) -> Iterator[list[T]]:
    """Yield groups of adjacent chunks in the same pack, each of which one request can read.

    ``place`` returns the location of a chunk, and ``chunks`` must be sorted by it. ``plain_bytes`` limits the size of a
    group after decompression.
    """
    group: list[T] = []
    plain = 0
    for chunk in chunks:
        location = place(chunk)
        if group and (plain + location.size > plain_bytes or not _fits(place(group[0]), place(group[-1]), location)):
            yield group
            group, plain = [], 0
        group.append(chunk)
        plain += location.size
    if group:
        yield group


def _fits(first: ChunkLocation, last: ChunkLocation, following: ChunkLocation) -> bool:
    """Decide whether one request can read the chunk ``following`` together with those from ``first`` to ``last``."""
    return (
        following.pack == last.pack
        and following.offset - last.offset - last.stored <= OVER_BYTES
        and following.offset + following.stored - first.offset <= READ_BYTES
    )

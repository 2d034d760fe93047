"""Verifies the chunks of a read ahead of their writing, some megabytes at a time. Pure.

Decrypting and hashing one small file, and then creating it, makes the two evict each other's code from the processor's
cache. Taking each step for many files in a row needs about a tenth less processor time.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import itemgetter

from threefold.engine.files.restoring.work_list import Piece, Read
from threefold.kernel.errors import Damaged
from threefold.storage.files.chunk_opener import Content
from threefold.storage.files.objects import Place
from threefold.storage.vault.read_groups import adjacent_chunks


def verified_pieces(read: Read, content: Content) -> Iterator[tuple[Place, Piece, bytes | None]]:
    """Yield each piece of a read with its place and the bytes that ``content`` gives, or None if they are damaged."""
    for group in adjacent_chunks(read, itemgetter(0)):  # limits the plain bytes in memory
        places = {piece.name: place for place, piece in group}  # equal files share their chunks
        chunks = {name: _unless_damaged(content, place, name) for name, place in places.items()}
        for place, piece in group:
            yield place, piece, chunks[piece.name]


def _unless_damaged(content: Content, place: Place, name: bytes) -> bytes | None:
    """Return the verified bytes of a chunk, or None if it is damaged."""
    try:
        return content(place, name)
    except Damaged:
        return None

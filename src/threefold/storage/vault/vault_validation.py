"""Verifies that a manifest or a pack is valid for its object key. Pure.

An object is verified before it is copied to another store: an object is never overwritten, so a damaged copy would stay
(invariant 6).
"""

from __future__ import annotations

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.storage.vault import manifest, pack
from threefold.storage.vault.chunker import ChunkNamer


def check_object(key: str, body: bytes, keyring: Keyring) -> None:
    """Verify an object under ``packs/`` or ``snapshots/``. Raises Damaged."""
    prefix, _, name = key.partition("/")
    if prefix == manifest.PREFIX:
        manifest.decode(name, body, keyring)
        return
    if prefix != pack.PREFIX:
        raise Damaged(f"{key} is neither a snapshot nor a pack")
    if not pack.begins_as_pack(body[: pack.HEADER_BYTES]):
        raise Damaged(f"{key} has no valid pack header, or a newer format version")
    opener, namer = pack.PackOpener(keyring), ChunkNamer(keyring)
    at = pack.HEADER_BYTES
    for chunk, place in opener.index(name, body, len(body)):
        plain = opener.chunk(chunk, place, body[at : at + place.stored])
        if place.offset != at or not namer.is_named(plain, chunk):
            raise Damaged(f"a chunk in {key} does not match the index")
        at += place.stored
    if at != pack.index_begin(body):
        raise Damaged(f"{key} contains data that is not in its index")

"""Checks the packs on which a new snapshot would build, with two small reads of each copy.

Ransomware encrypts a whole file, its beginning or its end. So the reads are at both ends of the chunks that would be
reused, where an intact pack has a known mark. The daily spot check (upkeep/scrub/spot_check.py) also looks between
them.
"""

from __future__ import annotations

from collections.abc import Mapping

from threefold.kernel.errors import Damaged
from threefold.kernel.majority import QUORUM
from threefold.storage.stores.store import ObjectStore, Unknown
from threefold.storage.vault.pack import SEALED_MARK, TAG_BYTES, ChunkLocation, PackOpener, ends_as_chunk, pack_key
from threefold.storage.vault.presence import presence_of


async def reusable_packs(
    stores: Mapping[str, ObjectStore], opener: PackOpener, chunks: Mapping[bytes, ChunkLocation]
) -> set[str]:
    """Return the packs of these chunks of which two stores show a copy without a sign of damage."""
    in_order = sorted(chunks, key=lambda name: chunks[name].offset)
    first = {chunks[name].pack: name for name in reversed(in_order)}
    last = {chunks[name].pack: name for name in in_order}

    async def looks_intact(store: ObjectStore, pack: str) -> bool | Unknown:
        """Check the end of the last chunk with the mark that follows it, and then the mark of the first chunk."""
        place = chunks[last[pack]]
        tag_start = place.offset + place.stored - TAG_BYTES
        end = await store.read(pack_key(pack), start=tag_start, length=TAG_BYTES + len(SEALED_MARK))
        if not isinstance(end, bytes):
            return end if isinstance(end, Unknown) else False
        if not ends_as_chunk(end[:TAG_BYTES]):
            return False
        if end[TAG_BYTES:] != SEALED_MARK:
            answer = await _is_authentic(store, opener, last[pack], place)
            if answer is not True:
                return answer

        place = chunks[first[pack]]
        mark = await store.read(pack_key(pack), start=place.offset, length=len(SEALED_MARK))
        if isinstance(mark, Unknown):
            return mark
        return mark == SEALED_MARK or await _is_authentic(store, opener, first[pack], place)

    presence = await presence_of(stores, sorted(last), looks_intact, enough=QUORUM)
    return {pack for pack, found in presence.items() if len(found.on) >= QUORUM}


async def _is_authentic(store: ObjectStore, opener: PackOpener, name: bytes, place: ChunkLocation) -> bool | Unknown:
    """Read a whole chunk and authenticate it. This decides where a mark is missing."""
    sealed = await store.read(pack_key(place.pack), start=place.offset, length=place.stored)
    if not isinstance(sealed, bytes):
        return sealed if isinstance(sealed, Unknown) else False
    try:
        opener.decrypt(name, place, sealed)
    except Damaged:
        return False
    return True

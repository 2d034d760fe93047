"""Removes the pruned snapshots that a store has brought back with an image.

Prune remembers a deletion only until all stores have performed it. So the filling would copy such a snapshot to the
other stores, and a scrub would report its log as lost. The next prune deletes its packs and segments.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.object_keys import DOCUMENTS
from threefold.storage.stores.store import ObjectStore, list_keys
from threefold.storage.stores.strays import is_stray
from threefold.storage.vault.manifest import PREFIX as SNAPSHOTS

_PINS_AND_GAPS: Final = f"{DOCUMENTS}/prune"


async def remove_pruned(target: ObjectStore, sources: Sequence[ObjectStore]) -> list[str]:
    """Delete from a store that was set back the manifests and pins that both ``sources`` lack, and return their keys.

    The sources must have kept their data: one of them then has each confirmed object that no prune has deleted. Prune
    never deletes the newest snapshot. So only what is older than a snapshot on both sources is deleted.
    """
    if len(sources) != QUORUM:
        return []
    listings = await asyncio.gather(*(list_keys(source, SNAPSHOTS) for source in sources))
    first, second = (listing or set() for listing in listings)
    if not first & second:
        return []
    newest = _name(max(first & second))

    own = [key for prefix in (SNAPSHOTS, _PINS_AND_GAPS) for key in await list_keys(target, prefix) or ()]
    older = sorted(key for key in own if key not in first | second and _name(key) < newest)
    pruned = [key for key in older if await is_stray([target, *sources], key)]  # a listing would not prove that
    if not pruned or await target.delete(pruned) is not None:
        return []
    return pruned


def _name(key: str) -> str:
    """Return the last part of a key, which begins with the time at which its object was made."""
    return key.rpartition("/")[2]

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
from threefold.storage.stores.store import ABSENT, ObjectStore, list_keys
from threefold.storage.vault.manifest import PREFIX as SNAPSHOTS

_PINS_AND_GAPS: Final = f"{DOCUMENTS}/prune"


async def remove_pruned(target: ObjectStore, sources: Sequence[ObjectStore]) -> list[str]:
    """Delete from a store that was set back the manifests and pins that both ``sources`` lack, and return their keys.

    A confirmed object is on two stores, so one of the sources would have it. Prune never deletes the newest snapshot.
    So only what is older than the sources' newest snapshot is deleted, and an image can still replace lost ones.
    """
    if len(sources) < QUORUM:
        return []
    listings = await asyncio.gather(*(list_keys(source, SNAPSHOTS) for source in sources))
    kept = set[str]().union(*filter(None, listings))
    if not kept:
        return []
    newest = _name(max(kept))

    own = [key for prefix in (SNAPSHOTS, _PINS_AND_GAPS) for key in await list_keys(target, prefix) or ()]
    older = sorted(key for key in own if key not in kept and _name(key) < newest)
    pruned = [key for key in older if await _all_lack(sources, key)]
    if not pruned or await target.delete(pruned) is not None:
        return []
    return pruned


def _name(key: str) -> str:
    """Return the last part of a key, which begins with the time at which its object was made."""
    return key.rpartition("/")[2]


async def _all_lack(stores: Sequence[ObjectStore], key: str) -> bool:
    """Decide whether each of these stores reports the key as absent. A listing would not prove that."""
    answers = await asyncio.gather(*(store.read(key, length=1) for store in stores))
    return all(answer is ABSENT for answer in answers)

"""Tells a fill which listed keys are stray files, and when a listing lacks objects (stores/strays.py)."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from threefold.storage.kinds import has_key_form
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.claim import skips_numbers
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.objects import SEAL_BYTES
from threefold.storage.quorum.validation import EntryFilter
from threefold.storage.stores.store import ObjectStore
from threefold.storage.stores.strays import is_stray, omitted_key

Sizes = Mapping[str, int]  # one source's listing


def stray_claims(listings: Collection[Sizes], counts: EntryFilter) -> set[str]:
    """Return the claims that must not be copied, because a second copy would make the next leader skip epochs.

    Two sources together list every claim. A single one may lack some, so nothing is concluded from it.
    """
    holders: dict[int, list[str]] = {}
    for sizes in listings if len(listings) >= QUORUM else ():
        for key in sizes:
            if key.startswith(f"{object_keys.EPOCHS}/"):
                holders.setdefault(object_keys.last_number(key) or 0, []).append(key)
    return {keys[0] for epoch, keys in holders.items() if skips_numbers(epoch, holders) and not counts(epoch, 0)}


async def strays_among(
    failed: Collection[str], listings: Collection[Sizes], stores: Sequence[ObjectStore], counts: EntryFilter
) -> set[str]:
    """Return the strays among the listed keys of which no source has given an intact copy. No entry is one."""
    strays = set()
    for key in failed:
        sizes = [each[key] for each in listings if key in each]
        is_slot = key.startswith(f"{object_keys.LOG}/") and has_key_form(key)
        if len(sizes) != 1 or (is_slot and counts(*(int(each, 16) for each in key.split("/")[1:]))):
            continue
        # Outside the log, only a seal is needed.
        if (is_slot and sizes[0] != SEAL_BYTES) or await is_stray(stores, key):
            strays.add(key)
    return strays


async def has_omission(target: ObjectStore, prefix: str, listings: Mapping[ObjectStore, Sizes]) -> bool:
    """Find out whether a source's listing lacks an object that it has. It may then lack one that only it has, too.

    That matters only before the target votes: from then on, its "absent" counts.
    """
    listed = {key for sizes in listings.values() for key in sizes}
    unlisted = {source: keys for source, sizes in listings.items() if (keys := listed - sizes.keys())}
    if not unlisted or isinstance(await target.read(object_keys.FORMAT, length=1), bytes):
        return False
    return any([await omitted_key(source, prefix, keys) for source, keys in unlisted.items()])

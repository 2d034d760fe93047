"""Finds the needed objects that the stores no longer have, with few requests while they have all."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from threefold.kernel.errors import Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.stores.store import ObjectStore, Unknown, Unreadable, list_keys
from threefold.storage.vault.presence import has_one, presence_of


async def absent_objects(
    stores: Mapping[str, ObjectStore], prefix: str, needed: Iterable[tuple[str, ...]]
) -> dict[str, frozenset[str]]:
    """Return the first key of each needed object that two stores lack and none shows. Raises Unavailable.

    Each item of ``needed`` has the possible keys of one object below ``prefix``. The listings only say which objects
    to ask for by key (invariant 2). Each key comes with the stores that did not answer, and may still have the object.
    """
    unlisted = set(needed)
    pending = {asyncio.create_task(list_keys(store, prefix)) for store in stores.values() if unlisted}
    try:
        while pending and unlisted:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            listed = set[str]().union(*(task.result() or () for task in done))
            unlisted = set(filter(listed.isdisjoint, unlisted))
    finally:
        await cancel_and_wait(*pending)
    answers = await presence_of(stores, unlisted, has_one, enough=1)
    absent = {keys[0]: where for keys, where in answers.items() if not where.on}
    for key, where in absent.items():
        if len(where.absent) < QUORUM:
            raise Unavailable(f"too few stores answer whether {key} exists", hint="run `threefold store status`")
    return {key: where.unknown for key, where in absent.items()}


async def silent_stores(stores: Mapping[str, ObjectStore], keys: Iterable[str]) -> set[str]:
    """Return the stores that do not answer for one of these objects."""
    answers = [(name, await store.read(key, length=1)) for key in keys for name, store in stores.items()]
    return {name for name, answer in answers if isinstance(answer, Unknown) and not isinstance(answer, Unreadable)}

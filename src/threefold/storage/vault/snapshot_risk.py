"""Describes the risk that a simultaneous prune has taken objects from a new snapshot, and withdraws such a snapshot.

`Vault.endangered` (chunk_store.py) makes the check, and delete_intents.py explains why it is sufficient.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Protocol

from threefold.kernel.clock import Clock
from threefold.kernel.majority import QUORUM, STORES
from threefold.storage.stores.store import ABSENT, ObjectStore
from threefold.storage.vault.presence import Presence

_RETRY_PAUSES_S: Final = (0.5, 2.0, 8.0)


@dataclass(frozen=True, slots=True)
class SnapshotRisk:
    """The finding that a snapshot may lose objects that it needs, with the reason in ``why``.

    ``known`` is False if the loss is only possible, because too few stores answer.
    """

    why: str
    known: bool = True


class NeededLog(Protocol):
    """The log objects that a snapshot needs (snapshot/needed_log.py)."""

    def needs(self, key: str) -> bool:
        """Decide whether a restore of the snapshot may need the log object with this key."""

    async def presence(self, *, enough: int) -> Mapping[str, Presence]:
        """Find out which stores have each log segment that the snapshot needs, as `presence_of` does."""


def too_few_copies(presence: Mapping[str, Presence], what: str, *, needed: int) -> SnapshotRisk | None:
    """Return the risk for a snapshot if some of its objects were not found on two stores, or else None.

    The risk is certain if an object is absent on so many stores that fewer than ``needed`` can have it. ``what`` names
    the objects in the message.
    """
    few = {key: found for key, found in sorted(presence.items()) if len(found.on) < QUORUM}
    lost = [key for key, found in few.items() if len(found.absent) > STORES - needed]
    if lost:
        return SnapshotRisk(f"{len(lost)} of its {what} were deleted while it was taken (the first is {lost[0]})")
    if few:
        why = f"{len(few)} of its {what} may not be on two stores (the first is {next(iter(few))})"
        return SnapshotRisk(why, known=False)
    return None


async def withdraw(stores: Mapping[str, ObjectStore], clock: Clock, key: str) -> list[str]:
    """Delete the manifest ``key`` on all stores, and return the names of the stores that may still have it.

    A remaining copy must be reported: filling would copy it back to the other stores.
    """
    held: list[str] = []
    clean = 0
    for pause in (*_RETRY_PAUSES_S, None):
        await asyncio.gather(*(store.delete([key]) for store in stores.values()))
        # Check all stores, and once more after it is gone: a filling in progress may have copied it back.
        found = await asyncio.gather(*(store.read(key, length=1) for store in stores.values()))
        held = [name for name, answer in zip(stores, found, strict=True) if answer is not ABSENT]
        clean = 0 if held else clean + 1
        if clean > 1 or pause is None:
            break
        await clock.sleep(pause)
    return held

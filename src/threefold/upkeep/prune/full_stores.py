"""What a prune does on full stores: it writes its marks into their reserves, and repacks only what fits there."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from threefold.kernel.errors import Unavailable
from threefold.kernel.majority import QUORUM
from threefold.storage.room import Room
from threefold.storage.stores.confirm import Stored, create_confirmed
from threefold.storage.stores.reserve import ask_room, create_from_reserve, refuses_writes
from threefold.storage.stores.store import Full, ObjectStore
from threefold.upkeep.prune.sparse import MIB, Thresholds

_NO_RESERVE_HINT: Final = (
    "prune deletes only what it has announced on two stores. Give them a few MB: raise the quota, free room on the "
    "disk, or have a store that keeps deleted objects remove its oldest "
    "(docs/howto/prune-old-snapshots.md#full-stores). Then run it again. Delete no objects by hand"
)


@dataclass(frozen=True, slots=True)
class Rooms:
    """What is known of the stores' room. The stores in ``refusing`` report none, and have refused a write as full.

    On the stores in ``keeping``, a delete frees room only after their period.
    """

    reported: Mapping[str, Room] = field(default_factory=dict)
    refusing: frozenset[str] = frozenset()
    keeping: frozenset[str] = frozenset()

    def full(self, *, after_bytes: int = 0) -> list[str]:
        """Return the names of the stores that are full, or would be with ``after_bytes`` more."""
        short = {name for name, room in self.reported.items() if replace(room, free=room.free - after_bytes).is_full}
        return sorted(short | self.refusing)

    def too_small_for(self, size: int) -> list[str]:
        """Return the stores on which a prune cannot rewrite ``size`` bytes.

        It may use the reserves only if a store is full already. Otherwise it must leave room for the commits, and so it
        must on a store that keeps, where the old objects give no room back in time.
        """
        if not self.full():
            return self.full(after_bytes=size)
        short = {name for name, room in self.reported.items() if room.free + room.reserve <= size}
        short |= self.keeping.intersection(self.full(after_bytes=size))
        return sorted(short | self.refusing)

    def fitted(self, thresholds: Thresholds) -> Thresholds:
        """Adapt a repack to full stores: a small gain counts, and the copies take at most half of what is left."""
        if not (self.full() and self.reported):
            return thresholds
        left = min(room.free + room.reserve for room in self.reported.values())
        return replace(
            thresholds, min_gain=min(thresholds.min_gain, MIB), max_copied=min(thresholds.max_copied, left // 2)
        )


async def measure_rooms(stores: Mapping[str, ObjectStore], *, may_write: bool) -> Rooms:
    """Ask each store for its room. With ``may_write``, test those that report none by a write."""
    reported: dict[str, Room] = {}
    refusing: set[str] = set()

    async def measure(name: str, store: ObjectStore) -> None:
        """Record what one store shows."""
        if room := await ask_room(store):
            reported[name] = room
        elif may_write and await refuses_writes(store):
            refusing.add(name)

    await asyncio.gather(*(measure(name, store) for name, store in stores.items()))
    return Rooms(reported, frozenset(refusing))


async def announce(stores: Mapping[str, ObjectStore], key: str, body: bytes) -> None:
    """Write a mark, an intent or a record to two stores, if necessary into their reserves. Raises Unavailable."""
    answers = {name: await create_confirmed(store, key, body) for name, store in stores.items()}
    placed = sum(isinstance(answer, Stored) for answer in answers.values())
    for name, answer in answers.items():
        if placed < QUORUM and isinstance(answer, Full):
            answers[name] = await create_from_reserve(stores[name], key, body, answer)
            placed += isinstance(answers[name], Stored)
    if placed >= QUORUM:
        return
    failure = f"could not write {key} to two stores"
    if full := [name for name, answer in answers.items() if isinstance(answer, Full)]:
        raise Unavailable(f"{failure}: no room and no reserve is left on {', '.join(full)}", hint=_NO_RESERVE_HINT)
    raise Unavailable(failure, hint="nothing was deleted by it; run the command again later")

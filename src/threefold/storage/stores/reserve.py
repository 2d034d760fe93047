"""Keeps some room on each store, so that a prune can write its mark and its delete intent when the store is full.

Threefold's own server keeps that room itself (storage/server/engine.py). Any other store gets a few objects of random
bytes. They hold no data, so deleting them needs no intent. They are under probe/, where every access key may delete.

A waiting leader takes whatever room is freed. So the reserve has several pieces, and each is deleted only just before
the write that needs it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from typing import Final

from threefold.storage.room import Room
from threefold.storage.stores.confirm import KeyTaken, Stored, create_confirmed
from threefold.storage.stores.store import Full, ObjectStore, Unknown, hangs, list_keys, reported_room

_PREFIX: Final = "probe/reserve"
_PIECES: Final = [f"{_PREFIX}/{number}" for number in range(8)]
_PIECE_BYTES: Final = 512 << 10
_TEST_KEY: Final = "probe/room/write"
_TEST_BYTES: Final = 64 << 10
_READS_FOR_ROOM: Final = 2  # the first request of a process uses obstore, which shows no headers (remote.py)


async def ask_room(store: ObjectStore) -> Room | None:
    """Return the store's present room, or None if it reports none. This sends small reads."""
    for _ in range(_READS_FOR_ROOM):
        if hangs(store) or isinstance(await store.read("format"), Unknown):
            return None
        if room := reported_room(store):
            return room
    return None


async def refuses_writes(store: ObjectStore) -> bool:
    """Decide by a small write whether a store is full. One that does not answer does not count as full."""
    if hangs(store):
        return False
    answer = await store.write(_TEST_KEY, os.urandom(_TEST_BYTES))
    if answer is None:
        await store.delete([_TEST_KEY])
    return isinstance(answer, Full)


async def keep_reserves(stores: Mapping[str, ObjectStore]) -> None:
    """Complete the reserve of each store. After a failure, the next snapshot or prune tries again."""
    await asyncio.gather(*map(_keep_reserve, stores.values()))


async def _keep_reserve(store: ObjectStore) -> None:
    """Create the missing pieces of the reserve, unless the store keeps room by itself."""
    room = reported_room(store) or await ask_room(store)
    if (room and room.keeps_reserve) or hangs(store):
        return
    present = await list_keys(store, _PREFIX)
    if present is None:
        return
    for key in _PIECES:
        # The bytes are random, because a store may compress them.
        if key not in present and isinstance(await store.create(key, os.urandom(_PIECE_BYTES)), Unknown):
            return


async def create_from_reserve(store: ObjectStore, key: str, body: bytes, refusal: Full) -> Stored | KeyTaken | Unknown:
    """Repeat a create that a full store has refused, and give up as many pieces of the reserve as it needs."""
    for piece in _PIECES:
        if await store.delete([piece]) is not None:
            break
        answer = await create_confirmed(store, key, body)
        if not isinstance(answer, Full):
            return answer
    return refusal

"""Finds out for a scrub whether a store has an entry in a short bundle, so that its empty slot is no defect.

A bundle counts only after it was read and verified. So the entries of a damaged one are repaired in their slots.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from threefold.kernel.clock import Clock
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.bundles import entries_in
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.stores.store import ObjectStore, list_keys
from threefold.storage.terms import BUNDLE_PERIOD_S

_ARRIVES_WITHIN_S: Final = BUNDLE_PERIOD_S + 2.0

_Position = tuple[int, int]  # epoch and slot


class BundledCopies:
    """The short bundles of the stores, for entries that were settled before this object was made."""

    def __init__(self, stores: Mapping[str, ObjectStore], codec: Codec, clock: Clock) -> None:
        self._stores = stores
        self._scope = Scope(tuple(stores), codec.fork(), "")
        self._clock = clock
        self._complete_at = clock.monotonic() + _ARRIVES_WITHIN_S
        self._listings: dict[str, dict[_Position, range]] = {}  # by store: the slots of each entry's bundle
        self._complete: set[str] = set()  # the stores that were listed after their last bundle was due
        self._read: set[tuple[str, str]] = set()  # store and key
        self._bodies: dict[tuple[str, _Position], bytes] = {}
        self._turn = asyncio.Lock()

    async def body_of(self, store: str, at: _Position) -> bytes | None:
        """Return an entry from an intact bundle of ``store``, or None. Waits for one that the leader still collects."""
        async with self._turn:
            if store not in self._listings:
                await self._list(store)
            if self._listings[store] and at not in self._listings[store] and store not in self._complete:
                await self._clock.sleep(max(self._complete_at - self._clock.monotonic(), 0.0))
                await self._list(store)
                self._complete.add(store)
            if (slots := self._listings[store].get(at)) is not None:
                await self._load(store, at[0], slots)
            return self._bodies.get((store, at))

    async def _list(self, store: str) -> None:
        """List a store's short bundles. If that fails, its entries are copied into their slots, which does no harm."""
        keys = await list_keys(self._stores[store], object_keys.BUNDLES) or ()
        bundles = filter(None, map(object_keys.short_bundle_of, keys))
        self._listings[store] = {(epoch, slot): slots for epoch, slots in bundles for slot in slots}

    async def _load(self, store: str, epoch: int, slots: range) -> None:
        """Read and verify a bundle once, and keep its entries."""
        key = object_keys.short_bundle_key(epoch, slots)
        if (store, key) not in self._read:
            self._read.add((store, key))
            entries = entries_in(self._scope, epoch, slots.start, slots, await self._stores[store].read(key))
            self._bodies.update(((store, entry.position), entry.body) for entry in entries)

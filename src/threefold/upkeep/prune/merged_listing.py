"""Merges the stores' listings of a prefix, in key order. Listings are hints and not proof (invariant 2).

A store whose listing is incomplete is added to ``silent``: a key missing from its listing may still exist there.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import Final

from threefold.kernel.clock import Clock
from threefold.storage.stores.store import ListedObject, ObjectStore, Page, Unknown

_TRIES: Final = 3
_PAUSE_S: Final = 0.3


@dataclass(frozen=True, slots=True)
class ListedCopies:
    """A key, and the size that each store lists for it."""

    key: str
    sizes: Mapping[str, int]


async def union(
    stores: Mapping[str, ObjectStore], prefix: str, clock: Clock, silent: dict[str, str], *, after: str = ""
) -> AsyncIterator[ListedCopies]:
    """Yield every key that any store lists, in order. ``silent`` receives the stores that fail, with the reason."""
    listings = {name: _StoreListing(store, prefix, after) for name, store in stores.items() if name not in silent}
    while listings:
        await asyncio.gather(*(listing.fill(clock) for listing in listings.values()))
        for name, listing in list(listings.items()):
            if listing.trouble:
                silent[name] = listing.trouble
            if listing.trouble or (listing.last and not listing.page):
                del listings[name]
        # Yield keys up to the first page end of all stores: beyond it a store could still list an earlier key.
        last_complete = min((listing.page[-1].key for listing in listings.values() if not listing.last), default=None)
        heads: dict[str, dict[str, int]] = {}
        for name, listing in listings.items():
            for listed in listing.take(last_complete):
                heads.setdefault(listed.key, {})[name] = listed.size
        for key in sorted(heads):
            yield ListedCopies(key, heads[key])


class _StoreListing:
    """One store's listing, a page at a time."""

    def __init__(self, store: ObjectStore, prefix: str, after: str) -> None:
        self._store = store
        self._prefix = prefix
        self._after = after
        self.page: list[ListedObject] = []
        self.last = False
        self.trouble = ""

    async def fill(self, clock: Clock) -> None:
        """Fetch the next page if the current one is used up. Set ``trouble`` if all attempts fail."""
        for attempt in range(_TRIES):
            if self.page or self.last:
                return
            answer = await self._store.list(self._prefix, after=self._after)
            if isinstance(answer, Page):
                self.page = list(answer.objects)
                self.last = answer.last or not answer.objects
                self._after = answer.objects[-1].key if answer.objects else self._after
                return
            if attempt + 1 < _TRIES:
                await clock.sleep(_PAUSE_S * (1 + attempt))
        self.trouble = answer.reason if isinstance(answer, Unknown) else "it returned no listing"

    def take(self, last_complete: str | None) -> list[ListedObject]:
        """Remove and return the keys up to ``last_complete``, or all if it is None (every listing is at its end)."""
        taken = [listed for listed in self.page if last_complete is None or listed.key <= last_complete]
        self.page = self.page[len(taken) :]
        return taken


@dataclass(slots=True)
class StoreListing:
    """What one store lists under one prefix."""

    objects: int = 0
    bytes: int = 0


async def holdings(
    stores: Mapping[str, ObjectStore], prefix: str, clock: Clock, silent: dict[str, str]
) -> dict[str, StoreListing]:
    """Count the objects and bytes under ``prefix`` for each store, with one page in memory at a time.

    ``silent`` receives the stores whose listing fails, with the reason.
    """

    async def count(name: str, store: ObjectStore) -> None:
        """Add up one store's listing, page by page."""
        listing = _StoreListing(store, prefix, "")
        while not (listing.last and not listing.page):
            await listing.fill(clock)
            if listing.trouble:
                silent[name] = listing.trouble
                return
            found[name].objects += len(listing.page)
            found[name].bytes += sum(listed.size for listed in listing.page)
            listing.page = []

    found = {name: StoreListing() for name in stores}
    await asyncio.gather(*(count(name, store) for name, store in stores.items()))
    return found

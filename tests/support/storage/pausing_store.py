"""A store that pauses a prune at a chosen request."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from tests.support.storage.memory import MemoryStore
from threefold.storage.stores.store import Unknown


class PausingStore(MemoryStore):
    """A store that pauses before the first delete."""

    def __init__(self, of: MemoryStore, deleting: asyncio.Event, resume: asyncio.Event) -> None:
        super().__init__(of.name)
        self.objects = of.objects
        self._deleting, self._resume = deleting, resume

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        self._deleting.set()
        await self._resume.wait()
        return await super().delete(keys)

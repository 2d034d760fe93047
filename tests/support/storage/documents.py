"""Stored documents on stores that fail."""

from __future__ import annotations

from collections.abc import Sequence

from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES
from tests.support.waiting import delay
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.stores.store import CreateResult, Gone, Locked, Page, Unknown

KEY = "documents/drills/a"


class FailingStore(MemoryStore):
    """``down``: every answer is unknown. ``hanging``: there is no answer."""

    down = hanging = False
    may_delete = True

    async def fails(self) -> bool:
        while self.hanging:
            await delay(0.05)
        return self.down

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        return Unknown("down") if await self.fails() else await super().create(key, body)

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("down") if await self.fails() else await super().read(key, start=start, length=length)

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        return Unknown("down") if await self.fails() else await super().list(prefix, after=after, limit=limit)

    async def delete(self, keys: Sequence[str]) -> None | Locked | Unknown:
        return Unknown("denied") if await self.fails() or not self.may_delete else await super().delete(keys)


def three_stores(kind: str = "drills") -> tuple[dict[str, FailingStore], StoredDocuments]:
    stores = {name: FailingStore(name) for name in NAMES}
    return stores, StoredDocuments(stores, KEYRING, CLOCK, kind)


async def stored_form(body: bytes) -> bytes:
    """The object `KEY` as one writer encrypts it."""
    stores, documents = three_stores()
    await documents.put("a", body)
    return stores["S1"].objects[KEY]

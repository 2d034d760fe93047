"""Collects chunks in packs, and uploads each full pack to two stores."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from threefold.storage.files.set_objects import ChunkRow, Container, JournalEntry, pack_rows
from threefold.storage.files.set_stores import SetStores
from threefold.storage.stores.copy_order import is_slow
from threefold.storage.vault.pack import PackBuilder
from threefold.storage.vault.uploads import Uploads

_INLINE_BYTES: Final = 2 * 2**20  # an entry holds this much content itself; commits wait for the slots before theirs


class Packer:
    """Collects the chunks of one journal entry or manifest in packs, and records the location of each.

    ``new_id`` returns the id of the next pack. Use `add` in one thread at a time, and not during `upload_full`.
    """

    def __init__(self, stores: SetStores, uploads: Uploads, new_id: Callable[[], str]) -> None:
        """Start without a pack. The packs that are filled later go to the stores through ``uploads``."""
        self.containers: list[Container] = []
        self.rows: list[ChunkRow] = []
        self._stores = stores
        self._uploads = uploads
        self._new_id = new_id
        self._builder: PackBuilder | None = None

    @property
    def full(self) -> bool:
        """Return whether the current pack is full, so that the caller should call `upload_full`."""
        return self._builder is not None and self._builder.full

    def add(self, name: bytes, size: int, compressed: bytes) -> ChunkRow:
        """Encrypt a compressed chunk of ``size`` plain bytes, add it to the current pack, and return its location."""
        self._builder = self._builder or PackBuilder(self._new_id(), self._stores.keyring)
        place = self._builder.add(name, size, compressed)
        self.rows.append((name, len(self.containers), place.offset, place.stored, size))
        return self.rows[-1]

    async def upload_full(self) -> None:
        """Begin the upload of the current pack if it is full. Raises Unavailable."""
        if self.full:
            await self.end_pack()

    async def end_pack(self) -> None:
        """Begin the upload of the current pack, if there is one, even if it is not full. Raises Unavailable."""
        if self._builder is not None:
            key = self._stores.pack_key(self._builder.pack)
            await self._uploads.put(key, self._finish(self._builder, key))

    async def entry(self, entry: JournalEntry) -> tuple[JournalEntry, bytes]:
        """Finish packing, and return ``entry`` with the locations of the chunks, and the pack to store inside it.

        The last pack goes inside the entry if it is small; otherwise it is uploaded, and the returned pack is empty.
        The uploaded packs are on two stores after `Uploads.settle`.
        """
        own = b""
        if self._builder is not None and self._fits_into_entry(self._builder.size):
            own = self._finish(self._builder, "")
        await self.end_pack()
        return replace(entry, chunks=pack_rows(self.rows), containers=tuple(self.containers)), own

    def _fits_into_entry(self, size: int) -> bool:
        """Decide whether content goes inside its entry. Commits wait for every entry, also for one of the backlog."""
        delays_commits = not self._uploads.is_awaited and is_slow(self._stores.stores.values(), size)
        return size <= _INLINE_BYTES and not delays_commits

    def _finish(self, builder: PackBuilder, key: str) -> bytes:
        """Complete the current pack, record it as a container with the object key ``key``, and return its bytes."""
        body, self._builder = builder.finish(), None
        self.containers.append(Container(key, builder.pack, 0, len(body)))
        return body

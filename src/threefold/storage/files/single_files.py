"""Writes and reads the single copies of a set: its changes while only one store answers (quorum/single_copies.py).

A *stream* of them has the format of a journal's run, under other keys and on one store. It claims and seals nothing.
Its writer begins with what that store shows of the set, with the earlier streams, and stores the differences. A reader
adds a version unless the journal has a later one of its path, because the files agent may have caught up in part.
"""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from itertools import count, takewhile
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound, Unavailable, UnknownMasterKey
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.journal_writer import JournalWriter
from threefold.storage.files.set_objects import JournalEntry, decode_slot
from threefold.storage.files.set_stores import SetStores
from threefold.storage.quorum.declarations import Declared, list_declarations
from threefold.storage.quorum.log_parts import timeline_of
from threefold.storage.quorum.single_copies import period_of, single_prefix
from threefold.storage.quorum.single_reader import list_single_copies
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.uploads import Uploads

_ENTRY: Final = re.compile(r"[^.]+\.files\.([^.]+)\.(\w+)\.([0-9a-f]{12})")
_READS_AT_ONCE: Final = 16


class SingleStores(SetStores):
    """Reads a set from one store, and writes a new stream of single copies there."""

    def __init__(self, store: ObjectStore, keyring: Keyring, clock: Clock, name: str, period: str) -> None:
        """``period`` is the key of the declaration of the guard's period."""
        super().__init__({store.name: store}, keyring, clock, name)
        self._prefix = single_prefix(period)
        self._stream = f"{clock.now():%Y%m%dT%H%M%SZ}_{clock.new_id()[:8]}"

    def slot_key(self, run: int, slot: int) -> str:  # noqa: ARG002 - a stream has no run
        return f"{self._prefix}files.{self.name}.{self._stream}.{slot:012x}"

    def pack_key(self, pack: str) -> str:
        return f"{self._prefix}pack.{self.name}.{pack}"

    def uploads(self, *, awaited: bool) -> Uploads:  # noqa: ARG002 - no commit waits for a single copy
        return Uploads(self.stores, self.clock, copies=1)

    def another(self) -> SetStores:
        (store,) = self.stores.values()
        return SingleStores(store, self.keyring, self.clock, self.name, period_of(self._prefix))

    async def claim(self, kind: str) -> int:  # noqa: ARG002
        """Refuse a run or a manifest: one store must never decide about the journal."""
        raise Unavailable(f"the journal of {self.name} needs two stores")


async def begin_stream(catalogue: Catalogue, line: int) -> JournalWriter:
    """Load the catalogue from one store, and return the writer of a new stream for the primary's ``line``.

    Raises NotFound unless the set's newest branch is on that line: only an agent with two stores begins a branch.
    """
    await catalogue.load()
    if catalogue.newest_line != line:
        raise NotFound(f"the files of {catalogue.stores.name} were not yet protected for this database")
    stores = catalogue.stores
    await _add_streams(catalogue, await list_declarations(stores.stores, stores.keyring))
    # A later branch inherits only from lower runs, so the versions get the newest run that exists.
    return JournalWriter(stores, catalogue.summary.run)


@asynccontextmanager
async def open_with_single_copies(stores: SetStores) -> AsyncIterator[Catalogue]:
    """Load all that can be restored of a set: its catalogue, and its single copies. Raises as `open_catalogue`."""
    listing = asyncio.create_task(list_declarations(stores.stores, stores.keyring))
    try:
        async with open_catalogue(stores) as catalogue:
            await _add_streams(catalogue, await listing)
            yield catalogue
    finally:
        await cancel_and_wait(listing)


async def _add_streams(catalogue: Catalogue, declared: Declared) -> None:
    """Add the streams to a loaded catalogue, unless the journal has caught up with them. Raises Unavailable."""
    stores = catalogue.stores
    line = catalogue.newest_line
    has_backlog = catalogue.summary.completeness[line].pending > 0
    listed = await list_single_copies(declared, timeline_of(line), stores.note, ended=has_backlog)
    streams: dict[str, dict[int, str]] = defaultdict(dict)
    for key in listed:
        match = _ENTRY.fullmatch(key)
        if match and match[1] == stores.name:
            streams[match[2]][int(match[3], 16)] = key
    for _, slots in sorted(streams.items()):
        await _add_stream(catalogue, slots, listed)


async def _add_stream(catalogue: Catalogue, slots: Mapping[int, str], holders: Mapping[str, str]) -> None:
    """Add a stream's entries up to the first that is missing or damaged: later ones can rely on its chunks."""
    stores = catalogue.stores

    async def read(key: str) -> JournalEntry | None:
        holder = SetStores({holders[key]: stores.stores[holders[key]]}, stores.keyring, stores.clock, stores.name)
        try:
            copies = await holder.copies(key, decode_slot)
        except UnknownMasterKey:
            raise
        except Damaged:
            catalogue.summary.lost[key] = 0
            return None
        return next((entry for entry in copies if isinstance(entry, JournalEntry)), None)

    keys = [slots[slot] for slot in takewhile(slots.__contains__, count())]
    for first in range(0, len(keys), _READS_AT_ONCE):
        for entry in await asyncio.gather(*map(read, keys[first : first + _READS_AT_ONCE])):
            if entry is None:
                return
            await asyncio.to_thread(catalogue.add_single, entry)

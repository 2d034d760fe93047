"""Reads and writes the entries of the erasure ledger as stored documents (storage/quorum/documents.py).

    documents/erasures/{SHA-256 of the body}    one entry, with the lines that it has in the ledger's file

The name follows from the body, so two writers never compete for it, and a reader fetches only what its file lacks.
Only voting stores are asked: an emptied store would answer that there are no erasures.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from hashlib import sha256
from typing import Final

from threefold.kernel.errors import Unavailable
from threefold.kernel.majority import QUORUM
from threefold.protect.components import Components
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.store_status import StoreStatuses, read_store_statuses
from threefold_crm.erasing.erasure_ledger import ErasureEntry, entries_in

_KIND: Final = "erasures"
_STATUS_TIMEOUT_S: Final = 10.0
_MAX_PARALLEL_READS: Final = 16


class StoredErasures:
    """The ledger's entries in the stores of one system. Every method raises a ThreefoldError if it is not certain."""

    def __init__(self, parts: Components, statuses: StoreStatuses) -> None:
        self._voters = {name: parts.stores[name] for name in statuses.members}
        self._documents = StoredDocuments(self._voters, parts.keyring, parts.clock, _KIND)
        self.are_new = len(statuses.uninitialised) == len(parts.stores)  # no DRaaS server has used the stores yet

    @classmethod
    async def open(cls, parts: Components) -> StoredErasures:
        """Find out which stores vote."""
        reading = read_store_statuses(tuple(parts.stores))
        return cls(parts, await Driver(parts.stores, parts.clock).run(reading, timeout_s=_STATUS_TIMEOUT_S))

    def require_quorum(self) -> None:
        """Raise Unavailable unless two stores vote."""
        if len(self._voters) < QUORUM:
            raise Unavailable(
                f"too few stores answer with their data: {len(self._voters)} of 3", hint="see `threefold status`"
            )

    async def fetch(self, known: Collection[ErasureEntry], into: list[ErasureEntry]) -> None:
        """Add the entries that are not ``known`` to the list ``into``.

        After an error, the list has all that could be read, such as the entries of the only store that is left.
        """
        if self.are_new:
            return
        if self._voters:
            listed = await self._documents.names(at_least=min(len(self._voters), QUORUM))
            await self._read(set(listed) - set(map(_name_of, known)), into)
        self.require_quorum()

    async def put(self, entries: Collection[ErasureEntry]) -> None:
        """Put each entry on two stores."""
        self.require_quorum()
        for entry in entries:
            await self._documents.put(_name_of(entry), entry.encode())

    async def put_missing(self, entries: Collection[ErasureEntry]) -> None:
        """Put those entries on two stores that no store lists."""
        listed = set(await self._documents.names())
        await self.put([entry for entry in entries if _name_of(entry) not in listed])

    async def _read(self, names: Collection[str], into: list[ErasureEntry]) -> None:
        """Read the documents in parallel. One that fails does not keep the others from being read."""
        turn = asyncio.Semaphore(_MAX_PARALLEL_READS)

        async def read_one(name: str) -> None:
            async with turn:
                body = await self._documents.read(name)
            into.extend(entries_in(body or b"", f"the stored document {name}"))

        for failure in await asyncio.gather(*map(read_one, names), return_exceptions=True):
            if failure is not None:
                raise failure


def _name_of(entry: ErasureEntry) -> str:
    return sha256(entry.encode()).hexdigest()

"""Reads and extends the chain of successions, whose records are stored documents (quorum/documents.py).

    documents/successions/{number:010}

The records are read by key, in their order, and are never deleted. Earlier builds copy and repair them like any other
document.

**Successions come first.** A machine that was off has the settings and the keys of its time, and may be unable to use
the stores. It must still learn that it was replaced. So a record is encrypted with the first master key, which every
key file has, and `records_on` needs neither a quorum nor the membership. One authentic record shows a successor.
Only `StoredChain.read` can show that there is none.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from itertools import count
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Unavailable
from threefold.protect.production.succession import Chain, Succession, succession_from
from threefold.storage.quorum.document_procedures import DamagedOnOneStore
from threefold.storage.quorum.documents import StoredDocuments, open_document
from threefold.storage.quorum.object_keys import DOCUMENTS
from threefold.storage.stores.store import ObjectStore

_KIND: Final = "successions"
_NUMBERS_AT_ONCE: Final = 3  # a single store can lack a record, and have the next one
_LAST_COPY_HINT: Final = "bring back a store that is away, or else repair that file; remove it if it is a stray file"


class StoredChain:
    """The chain of one system. A caller that decides who leads must pass only voting stores."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self._documents = StoredDocuments(stores, keyring, clock, _KIND)

    async def read(self, known: Chain = ()) -> Chain:
        """Return the whole chain. Raises Unavailable unless two stores show where it ends.

        ``known`` is the result of an earlier read. Only its last record is read again: that one may have been on a
        single store, and may have lost its number to another.
        """
        chain = list(known[:-1])
        while (succession := await self._record(len(chain) + 1)) is not None:
            chain.append(succession)
        return tuple(chain)

    async def put(self, succession: Succession) -> bool:
        """Put a succession on two stores, and return False if another one has its number.

        A record that exists already is only copied to the stores that lack it. Raises as `StoredDocuments.put`.
        """
        body = json.dumps(asdict(succession)).encode()
        stored = await self._documents.put(_name(succession.number), body, for_all_key_files=True)
        return succession_from(json.loads(stored)) == succession

    async def _record(self, number: int) -> Succession | None:
        """Read one record, or return None if it does not exist.

        A record without an intact copy must not stop production. It keeps its number, and a scrub reports it.

        A single damaged copy at the end of the chain is the exception, and raises Unavailable. It may be a stray file.
        Two stores would then report its number absent later, and so hide every record that was stored after it.
        """
        try:
            body = await self._documents.read(_name(number), hurried=True)
        except DamagedOnOneStore as damage:
            if not await self._is_stored(number + 1):
                raise Unavailable(f"{damage.message}, and no other voting store has it", hint=_LAST_COPY_HINT) from None
            return Succession(number)
        except Damaged:
            return Succession(number)
        return None if body is None else succession_from(json.loads(body))

    async def _is_stored(self, number: int) -> bool:
        """Decide whether a record certainly exists. In a closed folder, every number looks like a damaged copy."""
        try:
            return await self._documents.read(_name(number), hurried=True) is not None
        except Damaged as damage:
            return not isinstance(damage, DamagedOnOneStore)


async def records_on(store: ObjectStore, keyring: Keyring) -> list[Succession]:
    """Return the authentic records that one store shows, whether or not it votes. Other objects prove nothing."""
    records: list[Succession] = []
    for first in count(1, _NUMBERS_AT_ONCE):
        numbers = range(first, first + _NUMBERS_AT_ONCE)
        found = [each for each in await asyncio.gather(*(_copy_on(store, keyring, each) for each in numbers)) if each]
        if not found:
            break
        records += found
    return records


async def _copy_on(store: ObjectStore, keyring: Keyring, number: int) -> Succession | None:
    """Return a store's copy of one record, or None unless it shows an authentic one."""
    key = f"{DOCUMENTS}/{_KIND}/{_name(number)}"
    if isinstance(stored := await store.read(key), bytes):
        with suppress(Damaged):
            return succession_from(json.loads(open_document(key, keyring, stored)))
    return None


def _name(number: int) -> str:
    """Return the name of the document with this number in the chain."""
    return f"{number:010}"

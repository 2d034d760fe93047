"""Reads and extends the chain of successions, whose records are stored documents (quorum/documents.py).

    documents/successions/{number:010}

The records are read by key, in their order, and are never deleted. Earlier builds copy and repair them like any other
document.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict
from typing import Final

from threefold.engine.production.succession import Chain, Succession, succession_from
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.stores.store import ObjectStore

_KIND: Final = "successions"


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
        stored = await self._documents.put(_name(succession.number), json.dumps(asdict(succession)).encode())
        return succession_from(json.loads(stored)) == succession

    async def _record(self, number: int) -> Succession | None:
        """Read one record, or return None if it does not exist.

        A record without an intact copy must not stop production. It keeps its number, and a scrub reports it.
        """
        try:
            body = await self._documents.read(_name(number), hurried=True)
        except Damaged:
            return Succession(number)
        return None if body is None else succession_from(json.loads(body))


def _name(number: int) -> str:
    """Return the name of the document with this number in the chain."""
    return f"{number:010}"

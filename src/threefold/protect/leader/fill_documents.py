"""Chooses the copy of a stored document with which a store is filled (quorum/document_procedures.py).

A copy that only one store holds may be that of a writer who has lost the name to another. So it is copied only if all
sources have answered, and not to a joining store while the old three stores can still decide the name.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from threefold.kernel.crypto.keys import Keyring
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.document_procedures import Copies
from threefold.storage.quorum.documents import open_document
from threefold.storage.stores.store import ObjectStore, Obstructed, Unknown

_SUCCESSION = re.compile(r"documents/successions/\d+")


@dataclass(frozen=True, slots=True)
class DocumentRule:
    """The rule by which a fill chooses among the sources' copies of a document.

    With ``settled_only``, only a copy that two sources hold is chosen. ``leaving`` is the store that is being replaced;
    it is also asked if the sources differ.
    """

    settled_only: bool = False
    leaving: ObjectStore | None = None

    async def copy_of(self, key: str, sources: Sequence[ObjectStore], keyring: Keyring) -> bytes | Unknown | None:
        """Return the copy of a document that the filled store should get, or None if no copy qualifies.

        Returns Unknown instead of None if a source did not answer. A damaged document does not keep a store from
        voting: a scrub reports it. A succession that is only obstructed does, because its absence would decide.
        """
        copies = Copies(partial(open_document, key, keyring))
        answers = await asyncio.gather(*(each.read(key) for each in sources))
        for store, answer in zip(sources, answers, strict=True):
            copies.add(store.name, answer)
        complete = len(copies.answered) == len(sources)
        one_is_enough = complete and len(sources) >= QUORUM and not self.settled_only
        if self.leaving is not None and len(copies.sealed) > 1:
            copies.add(self.leaving.name, await self.leaving.read(key))
        best = copies.best()
        if best is not None and (len(copies.holders()) >= QUORUM or one_is_enough):
            return copies.sealed[best]
        obstructed = [each for each in answers if isinstance(each, Obstructed)]
        if best is None and obstructed and _SUCCESSION.fullmatch(key):
            return obstructed[0]
        return None if complete else Unknown("a store does not answer")

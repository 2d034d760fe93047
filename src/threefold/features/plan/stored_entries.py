"""The entries that `threefold plan serve` writes into the stores, one document each.

entry-{id}     an entry of a timeline
claim-{id}     the process that carries out a request to move calls
first-start    the number of the last switch before the first start
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Mapping
from typing import Final

from threefold.features.plan.timeline import Entry, incident_of
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.report import Report
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.stores.store import ObjectStore

KIND: Final = "incidents"
_PREFIX: Final = "entry-"
_FIRST_START: Final = "first-start"
_CONCURRENT_READS: Final = 16


class StoredEntries:
    """Reads and writes the timeline entries of incidents in the stores.

    ``known`` holds the entries that were read or written, by id. An entry never changes, so it is read once.
    """

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, report: Report) -> None:
        self.known: dict[str, Entry] = {}
        self._documents = StoredDocuments(stores, keyring, clock, KIND)
        self._report = report
        self._damaged: set[str] = set()
        self._reads = asyncio.Semaphore(_CONCURRENT_READS)

    async def load(self, *, at_least: int = 1) -> None:
        """Read the entries that are new. Raises Unavailable if fewer than ``at_least`` stores answer."""
        names = await self._documents.names(at_least=at_least)
        listed = (name.removeprefix(_PREFIX) for name in names if name.startswith(_PREFIX))
        await asyncio.gather(*(self._read(id_) for id_ in listed if id_ not in self.known))

    async def add(self, entry: Entry) -> Entry:
        """Save an entry on two stores. Returns the one that its id already has, if any. Raises Unavailable.

        If the id has only damaged copies, the entry replaces them in memory, so that the entries after it are saved.
        """
        try:
            body = await self._documents.put(_PREFIX + entry.id, json.dumps(entry.as_record()).encode())
            self.known[entry.id] = _decode(body)
        except Damaged as error:
            self._report_damage(entry.id, error)
            self.known[entry.id] = entry
        return self.known[entry.id]

    async def remove(self, ids: Iterable[str]) -> None:
        removed = [id_ for id_ in ids if self.known.pop(id_, None)]
        await self._documents.remove(*(_PREFIX + id_ for id_ in removed))

    async def history(self, proposed: int) -> int:
        """The number of the last switch before the first start of any process. Raises Unavailable."""
        try:
            body = await self._documents.put(_FIRST_START, json.dumps({"switch": proposed}).encode())
        except Damaged as error:
            self._report_damage(_FIRST_START, error)
            return proposed
        return int(json.loads(body)["switch"])

    async def claim(self, id_: str, process: str) -> bool:
        """Whether ``process`` is the first that claims this id. Raises Unavailable."""
        body = json.dumps({"process": process}).encode()
        return await self._documents.put(f"claim-{id_}", body) == body

    async def _read(self, id_: str) -> None:
        """An entry that cannot be read now is left to the next `load`."""
        try:
            async with self._reads:
                body = await self._documents.read(_PREFIX + id_)
            if body is not None:
                self.known[id_] = _decode(body)
        except Unavailable:
            return
        except Damaged as error:
            self._report_damage(id_, error)

    def _report_damage(self, id_: str, error: Damaged) -> None:
        if id_ not in self._damaged:
            self._damaged.add(id_)
            self._report("cannot read an entry of a timeline", level="warning", reason=error.message, hint=error.hint)


def _decode(body: bytes) -> Entry:
    try:
        entry = Entry.from_record(json.loads(body))
        if entry.kind == "opened":
            incident_of(entry)
    except (KeyError, TypeError, ValueError):
        raise Damaged("an entry of a timeline is invalid", hint="a later version may have written it") from None
    return entry

"""The counts of losses and the decisions about them, as stored documents (quorum/documents.py).

    documents/losses/{id}-count       written by the leader
    documents/losses/{id}-accepted    written by `threefold status --accept-loss`

Both are read by key and authenticated. A document that cannot be read leaves the loss undecided.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final, TypeVar

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.parsing.json_records import dump_record, load_record
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.lost_commits import Acceptance, Loss, LossCount, marked
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history import EarlierPart, earlier_parts
from threefold.storage.quorum.object_keys import slot_key
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.recovery_reader import agreed_format, read_extent
from threefold.storage.quorum.store_status import read_store_statuses
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import ObjectStore

_KIND: Final = "losses"

T = TypeVar("T")


class StoredLosses:
    """Reads and writes the counts and the acceptances of losses in the stores."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._documents = StoredDocuments(stores, keyring, clock, _KIND)

    async def parts_before(self, leader: LeaderStatus) -> tuple[EarlierPart, ...]:
        """Return the parts of the log that precede the leader's part, as the slot 0 of its epoch lists them.

        Raises what `read_extent` raises.
        """
        if not leader.part:
            return ()
        statuses = await Driver(self._stores, self._clock).run(read_store_statuses(tuple(self._stores)))
        codec = Codec(self._keyring, agreed_format(statuses, self._keyring, QUORUM).log)

        async def accept(body: bytes) -> tuple[EarlierPart, ...]:
            """Verify that a store's copy is the leader's slot 0, and return the earlier parts that it lists."""
            start = await asyncio.to_thread(codec.fork().open, body)
            if (start.header.epoch, start.header.slot) != (leader.epoch, 0):
                raise Damaged("the object is not the slot of its key")
            return earlier_parts(start)

        try:
            reader = Reader({name: self._stores[name] for name in statuses.members}, self._clock, lambda _: None)
            return await reader.read(slot_key(leader.epoch, 0), accept)
        except NotFound:  # a later epoch has trimmed it
            return (await read_extent(self._stores, self._keyring, self._clock)).earlier

    async def read(self, earlier: Iterable[EarlierPart]) -> tuple[Loss, ...]:
        """Return a `Loss`, with its stored count and acceptance, for each marked part in ``earlier``, oldest first."""
        return tuple(await asyncio.gather(*map(self._loss, marked(earlier))))

    async def put_count(self, loss: Loss, count: LossCount) -> LossCount:
        """Store the count of a loss, and return the count that is stored: another leader may have been first.

        Raises what `StoredDocuments.put` raises.
        """
        return load_record(LossCount, await self._documents.put(_name(loss.part, "count"), dump_record(count)))

    async def accept(self, loss: Loss, by: str) -> Acceptance:
        """Store that the person ``by`` accepts a loss, and return the acceptance that was stored first.

        Raises what `StoredDocuments.put` raises.
        """
        decision = Acceptance(self._clock.now().isoformat(timespec="seconds"), by)
        return load_record(Acceptance, await self._documents.put(_name(loss.part, "accepted"), dump_record(decision)))

    async def _loss(self, part: EarlierPart) -> Loss:
        """Read the count and the acceptance of one marked part of the log."""
        (count, trouble), (accepted, _) = await asyncio.gather(
            self._document(_name(part, "count"), LossCount), self._document(_name(part, "accepted"), Acceptance)
        )
        return Loss(part, count, accepted, trouble)

    async def _document(self, name: str, kind: type[T]) -> tuple[T | None, str]:
        """Read a JSON document about a loss, and return its content and "".

        Returns None and "" if the document is absent, and None and the reason if it cannot be read.
        """
        try:
            body = await self._documents.read(name)
            return None if body is None else load_record(kind, body), ""
        except (Damaged, Unavailable) as error:
            return None, error.message
        except ValueError:
            return None, f"the document {_KIND}/{name} is invalid"


def _name(part: EarlierPart, what: str) -> str:
    """Return the name of a part's document, where ``what`` is "count" or "accepted"."""
    return f"{part.ended_by:010}-{what}"

"""Beacons: small objects that a process overwrites in every store, and that other processes read.

They show which processes are alive, which formats may be written, and whether an upgrade is under way. They never
decide where the log ends (invariant 2). A reader ignores damaged copies, and takes the newest of the others. A store
that does not answer in time is not a store without the beacon (invariant 7).

A `Beacon` describes one of them: its key, its record, and the order of its copies. `Certainty` says when the stores'
answers show the newest record, or show that there is none. Until then, the record is unknown.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from typing import Any, Final, Generic, TypeVar

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat, nonce_from
from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.kernel.majority import QUORUM, STORES
from threefold.storage.stores.fan_out import TIMEOUT_S, answers_before_deadline
from threefold.storage.stores.store import ABSENT, ObjectStore, Page, Unknown, Unreadable

PREFIX: Final = "beacons"

T = TypeVar("T")
_Stores = Mapping[str, ObjectStore]


class Certainty(Enum):
    """Which answers of the stores make a beacon known. A store without an answer never counts.

    A write reaches two stores, so the newest record is known when two stores have shown an intact copy or none. The
    members differ in what else they accept.
    """

    # A copy under a retired master key counts as none, and so does a damaged one once all three stores have answered.
    # The record would otherwise stay unknown, and never be replaced.
    USUAL = auto()
    # For the signs of life of a process. One intact copy is enough, because its reader watches whether it changes.
    ONE_COPY = auto()
    # For the records of lost data and of mass changes. They must be readable when the stores are damaged, and from a
    # single store.
    ANY_ANSWERS = auto()
    # For a writer that asks only some of the stores, and can wait: nothing else counts.
    INTACT_ONLY = auto()
    # For the fork. Other copies count only when every store has answered, because no further copy can appear then.
    INTACT_OR_LAST = auto()
    # For the notice of an upgrade. As before, but a copy may be the newest if only this process cannot read it.
    INTACT_OR_DAMAGED = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class BeaconCopies(Generic[T]):
    """What the stores have answered to the read of one beacon."""

    beacon: Beacon[T]
    asked: int  # the number of stores, with those that have not answered
    by_store: Mapping[str, T]  # the intact copies
    absent: int  # the number of stores that have none
    unknown_keys: Sequence[str]  # for each copy under a master key that the keyring lacks, the id of that key
    damaged: int  # the other copies that do not open
    unreadable: int  # the stores that report that they cannot read their copy

    @property
    def newest(self) -> T | None:
        """Return the newest intact copy, or None without one. That means "absent" only if the beacon `is_known`."""
        return max(self.by_store.values(), key=self.beacon.order, default=None)

    @property
    def is_known(self) -> bool:
        """Decide whether `newest` is the answer, by the beacon's `Certainty`."""
        definite = len(self.by_store) + self.absent
        if definite >= QUORUM:
            return True
        answered = definite + len(self.unknown_keys) + self.damaged
        match self.beacon.certainty:
            case Certainty.USUAL:
                return definite + len(self.unknown_keys) >= QUORUM or answered >= STORES
            case Certainty.ONE_COPY:
                return bool(self.by_store)
            case Certainty.ANY_ANSWERS:
                return answered >= min(QUORUM, self.asked)
            case Certainty.INTACT_ONLY:
                return False
            case Certainty.INTACT_OR_LAST:
                return answered + self.unreadable == self.asked
            case Certainty.INTACT_OR_DAMAGED:
                return definite + self.damaged == self.asked


@dataclass(frozen=True, slots=True)
class Beacon(Generic[T]):
    """One beacon, whose record is a ``T``.

    ``from_stored`` builds the record from its JSON, and is usually `reader_of` its class. ``to_stored`` is for a record
    with a layout of its own. ``order`` is highest for the newest copy. ``timeout_s`` and the methods' ``wait_for_all``
    are those of `answers_before_deadline`.
    """

    key: str
    format: DocumentFormat
    from_stored: Callable[[Any], T]
    _: KW_ONLY
    order: Callable[[T], Any]
    to_stored: Callable[[T], object] = lambda record: record
    certainty: Certainty = Certainty.USUAL
    timeout_s: float | None = TIMEOUT_S

    def encode(self, record: T, keyring: Keyring, nonce: bytes) -> bytes:
        """Encrypt a record. It is bound to the key, so a store cannot present it as another beacon."""
        return self.format.seal(self.to_stored(record), self.key, keyring, nonce)

    def decode(self, body: bytes, keyring: Keyring) -> T:
        """Decrypt one copy. Raises Damaged."""
        return self.format.open(body, self.key, keyring, self.from_stored)

    def copies_in(self, answers: Mapping[str, object], keyring: Keyring, asked: int = STORES) -> BeaconCopies[T]:
        """Decode the answers, by store, that have arrived from the ``asked`` stores."""
        intact: dict[str, T] = {}
        unknown_keys: list[str] = []
        damaged = 0
        for store, answer in answers.items():
            if isinstance(answer, bytes):
                try:
                    intact[store] = self.decode(answer, keyring)
                except UnknownMasterKey as error:
                    unknown_keys.append(error.key_id)
                except Damaged:
                    damaged += 1
        return BeaconCopies(
            beacon=self,
            asked=asked,
            by_store=intact,
            absent=sum(answer is ABSENT for answer in answers.values()),
            unknown_keys=unknown_keys,
            damaged=damaged,
            unreadable=sum(isinstance(answer, Unreadable) for answer in answers.values()),
        )

    async def read(self, stores: _Stores, keyring: Keyring, *, wait_for_all: bool = False) -> BeaconCopies[T]:
        """Read the beacon from all stores, and return the copies of those that answer in time."""
        answers = await answers_before_deadline(
            stores, lambda store: store.read(self.key), self.timeout_s, wait_for_all=wait_for_all
        )
        return self.copies_in(answers, keyring, len(stores))

    async def write(
        self, stores: _Stores, record: T, keyring: Keyring, clock: Clock, *, wait_for_all: bool = False
    ) -> dict[str, None | Unknown]:
        """Write a record to all stores, and return the answers that arrive in time, by store. See `accepted_by`."""
        body = self.encode(record, keyring, nonce_from(clock.new_id()))
        return await answers_before_deadline(
            stores, lambda store: store.write(self.key, body), self.timeout_s, wait_for_all=wait_for_all
        )

    async def publish(
        self, stores: _Stores, record: T, keyring: Keyring, clock: Clock, *, wait_for_all: bool = False
    ) -> bool:
        """Write a record to all stores, and return whether two have accepted it."""
        return len(accepted_by(await self.write(stores, record, keyring, clock, wait_for_all=wait_for_all))) >= QUORUM


def accepted_by(answers: Mapping[str, object]) -> set[str]:
    """Return the stores that have accepted a write or a deletion: their answer is None."""
    return {store for store, answer in answers.items() if answer is None}


async def list_beacons(stores: Mapping[str, ObjectStore], prefix: str, *, wait_for_all: bool = False) -> list[str]:
    """Return the sorted keys of the beacons that start with ``prefix``, from the stores that answer in time."""
    pages = await answers_before_deadline(stores, lambda store: store.list(PREFIX), wait_for_all=wait_for_all)
    return sorted({key for page in pages.values() if isinstance(page, Page) for key in beacon_keys(page, prefix)})


def beacon_keys(page: Page, prefix: str) -> list[str]:
    """Return the keys in a page of a listing that start with ``prefix``."""
    return [listed.key for listed in page.objects if listed.key.startswith(prefix)]

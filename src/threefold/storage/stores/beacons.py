"""Beacons: small objects that a process overwrites in every store, and that other processes read.

They show which processes are alive, which formats may be written, and whether an upgrade is under way. They never
decide where the log ends (invariant 2). A reader ignores damaged copies, and takes the newest of the others. A store
that does not answer in time is not a store without the beacon (invariant 7).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.storage.stores.fan_out import TIMEOUT_S, answers_before_deadline
from threefold.storage.stores.store import ABSENT, ObjectStore, Page, Unknown

PREFIX: Final = "beacons"

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class BeaconCopies(Generic[T]):
    """The copies of one beacon. Stores without a definite answer are not included."""

    by_store: Mapping[str, T]  # the valid copies
    absent: int  # the number of stores that have none
    unknown_keys: Sequence[str]  # for each copy under a master key that the keyring lacks, the id of that key

    def newest(self, sequence: Callable[[T], Any]) -> T | None:
        """Return the valid copy for which ``sequence`` returns the highest value, or None if no copy is valid."""
        return max(self.by_store.values(), key=sequence, default=None)


def decode_copies(answers: Mapping[str, object], decode: Callable[[bytes], T]) -> BeaconCopies[T]:
    """Decode the stores' answers to the read of a beacon, and skip the damaged copies.

    ``decode`` raises Damaged for an invalid copy.
    """
    valid: dict[str, T] = {}
    unknown_keys: list[str] = []
    for store, answer in answers.items():
        if isinstance(answer, bytes):
            try:
                valid[store] = decode(answer)
            except UnknownMasterKey as error:
                unknown_keys.append(error.key_id)
            except Damaged:
                continue
    return BeaconCopies(valid, sum(answer is ABSENT for answer in answers.values()), unknown_keys)


async def read_beacon(
    stores: Mapping[str, ObjectStore],
    key: str,
    decode: Callable[[bytes], T],
    within: float | None = TIMEOUT_S,
    *,
    wait_for_all: bool = False,
) -> BeaconCopies[T]:
    """Read a beacon from all stores, and return the decoded copies of those that answer in time.

    ``within`` and ``wait_for_all`` have the same meaning as in `answers_before_deadline`.
    """
    answers = await answers_before_deadline(stores, lambda store: store.read(key), within, wait_for_all=wait_for_all)
    return decode_copies(answers, decode)


async def write_beacon(
    stores: Mapping[str, ObjectStore],
    key: str,
    body: bytes,
    within: float | None = TIMEOUT_S,
    *,
    wait_for_all: bool = False,
) -> dict[str, None | Unknown]:
    """Write a beacon to all stores, and return the answers that arrive in time, by store.

    An answer of None means that the store has accepted the beacon.
    """
    return await answers_before_deadline(
        stores, lambda store: store.write(key, body), within, wait_for_all=wait_for_all
    )


async def list_beacons(stores: Mapping[str, ObjectStore], prefix: str, *, wait_for_all: bool = False) -> list[str]:
    """Return the sorted keys of the beacons that start with ``prefix``, from the stores that answer in time."""
    pages = await answers_before_deadline(stores, lambda store: store.list(PREFIX), wait_for_all=wait_for_all)
    return sorted({key for page in pages.values() if isinstance(page, Page) for key in beacon_keys(page, prefix)})


def beacon_keys(page: Page, prefix: str) -> list[str]:
    """Return the keys in a page of a listing that start with ``prefix``."""
    return [listed.key for listed in page.objects if listed.key.startswith(prefix)]

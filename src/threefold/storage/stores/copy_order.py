"""Sends the copies of an object in the order of need: first the two that commits wait for, and then the third.

On a fast line, and for a small object, all three begin at once. Otherwise the slowest store is the *spare*: its copy
waits, so that the other two have the whole line. It takes part as soon as one of them fails or stands still. If one is
only late, and the spare may be faster, it uses the room that this one leaves on the line.

A store away from the site is not held back beside one at the site (storage/terms.py). With such *prompt* stores, there
is no spare, and their copies do not pause.

This changes only when a request is sent. Any request can be delayed, so no protocol depends on that.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from math import inf
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.storage.line.carrier import SMALL_BYTES, Transfer, Urgency
from threefold.storage.line.sharing import loop_time, the_line
from threefold.storage.stores.confirm import KeyTaken, Stored, create_confirmed
from threefold.storage.stores.store import ObjectStore, Unknown, hangs

_LONG_WAIT_S: Final = 5.0


def quorum_rate(stores: Collection[ObjectStore]) -> float:
    """Return the bytes per second at which an object reaches two stores over a narrow line, or inf on a fast one."""
    speed = the_line().route(_fastest_first(stores)[:QUORUM][-1]).speed
    return speed.rate if speed.is_narrow else inf


def is_slow(stores: Collection[ObjectStore], size: int) -> bool:
    """Return whether the line is so narrow that ``size`` bytes need a noticeable time to reach two stores."""
    return size > SMALL_BYTES and the_line().route(_fastest_first(stores)[:QUORUM][-1]).speed.is_slow_for(size)


def are_arriving(stores: Collection[ObjectStore], *, awaited: bool = True) -> bool:
    """Return whether two stores seem to work, and bytes arrive. With ``awaited``, commits must wait for these."""
    routes = [the_line().route(each) for each in stores if not _stands_still(each)]
    working = [each for each in routes if not each.is_failing]
    return len(working) >= QUORUM and any(each.is_receiving(loop_time(), awaited=awaited) for each in working)


def awaited_bytes(stores: Collection[ObjectStore]) -> int:
    """Return how many bytes have yet to reach the stores before commits go on, or 0 if none are arriving."""
    if not are_arriving(stores):
        return 0
    return sum(the_line().route(each).awaited_bytes for each in stores)


async def create_in_background(store: ObjectStore, key: str, body: bytes) -> Stored | KeyTaken | Unknown:
    """Create a single copy as `create_confirmed` does, but leave the line to commits."""
    asked_at = loop_time()
    async with the_line().turn(store, len(body)) as transfer:
        return await _create(transfer, store, key, body, may_exist=loop_time() - asked_at > _LONG_WAIT_S)


class OrderedCopies:
    """The creates of one object on all ``stores``. With ``awaited``, commits wait for the first two."""

    def __init__(
        self, stores: Collection[ObjectStore], key: str, body: bytes, *, awaited: bool, prompt: Collection[str] = ()
    ) -> None:
        self.size = len(body)
        self._key = key
        self._body = body
        self._awaited = awaited
        self._prompt = prompt
        self._lacking = list(stores)
        self._stored = 0
        self._has_failure = False
        self._began_at = loop_time()
        self._late_at = inf
        self._transfers: dict[str, Transfer] = {}
        has_spare = awaited and not prompt and len(stores) > QUORUM and is_slow(stores, self.size)
        self.spare = _fastest_first(stores)[-1] if has_spare else None

    @property
    def is_stored(self) -> bool:
        """Return whether two stores have the object."""
        return self._stored >= QUORUM

    @property
    def waits_for_silent_store(self) -> bool:
        """Return whether only stores that hang still lack the object."""
        return all(map(hangs, self._lacking))

    @property
    def waits_for_line(self) -> bool:
        """Return whether the third copy is expected to be late, because the first two need the line."""
        return self.spare is not None or (self._awaited and bool(self._prompt) and self.size > SMALL_BYTES)

    def is_arriving_at(self, store: ObjectStore) -> bool:
        """Return whether a part of this object has reached ``store``, and the rest is on its way."""
        transfer = self._transfers.get(store.name)
        if transfer is None or not transfer.delivered:
            return False
        return transfer in the_line().route(store).moving(loop_time())

    async def create_on(self, store: ObjectStore) -> Stored | KeyTaken | Unknown:
        """Make one attempt to create the copy on ``store``, when its turn has come."""
        if self.size <= SMALL_BYTES:
            return self._noted(store, await create_confirmed(store, self._key, self._body))
        need = partial(self._need_of, store) if self._awaited else None
        async with the_line().turn(store, self.size, need) as transfer:
            self._transfers[store.name] = transfer
            may_exist = transfer.need() is Urgency.BACKGROUND and loop_time() - self._began_at > _LONG_WAIT_S
            try:
                return self._noted(store, await _create(transfer, store, self._key, self._body, may_exist=may_exist))
            finally:
                del self._transfers[store.name]

    def _noted(self, store: ObjectStore, answer: Stored | KeyTaken | Unknown) -> Stored | KeyTaken | Unknown:
        """Count a store's answer, and return it."""
        if isinstance(answer, Stored):
            self._lacking.remove(store)
            self._stored += 1
            # However two copies share a line, the second needs at most as long again as the first.
            self._late_at = 2 * loop_time() - self._began_at
        else:
            self._has_failure = True
        return answer

    def _need_of(self, store: ObjectStore) -> Urgency:
        """Decide how urgent the copy of an awaited object on ``store`` is now."""
        if self.is_stored:
            return Urgency.SPARE if store.name in self._prompt else Urgency.BACKGROUND
        if store is not self.spare or self._has_failure:
            return Urgency.AWAITED
        others = [each for each in self._lacking if each is not store]
        if any(map(_stands_still, others)):
            return Urgency.AWAITED
        line = the_line()
        now = loop_time()
        is_worth_trying = now >= self._late_at and line.route(store).could_overtake(line.route(others[0]), now)
        return Urgency.SPARE if is_worth_trying else Urgency.PAUSED


async def _create(
    transfer: Transfer, store: ObjectStore, key: str, body: bytes, *, may_exist: bool
) -> Stored | KeyTaken | Unknown:
    """Create a copy during its turn. With ``may_exist``, a slow one is first looked for: a fill may have made it."""
    if may_exist and transfer.is_slow and await store.read(key) == body:
        transfer.size = 0  # the read says nothing about the uplink
        return Stored()
    answer = await create_confirmed(store, key, body)
    transfer.has_failed = isinstance(answer, Unknown)
    return answer


def _stands_still(store: ObjectStore) -> bool:
    """Return whether a store has a transfer that has stopped making progress."""
    route = the_line().route(store)
    return len(route.moving(loop_time())) < len(route.running)


def _fastest_first(stores: Collection[ObjectStore]) -> list[ObjectStore]:
    """Sort the stores by the speed of their recent creates."""
    return sorted(stores, key=lambda each: (_stands_still(each), -the_line().route(each).speed.rate))

"""A store wrapper that creates long-lived objects under a retention lock, as protection against stolen credentials.

Stolen credentials can delete everything that the DRaaS server can. With a retention lock, the store itself refuses the
delete until the lock ends, and no request can shorten the lock. Every object with `Care.LOCK` is created
locked, whichever component writes it: the segment writer, a snapshot, a scrub or a store fill. So copies of locked
objects are locked too.

Not locked are log entries, claims and seals (trimmed or superseded within minutes), beacons (overwritten) and the
objects of a probe. A manifest is locked only after the check that no prune affects it (vault/delete_intents.py),
because it may have to be withdrawn until then.

If a store refuses only the lock, the object is created without one. Having the copy is more important than locking it,
and a missing segment would delay commits. The renewal (upkeep/prune/renew.py) and `threefold check` report unlocked
copies.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime, timedelta

from threefold.kernel.clock import Clock
from threefold.storage.kinds import Care, prefixes_with
from threefold.storage.room import Room
from threefold.storage.stores.store import (
    CreateResult,
    CreateStream,
    Gone,
    Locked,
    NotLocked,
    ObjectStore,
    Page,
    StreamListener,
    Unknown,
    create_nowait,
    create_stream,
    digest_of,
    reconnections,
    reported_room,
)


class LockingStore:
    """An ObjectStore that creates long-lived objects in ``store`` with a lock that lasts ``period``."""

    def __init__(self, store: ObjectStore, clock: Clock, period: timedelta) -> None:
        """Wrap ``store``, so that new long-lived objects get a retention lock for ``period``."""
        self._store = store
        self._clock = clock
        self._period = period
        self._prefixes = tuple(f"{prefix}/" for prefix in prefixes_with(Care.LOCK))

    @property
    def name(self) -> str:
        return self._store.name

    @property
    def room(self) -> Room | None:
        """Return the room that the wrapped store has last reported."""
        return reported_room(self._store)

    @property
    def reconnections(self) -> int:
        """Return how often the wrapped store has connected anew."""
        return reconnections(self._store)

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        """Create the object, with a retention lock if its key has one of the prefixes to lock.

        If the store refuses the lock, the object is created without one.
        """
        if key.startswith(self._prefixes):
            answer = await self._store.create_locked(key, body, self._clock.now() + self._period)
            if not isinstance(answer, NotLocked):
                return answer
        return await self._store.create(key, body)

    def create_nowait(self, key: str, body: bytes, callback: Callable[[CreateResult | Unknown], None]) -> bool:
        """Start a create without a task, and return whether it was started. A key that needs a lock returns False."""
        return not key.startswith(self._prefixes) and create_nowait(self._store, key, body, callback)

    def create_stream(self, listener: StreamListener) -> CreateStream | None:
        """Return a new stream for small creates, or None if its keys need locks or the store cannot have one."""
        return None if f"{listener.purpose}/" in self._prefixes else create_stream(self._store, listener)

    async def create_locked(self, key: str, body: bytes, until: datetime) -> CreateResult | Unknown:
        """Create an object in the wrapped store, locked until the caller's ``until`` instead of for the period."""
        return await self._store.create_locked(key, body, until)

    async def lock(self, key: str, until: datetime) -> None | Unknown:
        """Pass a request to set or extend an object's retention lock on to the wrapped store."""
        return await self._store.lock(key, until)

    async def locked_until(self, key: str) -> datetime | None | Unknown:
        """Ask the wrapped store when the retention lock of the object ``key`` ends."""
        return await self._store.locked_until(key)

    async def write(self, key: str, body: bytes) -> None | Unknown:
        """Write or overwrite an object in the wrapped store, without adding a retention lock."""
        return await self._store.write(key, body)

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return await self._store.read(key, start=start, length=length)

    async def digest(self, key: str) -> bytes | Gone | Unknown | None:
        return await digest_of(self._store, key)

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        return await self._store.list(prefix, after=after, limit=limit)

    async def delete(self, keys: Sequence[str]) -> None | Locked | Unknown:
        return await self._store.delete(keys)

    async def erase(self, key: str) -> None | Locked | Unknown:
        """Pass a permanent delete of the object's current version on to the wrapped store."""
        return await self._store.erase(key)

    async def close(self) -> None:
        """Close the wrapped store."""
        await self._store.close()

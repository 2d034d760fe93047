"""Intakes: requests that are stored on two of the three stores while the database is unavailable.

The object key is ``intake/{name}``. The body is a nonce and AES-256-GCM ciphertext (purpose "intake"). The object key
is the associated data, so a copy under another name is rejected. A large request consists of several such objects.

**Writing.** An intake is stored when two stores have a body for *the same request*, as decided by the caller's `same`.
The name is derived from author and request. So another edge process, or a retry after a lost reply, finds the existing
intake, with a different time in it. A store that does not answer is not counted; if it has stored the intake after all,
a later listing finds it.

**Replacing a store.** After each write and listing, the stores are checked for the announcement of a newer membership
(announcements.py). If there is one, the result is discarded and StoreReplacedError is raised.

**Listing.** A listing may be incomplete (invariant 2); a later one finds the rest. It combines at least two stores, so
it contains every intake that was confirmed to a client.

**Removing.** The caller must have recorded the outcome elsewhere before. A store that was unavailable keeps its copy;
the copy reappears in a listing and is then removed again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final, TypeVar

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import nonce_from, open_object, seal_object
from threefold.kernel.errors import Damaged, TooFewStores, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.quorum.announcements import find_announcement
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.membership import StoreReplacedError
from threefold.storage.quorum.object_keys import announcement_key
from threefold.storage.stores.store import ABSENT, CreateResult, ObjectStore, Unknown, list_pages
from threefold.storage.stores.time_limits import line_timeout

PREFIX: Final = "intake"
_TIMEOUT_S: Final = 4.0
_READ_FIRST_TIMEOUT_S: Final = 20.0  # longer, because no client waits for `read_first`
_MAX_NAMES: Final = 20_000

T = TypeVar("T")


class StoreIntake:
    """Writes, lists, reads and removes intakes on three stores."""

    def __init__(
        self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, *, generation: int = 0
    ) -> None:
        """Prepare to keep requests on ``stores`` while the database is unavailable.

        ``generation`` is the number of the stores' membership, by which a replaced store is noticed.
        """
        self._stores = stores
        self._notice = announcement_key(generation + 1)
        self._keyring = keyring
        self._clock = clock

    async def put(self, name: str, body: bytes, same: Callable[[bytes], bool]) -> bytes:
        """Store an intake, and return the body that two stores have: ``body``, or an earlier one under this name.

        ``same`` decides whether a stored body belongs to the same request. Two different bodies count together only if
        both do.

        Raises Unavailable if the outcome is unknown: the intake may still be stored. Raises StoreReplacedError if the
        membership has changed.
        """
        key = f"{PREFIX}/{name}"
        sealed = seal_object(body, PREFIX, key, self._keyring, nonce_from(self._clock.new_id()))
        tasks = [asyncio.create_task(self._put(store, key, sealed, body)) for store in self._stores.values()]
        stored: list[bytes] = []
        try:
            async with line_timeout(_TIMEOUT_S):
                for each in asyncio.as_completed(tasks):
                    found = await each
                    if isinstance(found, StoreReplacedError):
                        raise found
                    if found is None:
                        continue
                    stored.append(found)
                    alike = [other for other in stored if other == found or (same(other) and same(found))]
                    if len(alike) >= QUORUM:
                        return alike[0]
        except TimeoutError:
            pass
        finally:
            self._finish_in_background(tasks)
        raise Unavailable(
            f"too few stores accepted the request: {len(stored)} of {len(self._stores)}",
            hint="send the request again with the same Idempotency-Key",
        )

    def _finish_in_background(self, tasks: list[asyncio.Task[bytes | StoreReplacedError | None]]) -> None:
        """Let the remaining writes continue until the timeout, so that the third store gets a copy, too."""

        async def end() -> None:
            """Wait for the remaining writes until the timeout, and then cancel them."""
            await asyncio.wait(tasks, timeout=_TIMEOUT_S)
            await cancel_and_wait(*tasks)

        if not all(task.done() for task in tasks):
            _BACKGROUND_TASKS.add(task := asyncio.create_task(end()))
            task.add_done_callback(_BACKGROUND_TASKS.discard)

    async def _put(self, store: ObjectStore, key: str, sealed: bytes, body: bytes) -> bytes | StoreReplacedError | None:
        """Store the intake on one store, and return the body that this store has afterwards, or None if unknown.

        StoreReplacedError is returned, not raised: after the other stores have decided, no caller awaits this task.
        """
        answer = await store.create(key, sealed)
        if not isinstance(answer, CreateResult):
            return None
        stored = body if answer is CreateResult.CREATED else await self._read(store, key)
        try:
            return stored if await self._membership_is_current(store) else None
        except StoreReplacedError as moved:
            return moved

    async def _membership_is_current(self, store: ObjectStore) -> bool:
        """Check that a store's last answer counts: the store confirms that no newer membership is announced.

        Returns False if that is unknown, and raises StoreReplacedError if the store has such an announcement.
        """
        answer = await store.read(self._notice)
        notice = find_announcement([answer], self._notice, self._keyring)
        if notice is not None:
            raise StoreReplacedError(notice)
        return answer is ABSENT

    async def _read(self, store: ObjectStore, key: str) -> bytes | None:
        """Return the decrypted intake from one store, or None if it is absent or damaged, or the read fails."""
        answer = await store.read(key)
        if not isinstance(answer, bytes):
            return None
        try:
            return open_object(answer, PREFIX, key, self._keyring)
        except Damaged:
            return None  # another store's copy is used instead

    async def names(self) -> set[str]:
        """Return the names of the intakes that any store lists.

        Raises Unavailable if fewer than two stores answer, and StoreReplacedError if the membership has changed.
        """
        pages = await self._each(self._list)
        listed = [names for names in pages if names is not None]
        if len(listed) < QUORUM:
            raise TooFewStores(f"too few stores answer: {len(listed)} of {len(self._stores)}", hint="wait for a store")
        return set().union(*listed)

    async def _list(self, store: ObjectStore) -> set[str] | None:
        """Return the names of the intakes on one store, or None if its listing fails or does not count.

        The listing stops after the page that brings it to `_MAX_NAMES` names.
        """
        found: set[str] = set()
        async for page in list_pages(store, PREFIX):
            if isinstance(page, Unknown):
                return None
            found |= {listed.key.removeprefix(f"{PREFIX}/") for listed in page.objects}
            if len(found) >= _MAX_NAMES:
                break
        return found if await self._membership_is_current(store) else None

    async def read(self, name: str) -> list[bytes]:
        """Return the undamaged copies of an intake, from the stores that answer."""
        found = await self._each(lambda store: self._read(store, f"{PREFIX}/{name}"))
        return [body for body in found if body is not None]

    async def read_first(self, name: str) -> bytes | None:
        """Return the first undamaged copy of an object, without waiting for the other stores.

        This is for objects that only one writer wrote. Returns None if all stores answer and none has a valid copy.
        Raises Unavailable if that is unknown.
        """
        key = f"{PREFIX}/{name}"
        tasks = [asyncio.create_task(store.read(key)) for store in self._stores.values()]
        answered = 0
        try:
            with suppress(TimeoutError):
                for each in asyncio.as_completed(tasks, timeout=_READ_FIRST_TIMEOUT_S):
                    answer = await each
                    answered += not isinstance(answer, Unknown)
                    if isinstance(answer, bytes):
                        with suppress(Damaged):
                            return open_object(answer, PREFIX, key, self._keyring)
        finally:
            await cancel_and_wait(*tasks)
        if answered < len(tasks):
            raise Unavailable(f"no store that answers has {key}", hint="wait for a store")
        return None

    async def remove(self, *names: str) -> None:
        """Delete the intakes with these names on every store that answers."""
        await self._each(lambda store: store.delete([f"{PREFIX}/{name}" for name in names]))

    async def _each(self, query: Callable[[ObjectStore], Awaitable[T]]) -> list[T | None]:
        """Run ``query`` on all stores in parallel, and return the results, with None for a store that times out."""

        async def bounded(store: ObjectStore) -> T | None:
            """Run the query on one store, and return None if it takes longer than the timeout."""
            try:
                async with line_timeout(_TIMEOUT_S):
                    return await query(store)
            except TimeoutError:
                return None

        return await asyncio.gather(*(bounded(store) for store in self._stores.values()))


_BACKGROUND_TASKS: set[asyncio.Task[None]] = set()  # a reference to each task, so that it is not garbage-collected

"""A store wrapper that retries throttled requests after a pause. Used by the checks of a store.

Google Cloud Storage and Cloudflare R2 accept about one write per second to the same key, and answer 429 to more. The
log does not need this wrapper: it writes each key once, and after a refused beacon the next one follows anyway. Checks
write the same key several times, and must not report the throttling as a fault.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from typing import Final, TypeVar

from threefold.kernel.clock import Clock
from threefold.storage.stores.store import CreateResult, Gone, Locked, ObjectStore, Page, Throttled, Unknown

T = TypeVar("T")
FIRST_PAUSE_S: Final = 1.1
MAX_PAUSES_S: Final = 20.0  # total of all pauses


class RetryingStore:
    """An ObjectStore that repeats the requests that ``store`` throttles.

    It returns ``Throttled`` only after `MAX_PAUSES_S` of pauses, for all requests together, are used up.
    """

    def __init__(self, store: ObjectStore, clock: Clock) -> None:
        """Wrap ``store``, with one budget of pauses that all throttled requests share."""
        self._store = store
        self._clock = clock
        self._left = MAX_PAUSES_S

    @property
    def name(self) -> str:
        return self._store.name

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        """Create the object, and repeat the request while the store throttles it.

        A store may execute a create that it has throttled. So if a repeated request finds an object with the same
        bytes, the answer is CREATED.
        """
        first = await self._store.create(key, body)
        if not isinstance(first, Throttled):
            return first
        answer = await self._send(lambda: self._store.create(key, body))
        return CreateResult.CREATED if answer is CreateResult.EXISTS and await self.read(key) == body else answer

    async def create_locked(self, key: str, body: bytes, until: datetime) -> CreateResult | Unknown:
        """Create an object with a retention lock until ``until``, and retry while the store throttles."""
        return await self._send(lambda: self._store.create_locked(key, body, until))

    async def lock(self, key: str, until: datetime) -> None | Unknown:
        """Set or extend the object's retention lock, and repeat the request while the store throttles it."""
        return await self._send(lambda: self._store.lock(key, until))

    async def locked_until(self, key: str) -> datetime | None | Unknown:
        """Ask when the retention lock of the object ``key`` ends, and retry while the store throttles."""
        return await self._send(lambda: self._store.locked_until(key))

    async def write(self, key: str, body: bytes) -> None | Unknown:
        """Write or overwrite an object, and retry while the store throttles."""
        return await self._send(lambda: self._store.write(key, body))

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        """Read an object, or ``length`` bytes from ``start`` on, and retry while the store throttles."""
        return await self._send(lambda: self._store.read(key, start=start, length=length))

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        """List one page of the keys under ``prefix``, and retry while the store throttles."""
        return await self._send(lambda: self._store.list(prefix, after=after, limit=limit))

    async def delete(self, keys: Sequence[str]) -> None | Locked | Unknown:
        """Delete the objects ``keys``, and retry while the store throttles."""
        return await self._send(lambda: self._store.delete(keys))

    async def erase(self, key: str) -> None | Locked | Unknown:
        """Delete the object's current version permanently, and repeat the request while the store throttles it."""
        return await self._send(lambda: self._store.erase(key))

    async def close(self) -> None:
        """Close the wrapped store."""
        await self._store.close()

    async def _send(self, request: Callable[[], Awaitable[T]]) -> T:
        """Send a request, and repeat it after doubling pauses while it is throttled and time for pauses is left."""
        pause = FIRST_PAUSE_S
        while True:
            answer = await request()
            if not isinstance(answer, Throttled) or self._left < pause:
                return answer
            self._left -= pause
            await self._clock.sleep(pause)
            pause *= 2

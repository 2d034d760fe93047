"""Opens the records service on first use, and again after it was closed.

Closing removes the past copy. The next use reads the settings and keys again, so a server that runs for months follows
a key rotation, a replaced store and a fail-over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack

from threefold.features.undo.service import RecordsService


class OnDemandService:
    """Holds the records service while it is open, and opens it with ``open_service`` when it is needed."""

    def __init__(self, open_service: Callable[[], AbstractAsyncContextManager[RecordsService]]) -> None:
        """Keep ``open_service`` for the first use. The records service is not opened yet."""
        self._open_service = open_service
        self._service: RecordsService | None = None
        self._resources = AsyncExitStack()
        self._lock = asyncio.Lock()

    async def get(self) -> RecordsService:
        """Return the records service, and open it first if it is closed."""
        async with self._lock:
            if self._service is None:
                self._service = await self._resources.enter_async_context(self._open_service())
            return self._service

    async def close(self) -> None:
        """Close the records service, which removes its past copy.

        The removal continues if the caller is cancelled, and the next call waits for it.
        """
        await asyncio.shield(self._close())

    async def _close(self) -> None:
        """Release the service's resources under the lock, so that `get` waits until that is done."""
        async with self._lock:
            self._service = None
            await self._resources.aclose()

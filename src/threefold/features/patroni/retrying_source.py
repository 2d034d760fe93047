"""Repeats the requests of a catch-up whose answer is unknown, and limits their time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from threefold.features.patroni.source import FenceRequest, LogSource, LogView
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn

T = TypeVar("T")
_RETRY_PAUSE_S: Final = 0.3


class RetryingSource:
    """A `LogSource` that repeats each request to another source while that raises Unavailable.

    After ``timeout_s``, a call raises Unavailable with the last reason.
    """

    def __init__(self, source: LogSource, clock: Clock, timeout_s: float) -> None:
        """Wrap ``source``, so that each request is retried for up to ``timeout_s`` seconds."""
        self._source = source
        self._clock = clock
        self._timeout_s = timeout_s

    async def view(self) -> LogView | None:
        """Return the extent of the log, or None if there is no log, retrying until the timeout."""
        return await self._retry(self._source.view)

    async def fence(self, request: FenceRequest) -> LogView:
        """Fence the log for a replica and return the log after the fence, retrying until the timeout."""
        return await self._retry(lambda: self._source.fence(request))

    async def read(self, line: int, start: Lsn, end: Lsn) -> bytes:
        """Return the WAL [start, end) of the log, retrying until the timeout."""
        return await self._retry(lambda: self._source.read(line, start, end))

    async def _retry(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Call ``ask`` until it does not raise Unavailable, and raise its last error after the timeout."""
        last = Unavailable(f"no answer within {self._timeout_s:g} s")
        try:
            async with asyncio.timeout(self._timeout_s):
                while True:
                    try:
                        return await ask()
                    except Unavailable as error:
                        last = error
                    await self._clock.sleep(_RETRY_PAUSE_S * (0.5 + self._clock.random()))
        except TimeoutError:
            raise last from None

"""Keeps a slow name server from failing the requests of obstore, which looks a host up for each connection.

obstore takes no address from its caller. So a process that uses it measures a lookup of its own now and then, and adds
that time to its time limits (connection_observer.py).
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from math import inf
from typing import Final

from threefold.kernel.network.resolver import addresses_of, is_name
from threefold.storage.stores.connection_observer import CONNECTIONS

_MEASURE_INTERVAL_S: Final = 60.0


class LookupTimer:
    """Measures the lookups of one host, for a client that makes its own."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._due_at = -inf if is_name(host) else inf
        self._measuring: asyncio.Task[None] | None = None
        self._has_tried = False

    def measure_if_due(self, now: float) -> None:
        """Start a lookup in the background, unless the last one is recent."""
        if now >= self._due_at:
            self._due_at = now + _MEASURE_INTERVAL_S
            self._measuring = asyncio.create_task(self._measure())

    async def _measure(self) -> None:
        """Look the host up. After a failure no time is allowed for that: no request would succeed by waiting."""
        allowing = nullcontext() if self._has_tried else CONNECTIONS.allowing_for(2 * _MEASURE_INTERVAL_S)
        self._has_tried = True
        with suppress(OSError), allowing:
            await addresses_of(self._host)
            self._has_tried = False

    def close(self) -> None:
        """Stop waiting for a lookup."""
        if self._measuring:
            self._measuring.cancel()

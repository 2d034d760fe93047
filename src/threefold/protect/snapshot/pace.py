"""Keeps a snapshot within the user's rates, and below the rate at which commits would wait for it.

Waits between packs keep the user's average. The kernel spreads each pack over time (storage/line).
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf
from typing import Self

from threefold.kernel.clock import Clock
from threefold.kernel.network.rate_limit import RateLimit
from threefold.storage.line.carrier import Rules
from threefold.storage.line.sharing import background_rules, the_line
from threefold.storage.vault.uploads import Uploads


class Pace:
    """Limits how fast one snapshot reads from the server and uploads to the stores.

    ``rate`` is in bytes per second to each store, and ``read_rate`` in bytes per second from the server. None means no
    limit.
    """

    def __init__(self, clock: Clock, rate: float | None = None, read_rate: float | None = None) -> None:
        self._rate = rate or inf
        self._sent, self._read = RateLimit(clock, rate), RateLimit(clock, read_rate)
        self._yielded_before_s: float | None = None

    @property
    def yielded_s(self) -> float:
        """Return for how many seconds uploads were limited because the uplink was full."""
        return 0.0 if self._yielded_before_s is None else the_line().yielded_s - self._yielded_before_s

    @asynccontextmanager
    async def commits_first(self, *, enabled: bool = True) -> AsyncIterator[Self]:
        """Limit the uploads within the context, so that commits do not queue behind them on the uplink.

        If ``enabled`` is False, only the user's rate applies.
        """
        self._yielded_before_s = the_line().yielded_s if enabled else None
        with background_rules(Rules(store_rate=self._rate, yields=enabled)):
            yield self

    async def read(self, size: int) -> None:
        """Account for ``size`` bytes that were read from the server, and wait as long as the read rate requires."""
        await self._read.admit("server", size)

    async def put(self, uploads: Uploads, key: str, body: bytes) -> None:
        """Start the upload of a pack when the rate allows it."""
        await self._sent.admit("stores", len(body))
        await uploads.put(key, body)

    async def finish(self, uploads: Uploads) -> None:
        """Wait until the upload rate allows for all packs that were sent, and then finish the uploads."""
        await self._sent.admit("stores", 0)
        await uploads.finish()

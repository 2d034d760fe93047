"""Keeps a snapshot within the user's rates, and below the rate at which commits would wait for it (uplink.py).

Waits between packs keep the user's average. The kernel spreads each pack over time (tcp_flows.py). That applies to all
large uploads of the process, so a process that writes the log starts snapshots as child processes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf
from typing import Final, Self

from threefold.engine.snapshot.tcp_flows import TcpFlows
from threefold.engine.snapshot.uplink import Uplink
from threefold.kernel.clock import Clock
from threefold.kernel.majority import STORES
from threefold.kernel.rate_limit import RateLimit
from threefold.kernel.tasks import cancel_and_wait
from threefold.storage.vault.uploads import Uploads

_MEASURE_INTERVAL_S: Final = 0.05
_MIN_OVERLAP_RATE: Final = 25e6  # below it, a pack takes seconds: overlapping packs gain little, and may time out


class Pace:
    """Limits how fast one snapshot reads from the server and uploads to the stores.

    ``rate`` is in bytes per second to each store, and ``read_rate`` in bytes per second from the server. None means no
    limit.
    """

    def __init__(self, clock: Clock, rate: float | None = None, read_rate: float | None = None) -> None:
        self._clock = clock
        self._rate = rate or inf
        self._sent, self._read = RateLimit(clock, rate), RateLimit(clock, read_rate)
        self._uplink: Uplink | None = None
        self._packs = 0

    @property
    def yielded_s(self) -> float:
        """Return for how many seconds uploads were limited because the uplink was full."""
        return self._uplink.yielded_s if self._uplink else 0.0

    @asynccontextmanager
    async def commits_first(self, *, enabled: bool = True, flows: TcpFlows | None = None) -> AsyncIterator[Self]:
        """Limit this process's uploads within the context, so that commits do not queue behind them on the uplink.

        If ``enabled`` is False, only the user's rate applies.
        """
        flows = flows or TcpFlows(loopback=self._rate < inf)
        self._uplink = Uplink(flows.measure(), self._rate, STORES, yields=enabled)
        task = asyncio.create_task(self._regulate(self._uplink, flows))
        try:
            yield self
        finally:
            await cancel_and_wait(task)

    async def read(self, size: int) -> None:
        """Account for ``size`` bytes that were read from the server, and wait as long as the read rate requires."""
        await self._read.admit("server", size)

    async def put(self, uploads: Uploads, key: str, body: bytes) -> None:
        """Start the upload of a pack when the rate allows it. The first one goes alone, to measure the link."""
        if self._uplink and (self._packs == 1 or self._uplink.rate < _MIN_OVERLAP_RATE):
            await uploads.settle()
        self._packs += 1
        await self._sent.admit("stores", len(body))
        await uploads.put(key, body)

    async def finish(self, uploads: Uploads) -> None:
        """Wait until the upload rate allows for all packs that were sent, and then finish the uploads."""
        await self._sent.admit("stores", 0)
        await uploads.finish()

    def allow(self, size: int) -> None:
        """Keep the rate high enough for an object of this size to arrive before its timeout.

        A large database's manifest is larger than a pack.
        """
        if self._uplink:
            self._uplink.largest_object = max(self._uplink.largest_object, size)

    async def _regulate(self, uplink: Uplink, flows: TcpFlows) -> None:
        """Measure the connections and adjust their rates until cancelled, and then remove the limits."""
        rates: dict[int, float] = {}
        now = self._clock.monotonic()
        try:
            while True:
                await self._clock.sleep(_MEASURE_INTERVAL_S)
                before, earlier, now = rates, now, self._clock.monotonic()
                rates = uplink.update(flows.measure(), max(now - earlier, _MEASURE_INTERVAL_S))
                flows.limit({key: rate for key, rate in rates.items() if rate != before.get(key, inf)})
        finally:
            flows.limit(dict.fromkeys(rates, inf))

"""Limits the transfer rate: after a transfer the caller waits as long as it would have taken at that rate."""

from __future__ import annotations

from threefold.kernel.clock import Clock


class RateLimit:
    """Limits bytes per second for each store separately; None means no limit."""

    def __init__(self, clock: Clock, bytes_per_second: float | None) -> None:
        self._clock = clock
        self._rate = bytes_per_second
        self._free_at: dict[str, float] = {}

    async def passed(self, store: str, size: int) -> None:
        """Call after ``size`` bytes were sent to or received from ``store``: waits until the rate allows more."""
        if self._rate is None:
            return
        now = self._clock.monotonic()
        self._free_at[store] = max(self._free_at.get(store, now), now) + size / self._rate
        await self._clock.sleep(self._free_at[store] - now)

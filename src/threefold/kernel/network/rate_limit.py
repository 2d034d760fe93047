"""Parses transfer rates, and limits the average rate of transfers by waiting between them."""

from __future__ import annotations

import re
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput

_RATE: Final = re.compile(r"(\d+(?:\.\d+)?)\s*([KMG]i|[kKMG]?)B?(?:/s)?")
_UNITS: Final = {"": 1, "k": 10**3, "K": 10**3, "M": 10**6, "G": 10**9, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30}


def rate_of(text: str | None) -> float | None:
    """Parse a rate such as ``20MB/s`` into bytes per second, or ``unlimited`` into None. Raises BadInput."""
    if text is None or text.strip().lower() == "unlimited":
        return None
    match = _RATE.fullmatch(text.strip())
    if match is None or float(match[1]) <= 0:
        bits = "; 8 Mbit/s are 1MB/s" if re.search(r"b|Bit", text) else ""
        raise BadInput(f"invalid rate {text!r}", hint=f"for example 20MB/s, 1.5MB/s, 500kB/s or unlimited{bits}")
    return float(match[1]) * _UNITS[match[2]]


class RateLimit:
    """Limits bytes per second for each peer separately; None means no limit."""

    def __init__(self, clock: Clock, bytes_per_second: float | None) -> None:
        self._clock = clock
        self._rate = bytes_per_second
        self._free_at: dict[str, float] = {}

    async def passed(self, peer: str, size: int) -> None:
        """Wait, after ``size`` bytes were sent to or received from ``peer``, until the rate allows more."""
        if self._rate is not None:
            seconds = size / self._rate
            await self._clock.sleep(self._reserve(peer, seconds) + seconds)

    async def admit(self, peer: str, size: int) -> None:
        """Wait until the rate allows a transfer of ``size`` bytes with ``peer`` to begin.

        The wait is only for the earlier transfers, so the time that they took counts as waiting.
        """
        if self._rate is not None:
            await self._clock.sleep(self._reserve(peer, size / self._rate))

    def _reserve(self, peer: str, seconds: float) -> float:
        """Book the next free ``seconds`` of a peer's transfer time, and return how long it is until they begin."""
        now = self._clock.monotonic()
        begin = max(self._free_at.get(peer, now), now)
        self._free_at[peer] = begin + seconds
        return begin - now

"""Time, random numbers and sleeping. All other modules get them through a `Clock`.

So tests and the simulation can control time and randomness. Clocks are used for liveness only; safety never depends on
them (invariant 2).
"""

from __future__ import annotations

import asyncio
import random
import time
from datetime import UTC, datetime
from typing import Protocol


class Clock(Protocol):
    """A source of time and random numbers."""

    def now(self) -> datetime:
        """Return the wall-clock time in UTC."""
        ...

    def monotonic(self) -> float:
        """Return the seconds since an arbitrary start. The value never decreases."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Suspend the calling task for ``seconds`` of this clock's time."""

    def random(self) -> float:
        """Return a random number, 0 ≤ x < 1. It is meant for jitter, not for secrets."""
        ...

    def new_id(self) -> str:
        """Return a unique random id: 128 bits as 32 hexadecimal digits."""
        ...


class SystemClock:
    """The clocks and the random number generator of the operating system."""

    def __init__(self) -> None:
        self._random = random.SystemRandom()

    def now(self) -> datetime:
        return datetime.now(UTC)

    def monotonic(self) -> float:
        return time.monotonic()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def random(self) -> float:
        return self._random.random()

    def new_id(self) -> str:
        return f"{self._random.getrandbits(128):032x}"


def suspended_s() -> float:
    """Return for how long this machine has been suspended since its boot. `Clock.monotonic` omits that time."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)

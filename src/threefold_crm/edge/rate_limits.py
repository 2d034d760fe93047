"""Rate limits by token buckets, kept in memory. Pure: the caller passes the time.

A bucket holds up to ``burst`` tokens and gains ``per_second``. A request takes one token, or gets the time to wait.
Each process counts separately: the limits only prevent one address or session from using a whole worker, and need not
be exact. Wrong passwords must be counted exactly, so they are counted in the database (passwords.py).

Memory is bounded. When there are `MAX_BUCKETS` buckets, full ones are dropped, because a new bucket is full as well. If
none is full, the least recently used ones are dropped. So a flood from many addresses displaces mostly its own buckets.
"""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass
from typing import Final

MAX_BUCKETS: Final = 20_000


@dataclass(frozen=True, slots=True)
class BucketRate:
    burst: float
    per_second: float


class Buckets:
    """One bucket per key."""

    def __init__(self, rate: BucketRate, max_buckets: int = MAX_BUCKETS) -> None:
        self._rate = rate
        self._max_buckets = max_buckets
        self._buckets: dict[str, tuple[float, float]] = {}  # key: tokens, when; oldest use first

    def take(self, key: str, now: float, cost: float = 1.0) -> float:
        """Take ``cost`` tokens and return 0; or take none and return the seconds until there are enough."""
        tokens = self._tokens(key, now)
        if tokens < cost:
            return (cost - tokens) / self._rate.per_second
        self._keep(key, tokens - cost, now)
        return 0.0

    def wait(self, key: str, now: float) -> float:
        """The seconds until there is a token, without taking one."""
        return max(0.0, (1.0 - self._tokens(key, now)) / self._rate.per_second)

    def __len__(self) -> int:
        return len(self._buckets)

    def _tokens(self, key: str, now: float) -> float:
        tokens, since = self._buckets.get(key, (self._rate.burst, now))
        return min(self._rate.burst, tokens + max(0.0, now - since) * self._rate.per_second)

    def _keep(self, key: str, tokens: float, now: float) -> None:
        self._buckets.pop(key, None)
        if len(self._buckets) >= self._max_buckets:
            self._make_room(now)
        self._buckets[key] = (tokens, now)

    def _make_room(self, now: float) -> None:
        full = [key for key in self._buckets if self._tokens(key, now) >= self._rate.burst]
        for key in full or list(self._buckets)[: max(1, self._max_buckets // 10)]:
            del self._buckets[key]


def bucket_key(address: str) -> str:
    """The key of an address. An IPv6 client usually has a /64 network, so its addresses share one bucket."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return address
    if parsed.version == 6:
        if parsed.ipv4_mapped:
            return str(parsed.ipv4_mapped)
        return str(ipaddress.ip_network((parsed, 64), strict=False))
    return str(parsed)

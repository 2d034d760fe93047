"""Delays the responses to failed authentication, so that guessing credentials is slow and uses few resources.

Only failed requests are delayed. Requests with valid credentials never wait, even if they come from the same address as
an attacker. Otherwise an attacker could stop the log from reaching this store. The delay doubles with each failure of
an address and expires with time. The number of delayed responses is limited.
"""

from __future__ import annotations

from collections import OrderedDict

FREE_FAILURES = 5
HOLD_FIRST_S = 0.1
HOLD_MAX_S = 3.0
EXPIRY_S = 60.0
ADDRESSES_MAX = 10_000
HELD_MAX = 256


class Throttle:
    """Counts the recent failed authentications of each client address, and computes how long to delay the next."""

    def __init__(self) -> None:
        self._failures: OrderedDict[str, tuple[int, float]] = OrderedDict()

    def failed(self, address: str, now: float) -> float:
        """Record a failed authentication from ``address``, and return how many seconds its response is delayed.

        ``now`` is the time of a monotonic clock.
        """
        count, last = self._failures.pop(address, (0, now))
        count = 1 if now - last > EXPIRY_S else count + 1
        self._failures[address] = (count, now)
        if len(self._failures) > ADDRESSES_MAX:
            self._failures.popitem(last=False)
        over = count - FREE_FAILURES
        return 0.0 if over <= 0 else min(HOLD_MAX_S, HOLD_FIRST_S * 2.0 ** min(over - 1, 10))

"""Records which stores accepted the leader's last beacons. In an idle system the beacon is the only write. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from threefold.storage.stores.store import Unknown

# A store that has accepted no write for this long does not count as writable.
STALE_S: Final = 10.0


class StoreWrites:
    """Tracks when each store last accepted a beacon during one epoch. Times are monotonic."""

    def __init__(self, began: float) -> None:
        """Start with no beacon accepted by any store. ``began`` is the monotonic time of the epoch's start."""
        self._began = began
        self._accepted: dict[str, float] = {}
        self._refusals: dict[str, str] = {}

    def record(self, stores: Mapping[str, object], answers: Mapping[str, None | Unknown], now: float) -> None:
        """Record the stores' answers to one write of the beacon. A store without an answer counts as refusing it."""
        for name in stores:
            answer = answers.get(name, Unknown("did not answer"))
            if answer is None:
                self._accepted[name] = now
                self._refusals.pop(name, None)
            else:
                self._refusals[name] = answer.reason

    def refusal(self, name: str, now: float) -> str:
        """Return why a store has accepted no beacon for more than `STALE_S`, or "" if it has accepted one."""
        if now - self._accepted.get(name, self._began) <= STALE_S:
            return ""
        return self._refusals.get(name, "")

    def ages(self, now: float) -> dict[str, float]:
        """Return the seconds since each store last accepted a beacon. Stores that never did are left out."""
        return {name: round(now - at, 1) for name, at in self._accepted.items()}

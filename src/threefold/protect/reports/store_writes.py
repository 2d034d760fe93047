"""Records which stores accepted a process's last beacons. In an idle system the beacon is the only write. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.storage.stores.store import Unknown
from threefold.storage.terms import SPARSE_BEACON_S

# A store that has accepted no write for this long does not count as writable.
STALE_S: Final = 10.0
_CURRENT_S: Final = 4.5  # one and a half periods of a calm monitor, which has the slowest regular pace


class StoreWrites:
    """Tracks when each store last accepted a beacon during one epoch. Times are monotonic."""

    def __init__(self, began: float) -> None:
        """Start with no beacon accepted by any store. ``began`` is the monotonic time of the epoch's start."""
        self._began = began
        self._accepted: dict[str, float] = {}
        self._refusals: dict[str, Unknown] = {}
        self._skipped_s: dict[str, float] = {}

    def record(self, stores: Mapping[str, object], answers: Mapping[str, None | Unknown], now: float) -> None:
        """Record the stores' answers to one write of the beacon. A store without an answer counts as refusing it."""
        for name in stores:
            answer = answers.get(name, Unknown("did not answer"))
            if answer is None:
                self._accepted[name] = now
                self._refusals.pop(name, None)
                self._skipped_s.pop(name, None)
            else:
                self._refusals[name] = answer

    def may_skip(self, name: str, now: float) -> bool:
        """Decide whether this store can do without the next beacon: it has a recent one, and two others keep pace."""
        if self._refusals or name not in self._accepted:
            return False
        current = sum(now - at <= _CURRENT_S for other, at in self._accepted.items() if other != name)
        return current >= QUORUM and now - self._accepted[name] < SPARSE_BEACON_S

    def skip(self, name: str, now: float) -> None:
        """Record that this store was left out, as `may_skip` allowed. That time does not count against it."""
        self._skipped_s[name] = now - self._accepted[name]

    def skipped(self) -> dict[str, float]:
        """Return for how many seconds each store was left out since it last accepted a beacon."""
        return {name: round(seconds, 1) for name, seconds in self._skipped_s.items()}

    def refusal(self, name: str, now: float) -> str:
        """Return why a store has accepted no beacon for more than `STALE_S`, or "" if it has accepted one."""
        if now - self._accepted.get(name, self._began) - self._skipped_s.get(name, 0.0) <= STALE_S:
            return ""
        return self._refusals[name].reason if name in self._refusals else ""

    def hints(self) -> dict[str, str]:
        """Return what solves the fault of each store that has refused its last beacon, where that is known."""
        return {name: answer.hint for name, answer in self._refusals.items() if answer.hint}

    def ages(self, now: float) -> dict[str, float]:
        """Return the seconds since each store last accepted a beacon, if it ever did, without the `skipped` time."""
        return {name: round(now - at - self._skipped_s.get(name, 0.0), 1) for name, at in self._accepted.items()}

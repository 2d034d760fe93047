"""Decides which store misses most beacons of a leader that is not idle. Pure: the time is an argument.

Any two stores include one with a current beacon, so the store that charges most can be *spared*. It gets the beacon
that announces this, and then one every `SPARSE_BEACON_S`. It gets every beacon during a fault, and after a request to
wake up through the stores: that reader may reach no other store.
"""

from __future__ import annotations

from math import inf
from typing import Final

from threefold.protect.leader.idleness import is_well
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.store_writes import StoreWrites

_AFTER_REQUEST_S: Final = 30.0


class SparedBeacon:
    """Tracks whether ``store`` is spared. ``first`` is the beacon that has announced it, or None."""

    def __init__(self, store: str, writes: StoreWrites) -> None:
        self.store = store
        self.first: LeaderStatus | None = None
        self._writes = writes
        self._requested_at = -inf

    def requested(self, now: float) -> None:
        """Record that a reader has asked for beacons through the stores."""
        self._requested_at = now

    def announced(self, status: LeaderStatus, now: float) -> str:
        """Return the store that the beacon with this status names as spared, or ""."""
        return self.store if is_well(status) and now - self._requested_at >= _AFTER_REQUEST_S else ""

    def skips(self, status: LeaderStatus, now: float) -> bool:
        """Decide whether the store misses this beacon."""
        return bool(status.spared) and self.first is not None and self._writes.may_skip(self.store, now)

    def written(self, status: LeaderStatus) -> None:
        """Record that this beacon was written."""
        self.first = (self.first or status) if status.spared else None

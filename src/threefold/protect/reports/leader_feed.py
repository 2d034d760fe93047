"""The newest status of the leader that this process has written or read, kept for the monitoring.

Times are monotonic. A beacon proves that its leader lives only when one store's copy was seen to change, so no clocks
are compared. A newer copy in another store proves nothing: it can be of any age.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from math import inf
from typing import NamedTuple

from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding
from threefold.kernel.output.metrics import Histogram
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.reports.check_results import Results
from threefold.protect.reports.leader_beacon import LEADER_SILENT_S, WAKE_S, LeaderStatus, sequence
from threefold.protect.reports.line_meter import LineMeter
from threefold.protect.reports.survival import Kept
from threefold.storage.stores.beacons import BeaconCopies


class Emptied(NamedTuple):
    """When the leader has found a store emptied, although its server had run without an interruption."""

    epoch: int
    at: datetime


class LeaderFeed:
    """Keeps the newest status of the leader that this process knows, and tracks whether it is still current."""

    def __init__(self) -> None:
        self.status: LeaderStatus | None = None
        self.has_led = False  # this process has been the leader
        self.follows_own_stop = False  # this process has stopped leading, only to start again with other stores
        self.commit_wait = Histogram()
        self.line = LineMeter()
        self.behind_bytes: Mapping[str, int] = {}  # by voting store; known only to the leader
        self.read_at = -inf  # the last attempt to read the beacon
        self.archives = True  # false once the leader has seen that archive_mode is off
        self.not_production: Finding | None = None  # set while this process's primary is a copy, or replaced
        self.primary: PrimaryAddress | None = None  # the one for which this process has last led
        self.awaited_agents: tuple[str, ...] | None = None  # by the present settings; None: as at the start
        self.checks: Results = {}  # the newest leader's results, with which this process would begin its own beacon
        self.keeping: tuple[Kept, ...] = ()  # likewise, what each store keeps
        self.emptied: dict[str, Emptied] = {}  # by store; known only to the leader
        self.last_covered = ""  # likewise, the key up to which a trim may have deleted the entries of the log
        self.remembered_epoch = 0  # one that has begun in these stores, according to this machine's memory
        self.checks_asked_at = -inf  # when `threefold check` last asked the leader to repeat them
        self._own = False
        self._idle_since = inf
        self._slot_bytes: float | None = None
        self._slot_measured_at = -inf
        self._copy_read_at: dict[str, float] = {}  # by store
        self._changed_at = -inf
        self._observed_at = -inf  # when the newest status was last known
        self._unchanged_since = inf

    @property
    def newest_epoch(self) -> int:
        """Return the newest epoch that is known to have begun in the stores, or 0 if they may be new."""
        return max(self.remembered_epoch, self.status.epoch if self.status else 0)

    def written(self, status: LeaderStatus, behind_bytes: Mapping[str, int], now: float) -> None:
        """Record the status that this process, as the leader, has just built."""
        self.status, self.behind_bytes, self._own = status, behind_bytes, True
        self.has_led = True
        self._idle_since = min(self._idle_since, now) if status.idle_s else inf
        self._changed_at = self._observed_at = self._unchanged_since = now

    def read_all(self, copies: BeaconCopies[LeaderStatus], now: float) -> None:
        """Record the result of reading the leader's beacon from all stores."""
        self.read(copies.by_store, now, certain=len(copies.by_store) + copies.absent >= QUORUM)

    def read(self, copies: Mapping[str, LeaderStatus], now: float, *, certain: bool) -> None:
        """Record the copies of the leader's beacon that were read, by store, and keep the newest.

        ``certain`` means that enough stores answered to rule out a newer beacon.
        """
        self.read_at, continuous = now, self.observes(now)
        known = self.status
        newer = {store: each for store, each in copies.items() if known is None or sequence(each) > sequence(known)}
        if newer:
            self.status, self._own = max(newer.values(), key=sequence), False
            self.checks = self.status.checks
            self.keeping = self.status.keeping
        if any(now - self._copy_read_at.get(store, -inf) <= LEADER_SILENT_S for store in newer):
            self._changed_at = now
        self._copy_read_at |= dict.fromkeys(copies, now)
        if newer or not continuous:
            self._unchanged_since = now
        if newer or certain:
            self._observed_at = now

    def slot_measured(self, retained_bytes: float | None, now: float) -> None:
        """Record how many bytes of WAL the primary keeps for our replication slot."""
        self._slot_bytes, self._slot_measured_at = retained_bytes, now

    def slot_bytes(self, now: float) -> float | None:
        """Return how much WAL the primary keeps for our slot, or None unless this process has measured it recently."""
        return self._slot_bytes if now - self._slot_measured_at <= LEADER_SILENT_S else None

    def observes(self, now: float) -> bool:
        """Return whether this process has looked recently enough that it would have noticed a new beacon."""
        return now - self._observed_at <= LEADER_SILENT_S

    def current(self, now: float) -> LeaderStatus | None:
        """Return the leader's status if it was seen to change recently, and otherwise None."""
        return self.status if now - self._changed_at <= LEADER_SILENT_S else None

    def age_s(self, now: float) -> float:
        """Return the seconds since the leader's status was last seen to change; infinite if it never was."""
        return now - self._changed_at

    def leads(self, now: float) -> bool:
        """Return whether this process is the leader: the current status is its own, and does not say "stopped"."""
        status = self.current(now)
        return self._own and status is not None and status.state != "stopped"

    def idle_since(self, now: float) -> float:
        """Return the monotonic time since which this process is an idle leader; infinite if it is none."""
        return self._idle_since if self.leads(now) else inf

    def is_idle(self, now: float) -> bool:
        """Return whether this process is the leader, and is idle."""
        return self.idle_since(now) <= now

    def is_silent(self, now: float) -> bool:
        """Return whether this process has watched the beacon stay unchanged for so long that no leader reports."""
        limit = LEADER_SILENT_S + (WAKE_S if self.status and self.status.idle_s else 0)
        return self.observes(now) and self._observed_at - self._unchanged_since > limit

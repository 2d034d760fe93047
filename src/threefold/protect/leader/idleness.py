"""Decides when the leader sends fewer requests to the stores. Pure: the time is an argument.

The leader is idle when, for `QUIET_S`, its status has been free of faults, the primary has sent little WAL, and no
process has asked for it. The registry must permit it too. Idleness affects how soon other processes learn of a failure,
never what is confirmed.

Lone commits, such as those of an application's scheduler, leave the leader idle. Frequent WAL ends the idleness. So
does the end of a WAL segment: each snapshot causes one, and the monitoring then reads the list of snapshots again.

With *sparse* beacons, which a frugal system has (storage/terms.py), frequent WAL leaves the leader idle too, and
`_SPARSE_QUIET_S` is enough.

While the leader is not idle, one store can miss most beacons (`SparedBeacon`). Any two stores include one with a
current beacon, so the store that charges most can be *spared*. It gets the beacon that announces this, and then one
every `SPARSE_BEACON_S`. It gets every beacon during a fault, and after a request to wake up through the stores: that
reader may reach no other store.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Final

from threefold.protect.primary.commit_wait import Effect, effect_of
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.store_writes import STALE_S, StoreWrites

QUIET_S: Final = 30.0
_SPARSE_QUIET_S: Final = 10.0
# The leader stays idle if at most so many statuses within `QUIET_S` show new WAL. Even a lone commit needs several:
# PostgreSQL follows it with a record of the running transactions, and a checkpoint adds three bursts.
MAX_BURSTS: Final = 6
_PERMITTED_FOR_S: Final = 1800.0
_REFUSED_FOR_S: Final = 300.0

_AFTER_REQUEST_S: Final = 30.0


class Idleness:
    """Tracks when a current beacon was last needed, and whether the leader has permission to become idle.

    ``permitted`` is the registry's last answer. The leader is idle while it is true and `is_quiet` holds.
    """

    def __init__(self, now: float, wal_segment_bytes: int) -> None:
        """Start as not idle: a beacon counts as needed at ``now``, and there is no permission yet."""
        self.permitted = False
        self.is_sparse = False
        self._wal_segment_bytes = wal_segment_bytes
        self._received: int | None = None
        self._bursts: deque[float] = deque(maxlen=MAX_BURSTS + 1)  # when the last statuses with new WAL were observed
        self._permission_ends = -inf
        self._content: object = None
        self._needed_at = now

    def observe(self, status: LeaderStatus, now: float) -> None:
        """Take in the leader's newest status, and restart the quiet time if the status shows activity or a fault.

        Activity is a new WAL segment, frequent WAL, or a change in the primary's problems or files agents. So are the
        beginning and the end of a backlog of further copies, which the last beacon would otherwise keep reporting.
        """
        report = status.commits
        segment = status.received // self._wal_segment_bytes
        owes_copies = status.line is not None and status.line.owed_bytes > 0
        content = (segment, owes_copies, report and (report.problems, report.agents))
        if content != self._content or not is_well(status):
            self._content, self._needed_at = content, now
        if status.received != self._received and not self.is_sparse:
            self._received = status.received
            self._count_burst(now)

    def _count_burst(self, now: float) -> None:
        """Record that new WAL has arrived, and restart the quiet time if that happens too often for an idle system."""
        self._bursts.append(now)
        if len(self._bursts) > MAX_BURSTS and now - self._bursts[0] < QUIET_S:
            self._needed_at = now

    def wake(self, now: float) -> None:
        """End the idleness, because a process has asked for a beacon or a store has failed.

        The permission ends as well, because the process may be new in the registry.
        """
        self._needed_at = now
        if self.permitted:
            self.permitted, self._permission_ends = False, -inf

    def is_quiet(self, now: float) -> bool:
        """Decide whether nothing has needed a current beacon for long enough."""
        quiet_s = min(_SPARSE_QUIET_S, QUIET_S) if self.is_sparse else QUIET_S
        return now - self._needed_at >= quiet_s

    def needs_permission(self, now: float) -> bool:
        """Decide whether to ask the registry if the leader may be idle: it is quiet, and no answer is valid."""
        return self.is_quiet(now) and now >= self._permission_ends

    def record_permission(self, now: float, *, permitted: bool) -> None:
        """Remember the registry's answer whether the leader may be idle. A refusal expires sooner than a permission."""
        self.permitted, self._permission_ends = permitted, now + (_PERMITTED_FOR_S if permitted else _REFUSED_FOR_S)


def is_well(status: LeaderStatus) -> bool:
    """Decide whether a leader's status is free of faults: it streams, all stores vote, and the primary answers."""
    report = status.commits
    if report is None or report.error or report.answered_s is None or report.answered_s > STALE_S:
        return False
    return (
        status.state == "streaming"
        and not (status.snapshot_pending or status.spool_bytes)
        and all(line.state == "voting" for line in status.stores)
        # With an unknown effect, our role may also be unable to see the sessions that ask for a beacon.
        and all(effect_of(each) is not Effect.UNKNOWN for each in report.problems)
    )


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

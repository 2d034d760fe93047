"""Takes a snapshot when the log would take too long to replay, as a task of the DRaaS server ([snapshot] max_replay).

The leader has the end of the log in memory. Some minutes after it has begun to lead, it reads the snapshots and the
last drill's rates, and remembers the position at which the log exceeds the limit. It reads them again at that position,
and hourly while the log grows, so an idle system sends no request. recover/estimate/replay_limit.py has the rules.

`threefold snapshot` runs as a child process at low priority, so that it does not delay commits.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from threefold.host.serving.log_bound_access import SnapshotAccess
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.words import size
from threefold.kernel.parsing.time_text import iso
from threefold.kernel.process.start_order import after_starts
from threefold.kernel.report import Report
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.recover.estimate.current_estimate import snapshots_of
from threefold.recover.estimate.replay_limit import (
    SnapshotAttempt,
    after_long_logs,
    all_attempts,
    allowed_log_bytes,
    pause_end,
    recent,
)
from threefold.recover.plan.replay_plan import segment_begin

_MAX_POLL_S: Final = 30.0  # of the leader's status in memory
_MAX_FIRST_WAIT_S: Final = 300.0  # a take-over or a switch finishes first
_RETRY: Final = timedelta(minutes=5)  # after the stores have not answered, or another snapshot was running
_REFRESH: Final = timedelta(hours=1)  # a drill may have measured another rate
_REFRESH_BYTES: Final = 16 * 2**20  # a log that has grown less counts as idle


@dataclass(frozen=True, slots=True)
class _NextLook:
    """When the stores are read again: at ``position`` of the log, or for a refresh, but never before ``not_before``."""

    log: tuple[int, int]  # the part and the timeline on which the positions count
    position: int
    not_before: datetime
    refresh_position: int
    refresh_at: datetime

    def is_due(self, leader: LeaderStatus, now: datetime) -> bool:
        if now < self.refresh_at - _REFRESH:  # the clock was set back since this plan
            return True
        refreshes = leader.settled >= self.refresh_position and now >= self.refresh_at
        return refreshes or (leader.settled >= self.position and now >= self.not_before)


class LogBound:
    """The task of one system. The systems of a process share ``turn``, so they take one snapshot at a time."""

    def __init__(
        self,
        max_replay_s: float,
        feed: LeaderFeed,
        access: SnapshotAccess,
        turn: asyncio.Lock,
        clock: Clock,
        report: Report,
    ) -> None:
        self._max_replay_s = max_replay_s
        self._feed = feed
        self._access = access
        self._turn = turn
        self._clock = clock
        self._report = report
        self._own: list[SnapshotAttempt] = []
        self._next: _NextLook | None = None

    async def run(self) -> None:
        """Run until cancelled."""
        await after_starts(self._clock)
        while True:
            await self._clock.sleep(min(self._max_replay_s, _MAX_POLL_S))
            leader, now = self._leader(), self._clock.now()
            if leader is None:
                continue
            if self._next is None or self._next.log != (leader.part, leader.timeline):
                self._plan(leader, 0, now + timedelta(seconds=min(self._max_replay_s, _MAX_FIRST_WAIT_S)))
            elif self._next.is_due(leader, now):
                async with self._turn:
                    await self._look()

    def _leader(self) -> LeaderStatus | None:
        """Return this process's status if it leads and streams. A new part of the log gets a snapshot of its own."""
        status = self._feed.status if self._feed.leads(self._clock.monotonic()) else None
        return status if status and status.state == "streaming" and not status.snapshot_pending else None

    async def _look(self) -> None:
        """Read the stores, and take a snapshot or plan the next look."""
        is_running, leader = await self._access.is_running(), self._leader()
        if leader is None:
            return
        if is_running:
            self._plan(leader, leader.settled, self._clock.now() + min(_RETRY, timedelta(seconds=self._max_replay_s)))
            return
        try:
            summaries, rates = await self._access.read()
        except ThreefoldError:  # the monitoring reports the stores
            self._plan(leader, leader.settled, self._clock.now() + _RETRY)
            return
        snapshots, now = snapshots_of(leader, summaries), self._clock.now()
        if not snapshots:  # the first snapshot is up to the operator
            growth = max(int(self._max_replay_s * rates.log_bytes.per_second), _REFRESH_BYTES)
            self._plan(leader, leader.settled + growth, now)
            return
        begin = segment_begin(snapshots[-1])
        allowed = allowed_log_bytes(self._max_replay_s, rates, snapshots[-1])
        limit, attempts = begin + allowed, all_attempts(self._own, after_long_logs(snapshots, allowed), now)
        earliest = pause_end(attempts, self._max_replay_s, now)
        self._plan(leader, limit + 1, earliest)
        if leader.settled <= limit:
            return
        log = size(leader.settled - begin)
        if now < earliest:
            self._report("the log exceeds max_replay: the next snapshot follows a pause", log=log, at=iso(earliest))
        else:
            self._report("taking a snapshot: the log exceeds max_replay", log=log)
            await self._take()

    def _plan(self, leader: LeaderStatus, position: int, not_before: datetime) -> None:
        refresh = leader.settled + _REFRESH_BYTES, self._clock.now() + _REFRESH
        self._next = _NextLook((leader.part, leader.timeline), position, not_before, *refresh)

    async def _take(self) -> None:
        began = self._clock.now()
        reason = await self._access.take()
        self._own = [*recent(self._own, began), SnapshotAttempt(began, self._clock.now())]
        if reason:
            event = "the snapshot for max_replay failed: a recovery takes longer"
            self._report(event, level="warning", reason=reason, hint="threefold snapshot")
        else:
            self._report("snapshot taken for max_replay")

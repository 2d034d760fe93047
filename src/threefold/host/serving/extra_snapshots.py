"""Takes snapshots between the regular ones, as tasks of the DRaaS server.

`LogBound` takes one when the log would take too long to replay ([snapshot] max_replay). The leader has the end of the
log in memory. Some minutes after it has begun to lead, it reads the snapshots and the last drill's rates, and remembers
the position at which the log exceeds the limit. It reads them again at that position, and hourly while the log grows,
so an idle system sends no request. recover/estimate/current_estimate.py has the rules.

`DatabaseHealer` takes one when the stores have lost data of the newest snapshot. The command sends what the stores
lack, and then records that the database can be recovered again.

`RecoveryFollower` takes the first one of a recovered database, whose protection has continued from an earlier snapshot
(recover/plan/stored_base.py). The stores show that it is due, so it also follows a restart or a reboot.

`threefold snapshot` runs as a child process at low priority, so that it does not delay commits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from math import inf
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.machine.resources import room_in_limits
from threefold.kernel.machine.snapshot_memory import USUAL_BYTES
from threefold.kernel.output.words import size
from threefold.kernel.parsing.time_text import iso
from threefold.kernel.process.start_order import after_starts
from threefold.kernel.report import Report, log_event
from threefold.protect.components import Components, active_site_reader
from threefold.protect.leader.snapshot_process import run_at_low_priority, snapshot_is_running
from threefold.protect.production.stored_chain import StoredChain
from threefold.protect.production.succession import SuccessionCause
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.lost_data import DATABASE, read_integrity
from threefold.protect.reports.lost_data_signal import keep_healed
from threefold.recover.estimate.current_estimate import (
    SnapshotAttempt,
    after_long_logs,
    all_attempts,
    allowed_log_bytes,
    pause_end,
    recent,
    snapshots_of,
)
from threefold.recover.estimate.estimate import Rates
from threefold.recover.plan.replay_plan import segment_begin
from threefold.recover.plan.stored_base import has_own_snapshot
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Summary

_UNLIMITED_BYTES: Final = USUAL_BYTES + 100 * 10**6  # with the lists of a database of about 60 GB
_MAX_NEEDED_BYTES: Final = 400 * 10**6  # a generous max_memory does not make a snapshot need more

_MAX_POLL_S: Final = 30.0  # of the leader's status in memory
_MAX_FIRST_WAIT_S: Final = 300.0  # a take-over or a switch finishes first
_RETRY: Final = timedelta(minutes=5)  # after the stores have not answered, or another snapshot was running
_REFRESH: Final = timedelta(hours=1)  # a drill may have measured another rate
_REFRESH_BYTES: Final = 16 * 2**20  # a log that has grown less counts as idle

_LEADER_POLL_S: Final = 2.0  # of the leader's status in memory
_MIN_PAUSE_S: Final = 300.0  # after a snapshot that has not healed the loss
_MAX_PAUSE_S: Final = 86_400.0  # some losses no snapshot heals, such as an unreadable log

_AFTER_RECOVERY_S: Final = 60.0  # the services take over first, and people's first requests have the machine
_MAX_RETRY_S: Final = 3600.0


@dataclass(frozen=True, slots=True)
class SnapshotAccess:
    """Reads and takes the snapshots of one system.

    ``command`` takes one, and prints JSON. ``measured_rates`` reads those of the last passed drill.
    """

    parts: Components
    command: Sequence[str]
    measured_rates: Callable[[], Awaitable[Rates]]

    async def read(self) -> tuple[Sequence[Summary], Rates]:
        """Read the snapshots, and the rates of the last passed drill. Raises ThreefoldError."""
        parts = self.parts
        catalogue = await Vault(parts.stores, parts.keyring, parts.clock).catalogue()
        return catalogue.summaries, await self.measured_rates()

    async def is_running(self) -> bool:
        """Ask the primary whether any process takes a snapshot. One that reads a standby is connected to it too."""
        with suppress(ThreefoldError):  # an attempt then reports the error
            if primary := (await active_site_reader(self.parts)()).primary:
                return await snapshot_is_running(primary.dsn)
        return False

    async def take(self) -> str:
        """Take a snapshot. Returns why it failed, or an empty text.

        In a container, a snapshot that exceeds the memory limit can end the DRaaS server too, and commits would wait.
        """
        needed = min(self.parts.settings.snapshot.max_memory or _UNLIMITED_BYTES, _MAX_NEEDED_BYTES)
        if (room := room_in_limits()) < needed:
            return f"it needs {size(needed)} of memory, and the server's limit leaves {size(room)}"
        return await run_at_low_priority(self.command)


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


def _streaming_leader(feed: LeaderFeed, clock: Clock) -> LeaderStatus | None:
    """Return this process's status if it leads and streams. A new part of the log gets a snapshot of its own."""
    status = feed.status if feed.leads(clock.monotonic()) else None
    return status if status and status.state == "streaming" and not status.snapshot_pending else None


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
            leader, now = _streaming_leader(self._feed, self._clock), self._clock.now()
            if leader is None:
                continue
            if self._next is None or self._next.log != (leader.part, leader.timeline):
                self._plan(leader, 0, now + timedelta(seconds=min(self._max_replay_s, _MAX_FIRST_WAIT_S)))
            elif self._next.is_due(leader, now):
                async with self._turn:
                    await self._look()

    async def _look(self) -> None:
        """Read the stores, and take a snapshot or plan the next look."""
        is_running, leader = await self._access.is_running(), _streaming_leader(self._feed, self._clock)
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


class DatabaseHealer:
    """The task of one system. The systems of a process share ``turn``, so they take one snapshot at a time."""

    def __init__(self, feed: LeaderFeed, access: SnapshotAccess, turn: asyncio.Lock) -> None:
        """Prepare the task without sending a request."""
        self._feed = feed
        self._access = access
        self._turn = turn
        self._parts = access.parts
        self._not_before = -inf
        self._pause_s = _MIN_PAUSE_S

    async def run(self) -> None:
        """Run until cancelled."""
        await after_starts(self._parts.clock)
        await keep_healed(DATABASE, self._attempt, self._position, self._parts.keyring, self._parts.clock)

    def _position(self) -> int:
        """Return the end of the log if this process leads and streams, and otherwise 0."""
        status = self._feed.status if self._feed.leads(self._parts.clock.monotonic()) else None
        return status.settled if status and status.state == "streaming" else 0

    async def _attempt(self) -> bool:
        """Wait until this process leads, and take a snapshot if one is needed. Returns whether none was."""
        parts = self._parts
        while not self._position():
            await parts.clock.sleep(_LEADER_POLL_S)
        try:
            loss = (await read_integrity(parts.stores, parts.keyring)).of(DATABASE).current
        except Unavailable:  # the monitoring reports the stores
            return False
        if not loss:
            self._not_before = -inf
            self._pause_s = _MIN_PAUSE_S
            return True
        async with self._turn:
            if parts.clock.monotonic() >= self._not_before and not await self._access.is_running():
                await self._take(loss)
        return False

    async def _take(self, loss: str) -> None:
        """Take one snapshot, and log why."""
        log_event("taking a snapshot to replace lost data", level="warning", reason=loss)
        if reason := await self._access.take():
            log_event(
                "the snapshot to replace lost data failed", level="error", reason=reason, hint="threefold snapshot"
            )
        self._not_before = self._parts.clock.monotonic() + self._pause_s
        if not reason:
            self._pause_s = min(2 * self._pause_s, _MAX_PAUSE_S)


class RecoveryFollower:
    """The task of one system. The systems of a process share ``turn``, so they take one snapshot at a time."""

    def __init__(self, feed: LeaderFeed, access: SnapshotAccess, turn: asyncio.Lock) -> None:
        """Prepare the task without sending a request."""
        self._feed = feed
        self._access = access
        self._turn = turn
        self._parts = access.parts
        self._settled = (0, 1)  # the part and the timeline that are known to need no snapshot

    async def run(self) -> None:
        """Run until cancelled."""
        clock = self._parts.clock
        await after_starts(clock)
        pause_s = _AFTER_RECOVERY_S
        while True:
            await clock.sleep(pause_s)
            leader = _streaming_leader(self._feed, clock)
            if leader is None or (leader.part, leader.timeline) == self._settled:
                continue
            async with self._turn:
                has_failed = await self._attempt(leader)
            pause_s = min(2 * pause_s, _MAX_RETRY_S) if has_failed else _AFTER_RECOVERY_S

    async def _attempt(self, leader: LeaderStatus) -> bool:
        """Take the snapshot if it is due and no other one runs. Returns whether it has failed."""
        if await self._access.is_running():
            return False
        try:
            is_due = await self._is_due(leader)
        except ThreefoldError:  # the monitoring reports the stores
            return False
        if is_due:
            log_event("taking the first snapshot since the recovery")
            if reason := await self._access.take():
                event = "the snapshot failed: a recovery still begins with one from before the last recovery"
                log_event(event, level="warning", reason=reason, hint="threefold snapshot")
                return True
            log_event("snapshot taken after the recovery")
        self._settled = leader.part, leader.timeline
        return False

    async def _is_due(self, leader: LeaderStatus) -> bool:
        """Decide whether a recovery has begun the leader's timeline, and that has no snapshot. Raises ThreefoldError.

        The timeline of a promoted replica waits for the regular snapshot.
        """
        parts = self._parts
        chain = await StoredChain(parts.stores, parts.keyring, parts.clock).read()
        replacing = (each for each in chain if each.cause in {SuccessionCause.RECOVERY, SuccessionCause.TAKE_OVER})
        if not any((each.system, each.timeline) == (leader.system_identifier, leader.timeline) for each in replacing):
            return False
        summaries = (await Vault(parts.stores, parts.keyring, parts.clock).catalogue()).summaries
        return bool(summaries) and not has_own_snapshot(summaries, leader.part, leader.timeline)

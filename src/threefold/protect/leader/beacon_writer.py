"""Publishes the leader's status as its beacon, and looks for the beacon of a newer leader before each write.

An idle leader writes one beacon after each burst of WAL. So its beacon names the end of the log as promptly as that of
a busy leader. With sparse beacons (idleness.py), that takes up to `SPARSE_BEACON_S`.

`LogDelay` finds out why the log is behind the primary: the line is full, or too few stores answer. It logs when that
changes.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import cycle
from typing import Final

import psutil

from threefold.kernel.errors import BadInput
from threefold.kernel.features import Feature
from threefold.kernel.lsn import Lsn
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Origin
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.leader.epoch import WAITING_S, Epoch
from threefold.protect.leader.idleness import Idleness, SparedBeacon, is_well
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.part_snapshot import PartSnapshot
from threefold.protect.leader.primary_watch import PrimaryWatch
from threefold.protect.leader.voters import Voters
from threefold.protect.primary.active_site import ActiveSite
from threefold.protect.reports import leader_beacon, wake_up
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.line_meter import LineReading
from threefold.protect.reports.line_report import LineReport
from threefold.protect.reports.store_writes import StoreWrites
from threefold.protect.reports.suspected_attack import REMOVALS_CHECK
from threefold.protect.reports.wait_history import StepMean, WaitHistory
from threefold.storage.quorum.log_parts import part_of
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ABSENT, Unknown
from threefold.storage.terms import SPARSE_BEACON_S, first_to_spare

_LOG_INTERVAL_S: Final = 60.0
# A fast line empties the leader's buffer within `WAITING_S`. It counts as full if the primary has more than this time.
_LONG_BACKLOG_S: Final = 5.0

_MIN_BEACON_INTERVAL_S = 1.0  # Google Cloud Storage accepts one overwrite of an object a second
_IDLE_CHECK_S = 1.0
_JUST_SETTLED_S = 1.5 * _IDLE_CHECK_S
_FEATURE_REVIEW_S = 300.0
_REGISTRY_TIMEOUT_S = 2.0


class LogDelay:
    """Gives the leader's beacon its state, its reason and its report about the line, during one epoch."""

    def __init__(self, deps: LeaderContext, epoch: Epoch) -> None:
        self._deps = deps
        self._epoch = epoch
        self._was_full = False
        self._in_step_at = epoch.appender.settled  # the end of the log before the line became full
        self._lacks_stores = False
        self._line_logged_at: float | None = None

    def measure_line(self, wal_end: int) -> LineReport | None:
        """Report what waits for the line. ``wal_end`` is the primary's position, or 0 if that is unknown."""
        appender, stream = self._epoch.appender, self._epoch.stream
        now = self._deps.clock.monotonic()
        unsettled = max(wal_end, stream.received) - appender.settled
        self._was_full = self._is_full(unsettled)
        if not self._was_full:
            self._in_step_at = appender.settled
        for_failing_stores = sum(queue.waiting_bytes for queue in appender.queues.values() if queue.failures)
        reading = LineReading(
            epoch=self._epoch.number,
            wal_end=wal_end,
            unsettled_bytes=unsettled + self._in_awaited_segments(unsettled),
            is_full=self._was_full,
            rate=appender.line.rate,
            wal_bytes=appender.wal_bytes,
            entry_bytes=appender.entry_bytes,
            owed_bytes=0 if stream.stalled else max(appender.owed_bytes - for_failing_stores, 0),
        )
        line = self._deps.feed.line.report(reading, now)
        max_lag = self._deps.durability.max_lag
        if line is None or max_lag is None:
            return line
        # A commit also waits if its WAL finds no room in the leader's buffer.
        return replace(line, within_max_lag=stream.lag_s() <= max_lag and wal_end <= stream.received)

    def _in_awaited_segments(self, unsettled_bytes: int) -> int:
        """Estimate the WAL that also has to be sent as segments before the log catches up: only a few can wait."""
        postponed = (self._epoch.limits.segments_postponed + 1) * self._epoch.leadership.scope.segment_bytes
        room = max(self._in_step_at + postponed - self._epoch.appender.settled, 0)
        return max(unsettled_bytes - room, 0)

    def _is_full(self, unsettled_bytes: int) -> bool:
        """Decide whether the primary's WAL is late although two stores keep accepting it."""
        line, stream = self._epoch.appender.line, self._epoch.stream
        sends_the_last_entries = self._was_full and stream.moving()
        if not stream.connected or stream.spools or not (stream.waits_for_line or sends_the_last_entries):
            return False
        needs_s = QUORUM * self._deps.feed.line.compressed(unsettled_bytes) / line.rate
        return stream.oldest_waiting() > WAITING_S or needs_s > _LONG_BACKLOG_S

    def state(self, line: LineReport | None) -> tuple[str, str]:
        """Return the leader's state and its reason, given the result of `measure_line`."""
        epoch, stream = self._epoch, self._epoch.stream
        if line is not None and line.backlog:
            return "waiting-for-stores", line.text
        is_draining = not stream.connected and stream.waits_for_line
        if stream.oldest_waiting() <= WAITING_S or (is_draining and not stream.spools):
            return "streaming" if stream.connected else "waiting-for-primary", epoch.reason
        silent = [queue.reason for queue in epoch.appender.queues.values() if queue.reason]  # each names its store
        reason = "; ".join(silent) or "the stores take long to answer"
        return "spooling" if stream.spools else "waiting-for-stores", reason

    def log(self, status: LeaderStatus) -> None:
        """Log the begin and the end of a delay, and the progress on a full line."""
        report, now = self._deps.report, self._deps.clock.monotonic()
        lacks_stores = status.state == "waiting-for-stores" and not status.waits_for_line
        if lacks_stores and not self._lacks_stores:
            report("saves wait: too few stores answer", level="error", reason=status.reason, origin=Origin.STORES.value)
        elif self._lacks_stores and not lacks_stores and status.state != "spooling":
            report("two stores answer again: saves go on")
        self._lacks_stores = lacks_stores
        if status.waits_for_line:
            if self._line_logged_at is None or now - self._line_logged_at >= _LOG_INTERVAL_S:
                report("the log is behind", level="warning", reason=status.reason)
                self._line_logged_at = now
        elif self._line_logged_at is not None and status.state == "streaming":
            report("the log has caught up")
            self._line_logged_at = None


class LeaderBeacon:
    """Builds the leader's status and writes it to the stores as the beacon, for the duration of one epoch."""

    def __init__(
        self, deps: LeaderContext, epoch: Epoch, active: ActiveSite, voters: Voters, watch: PrimaryWatch | None
    ) -> None:
        """Collect the parts of the leader from which its status is built. No beacon is written yet."""
        self._deps = deps
        self._epoch = epoch
        self._active = active
        self._voters = voters
        self._watch = watch
        self.snapshot: PartSnapshot | None = None  # knows whether the newest part of the log has a snapshot
        self._beat = 0
        self._delay = LogDelay(deps, epoch)
        self._process = psutil.Process(os.getpid())
        self._writes = StoreWrites(deps.clock.monotonic())
        self._spared = SparedBeacon(first_to_spare(deps.stores, deps.terms), self._writes)
        self._commit_wait = StepMean(deps.feed.commit_wait)
        self._idleness = Idleness(deps.clock.monotonic(), epoch.wal_segment_bytes)
        self._asked = watch.asked if watch else asyncio.Event()
        self._first_idle: LeaderStatus | None = None  # the beacon with which the leader became idle
        self._paused_at: float | None = None  # the time of the last beacon, if it was an idle one
        self._accepted_by_all = False
        self._polled_at = deps.clock.monotonic()
        self._turns = cycle(deps.stores.items())

    async def write(self, state: str = "") -> None:
        """Write one beacon now, outside the regular schedule. ``state`` replaces the measured state, if given."""
        await leader_beacon.write_leader(self._deps.stores, self.status(state), self._deps.keyring, self._deps.clock)

    async def run(self) -> None:
        """Write the beacon regularly, and rarely while the leader is idle. Runs until cancelled.

        It also logs when commits begin and cease to wait for the stores. Raises Fenced if a newer leader has written a
        beacon.
        """
        # Without this wait, the first beacon would report that the primary is not connected.
        await self._epoch.stream.wait_connected()
        if self.snapshot is not None:
            await self.snapshot.wait_until_checked()
        loops = [self._follow_feature, self._poll_spared] if self._deps.is_frugal else []
        tasks = [asyncio.create_task(each()) for each in loops]
        try:
            await self._write_regularly()
        finally:
            await cancel_and_wait(*tasks)

    async def _write_regularly(self) -> None:
        """Write each beacon when it is due."""
        due = self._deps.clock.monotonic()
        while True:
            began = self._deps.clock.monotonic()
            await self._ask_registry()
            await self._look_for_newer()
            self._epoch.segment_ended.clear()
            status = self.status()
            self._delay.log(status)
            await self._publish(status)
            if self._first_idle is not None:
                await self._while_idle(self._first_idle, status.settled)
                due = self._deps.clock.monotonic()
                continue
            # The period counts from the start of this round, because a store that hangs delays the round by a second,
            # and waiting servers measure the time between beacons. A round that began late does not shift the schedule
            # either: otherwise all systems of a process would write together after the process was busy.
            due = max(min(due, began) + leader_beacon.PERIOD_S, began + _MIN_BEACON_INTERVAL_S)
            await self._until_due(max(due - self._deps.clock.monotonic(), 0.1))

    async def _look_for_newer(self) -> None:
        """Raise Fenced if the stores hold the beacon of a newer leader, with as few reads as the situation allows.

        While all is well, one store is enough: a newer leader writes to all, and seals end this epoch anyway.
        """
        last = self._deps.feed.status
        if last is not None and last.idle_s and self._all_took_an_entry():
            return
        if last is not None and is_well(last) and self._accepted_by_all and self._first_idle is None:
            with suppress(BadInput):
                found = await leader_beacon.read_leader(dict([next(self._turns)]), self._deps.keyring)
                if found is not None and found.epoch == self._epoch.number:
                    return
        await self._epoch.look_for_newer()

    def _all_took_an_entry(self) -> bool:
        """Decide whether every store has just accepted an entry, so that an idle leader need not look for a newer one.

        A newer leader can then have begun only a moment ago. Our next beacon may replace that leader's first one, which
        it writes again two seconds later.
        """
        return self._epoch.appender.idle and self._epoch.stream.since_settled_s() < _JUST_SETTLED_S

    async def _ask_registry(self) -> None:
        """Ask the registry of processes whether the leader may become idle, if that question is due.

        An answer that takes too long counts as a refusal.
        """
        now, permitted = self._deps.clock.monotonic(), False
        if self._deps.may_idle is not None and self._idleness.needs_permission(now):
            with suppress(TimeoutError):
                async with asyncio.timeout(_REGISTRY_TIMEOUT_S):
                    permitted = await self._deps.may_idle()
            self._idleness.record_permission(now, permitted=permitted)

    async def _follow_feature(self) -> None:
        """Use sparse beacons while every process knows them. One that starts and times the beacon wakes the leader."""
        clock = self._deps.clock
        while True:
            await clock.sleep(_IDLE_CHECK_S)
            status = self._deps.feed.status
            if status is not None and is_well(status) and not status.idle_s:
                self._idleness.is_sparse = not await self._deps.gate(Feature.SPARSE_BEACONS)
                await clock.sleep(_FEATURE_REVIEW_S)

    async def _publish(self, status: LeaderStatus) -> None:
        """Write a regular beacon. The spared store gets it too if its turn has come, or if another store refuses it."""
        deps, stores = self._deps, dict(self._deps.stores)
        skips = self._spared.skips(status, deps.clock.monotonic())
        skipped = {status.spared: stores.pop(status.spared)} if skips else {}
        answers = await leader_beacon.write_leader(stores, status, deps.keyring, deps.clock)
        if skips and answers == dict.fromkeys(stores):
            self._writes.skip(status.spared, deps.clock.monotonic())
        elif skips:
            stores |= skipped
            answers |= await leader_beacon.write_leader(skipped, status, deps.keyring, deps.clock)
        self._record(status, stores, answers)

    def _record(
        self, status: LeaderStatus, stores: Mapping[str, object], answers: Mapping[str, None | Unknown]
    ) -> None:
        """Note which of ``stores`` accepted the beacon ``status``, and whether the leader is idle after this write."""
        now = self._deps.clock.monotonic()
        self._writes.record(stores, answers, now)
        self._spared.written(status)
        self._accepted_by_all = answers == dict.fromkeys(stores)
        if not self._accepted_by_all:
            self._idleness.wake(now)
        self._first_idle, self._paused_at = (self._first_idle or status, now) if status.idle_s else (None, None)

    async def _while_idle(self, first: LeaderStatus, reported: Lsn) -> None:
        """Wait, as an idle leader, until the next beacon is due or needed, or the log has grown beyond ``reported``.

        ``first`` is the beacon with which the leader became idle. The monitoring of this process still receives each
        status.
        """
        clock = self._deps.clock
        began = clock.monotonic()
        after_growth_s = SPARSE_BEACON_S if first.is_sparse else 0.0
        removals = self._deps.feed.checks.get(REMOVALS_CHECK, ())
        polls = asyncio.create_task(self._poll_stores(first))
        try:
            await clock.sleep(_MIN_BEACON_INTERVAL_S)
            while (status := self.status()).idle_s:
                period_s = leader_beacon.IDLE_PERIOD_S if status.settled == reported else after_growth_s
                if clock.monotonic() - began >= period_s or status.checks.get(REMOVALS_CHECK, ()) != removals:
                    return
                with suppress(TimeoutError):
                    async with asyncio.timeout(_IDLE_CHECK_S):
                        await self._asked.wait()
        finally:
            await cancel_and_wait(polls)

    async def _poll_stores(self, first: LeaderStatus) -> None:
        """Read the stores in turn, and wake the idle leader when one fails or holds a request to wake up.

        Requests that are older than ``first``, the first idle beacon, are ignored.
        """
        while True:
            await self._deps.clock.sleep(
                max(self._polled_at + leader_beacon.WAKE_POLL_S - self._deps.clock.monotonic(), 0)
            )
            began = self._deps.clock.monotonic()
            is_needed = await self._needs_beacon(next(self._turns)[0], first)
            self._polled_at = began  # a read that a beacon has cancelled does not count
            if is_needed:
                self._spared.requested(began)
                self._asked.set()
                return

    async def _poll_spared(self) -> None:
        """Give the spared store every beacon again when it fails, or holds a request to wake up."""
        while True:
            await self._deps.clock.sleep(leader_beacon.WAKE_POLL_S)
            first = self._spared.first
            if first is not None and await self._needs_beacon(self._spared.store, first):
                self._spared.requested(self._deps.clock.monotonic())
                self._asked.set()

    async def _needs_beacon(self, name: str, first: LeaderStatus) -> bool:
        """Find out whether a store fails, or holds a request to wake up that was made after the beacon ``first``."""
        store = {name: self._deps.stores[name]}
        answers = await answers_before_deadline(
            store, lambda each: each.read(wake_up.KEY), leader_beacon.IDLE_TIMEOUT_S
        )
        body = answers.get(name)
        return wake_up.is_requested(body, self._deps.keyring, first) if isinstance(body, bytes) else body is not ABSENT

    async def _until_due(self, seconds: float) -> None:
        """Sleep until the next beacon is due, or until a WAL segment is settled.

        A base backup ends with a segment switch, and `threefold snapshot` waits for the beacon that covers it.
        """
        min_wait = min(seconds, _MIN_BEACON_INTERVAL_S)
        await self._deps.clock.sleep(min_wait)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds - min_wait):
                await self._epoch.segment_ended.wait()

    def status(self, state: str = "") -> LeaderStatus:
        """Build the leader's current status for the next beacon, and pass it to this process's monitoring.

        ``state`` replaces the measured state, if given. Each call counts as a new beat.
        """
        epoch = self._epoch
        oldest = epoch.stream.lag_s()
        line = self._delay.measure_line(self._watch.wal_end if self._watch else 0)
        if state:
            reason = epoch.reason
            line = None
        else:
            state, reason = self._delay.state(line)
        self._beat += 1
        now = self._deps.clock.monotonic()
        status = LeaderStatus(
            epoch=epoch.number,
            writer=epoch.leadership.scope.writer,
            host=self._deps.host,
            machine=self._deps.machine,
            pid=os.getpid(),
            beat=self._beat,
            at=self._deps.clock.now().isoformat(timespec="milliseconds"),
            state=state,
            reason=reason,
            system_identifier=epoch.leadership.system_identifier,
            timeline=epoch.timeline,
            part=part_of(epoch.line),
            snapshot_pending=self.snapshot is not None and self.snapshot.pending,
            settled=epoch.appender.settled,
            received=epoch.stream.received,
            durability="sync" if self._deps.durability.max_lag is None else "async",
            rpo_seconds=round(oldest, 3),
            puts_per_store=dict(self._deps.puts()),
            stores=self._voters.lines(self._writes, now),
            remedies=self._voters.remedies(self._writes),
            memory_bytes=self._process.memory_info().rss,
            site=self._active.site,
            switch=self._active.switch,
            spool_bytes=epoch.spooling.spool.size if epoch.spooling is not None and epoch.spooling.spool else 0,
            commits=self._watch.report(now) if self._watch else None,
            accepted_s=self._writes.ages(now),
            skipped_s=self._writes.skipped(),
            voters=tuple(epoch.appender.queues),
            history=self._history(oldest if epoch.stream.connected or oldest else None),
            line=line,
            bundled=epoch.appender.spared,
            set_back=self._voters.set_back(),
            receipts={epoch.log.incarnations[name]: keys for name, keys in epoch.appender.receipts.by_store().items()},
            checks=self._deps.feed.checks,
            keeping=self._deps.feed.keeping,
            paused_s=0.0 if self._paused_at is None else round(now - self._paused_at, 1),
        )
        if self._is_idle(status, now):
            status = replace(status, idle_s=leader_beacon.IDLE_PERIOD_S, is_sparse=self._idleness.is_sparse)
        elif self._idleness.is_sparse:
            status = replace(status, spared=self._spared.announced(status, now))
        self._deps.feed.primary = self._active.primary
        self._deps.feed.written(status, self._voters.behind_bytes(), now)
        return status

    def _is_idle(self, status: LeaderStatus, now: float) -> bool:
        """Update the idleness with ``status`` and any request to wake up, and return whether the leader is idle."""
        self._idleness.observe(status, now)
        if self._asked.is_set():
            self._asked.clear()
            self._idleness.wake(now)
        return self._idleness.permitted and self._idleness.is_quiet(now)

    def _history(self, lag_s: float | None) -> WaitHistory:
        """Return the last beacon's history of commit waits and lags, extended by the current measurements."""
        last, now = self._deps.feed.status, self._deps.clock.now().timestamp()
        before = last.history if last and last.history else WaitHistory()
        return before.with_sample(now, self._commit_wait.at(now), lag_s)

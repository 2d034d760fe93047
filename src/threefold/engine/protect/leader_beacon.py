"""Publishes the leader's status as its beacon, and looks for the beacon of a newer leader before each write."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

import psutil

from threefold.engine.health import beacon
from threefold.engine.health.active_site import ActiveSite
from threefold.engine.health.beacon import LeaderStatus
from threefold.engine.health.history import History, StepMean
from threefold.engine.health.store_writes import StoreWrites
from threefold.engine.protect.deployment import Deployment
from threefold.engine.protect.epoch import WAITING_S, Epoch
from threefold.engine.protect.part_snapshot import PartSnapshot
from threefold.engine.protect.primary_watch import PrimaryWatch
from threefold.engine.protect.voters import Voters
from threefold.storage.quorum.parts import part_of

_MIN_BEACON_INTERVAL_S = 1.0  # Google Cloud Storage accepts one overwrite of an object a second


class LeaderBeacon:
    def __init__(
        self, deps: Deployment, epoch: Epoch, active: ActiveSite, voters: Voters, watch: PrimaryWatch | None
    ) -> None:
        self._deps = deps
        self._epoch = epoch
        self._active = active
        self._voters = voters
        self._watch = watch
        self.snapshot: PartSnapshot | None = None  # of the newest part of the log
        self._beat = 0
        self._process = psutil.Process(os.getpid())
        self._writes = StoreWrites(deps.clock.monotonic())
        self._commit_wait = StepMean(deps.feed.commit_wait)

    async def write(self, state: str = "") -> None:
        """Write one beacon out of turn."""
        await beacon.write_leader(self._deps.stores, self.status(state), self._deps.keyring, self._deps.clock)

    async def run(self) -> None:
        await (
            self._epoch.stream.wait_connected()
        )  # otherwise the first beacon would report that the primary is not connected
        if self.snapshot is not None:
            await self.snapshot.wait_until_checked()
        waiting, due = False, self._deps.clock.monotonic()
        while True:
            began = self._deps.clock.monotonic()
            await self._epoch.look_for_newer()
            self._epoch.segment_ended.clear()
            status = self.status()
            if (status.state == "waiting-for-stores") != waiting:
                waiting = not waiting
                if waiting:
                    self._deps.report("commits wait: too few stores answer", level="error", reason=status.reason)
                elif status.state != "spooling":
                    self._deps.report("two stores answer again: commits go on")
            answers = await beacon.write_leader(self._deps.stores, status, self._deps.keyring, self._deps.clock)
            self._writes.record(self._deps.stores, answers, self._deps.clock.monotonic())
            # A store that hangs delays a round by a second. Subtract that: waiting servers measure beacon intervals.
            # Make up for a late start too, or all systems of a process would write together after it was busy.
            due = max(min(due, began) + beacon.PERIOD_S, began + _MIN_BEACON_INTERVAL_S)
            await self._until_due(max(due - self._deps.clock.monotonic(), 0.1))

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
        epoch = self._epoch
        oldest, reason = epoch.stream.oldest_waiting(), epoch.reason
        if not state:
            state = "streaming" if epoch.stream.connected else "waiting-for-primary"
            if oldest > WAITING_S:
                state = "spooling" if epoch.stream.spools else "waiting-for-stores"
                silent = [f"{name}: {queue.reason}" for name, queue in epoch.appender.queues.items() if queue.reason]
                reason = "; ".join(silent) or "the stores take long to answer"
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
            memory_bytes=self._process.memory_info().rss,
            site=self._active.site,
            switch=self._active.switch,
            spool_bytes=epoch.spooling.spool.size if epoch.spooling is not None and epoch.spooling.spool else 0,
            commits=self._watch.report(now) if self._watch else None,
            accepted_s=self._writes.ages(now),
            voters=tuple(epoch.appender.queues),
            history=self._history(oldest if epoch.stream.connected or oldest else None),
        )
        self._deps.feed.written(status, self._voters.behind_bytes(), now)
        return status

    def _history(self, lag_s: float | None) -> History:
        last, now = self._deps.feed.status, self._deps.clock.now().timestamp()
        before = last.history if last and last.history else History()
        return before.with_sample(now, self._commit_wait.at(now), lag_s)

"""Monitors of several processes on shared stores, in simulated time."""

from __future__ import annotations

import asyncio
import heapq
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import count

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.features.registered import FEATURES
from threefold.health.alerts.notifier import Notifier
from threefold.health.checks.job_checks import JobChecks
from threefold.health.facts.store_access import StoreAccess
from threefold.health.monitor.check_runner import CheckRunner
from threefold.health.monitor.system_monitor import MonitorLimits, SystemMonitor
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.report import discard_event
from threefold.protect.primary.commit_wait import CommitReport
from threefold.protect.reports.leader_beacon import LeaderStatus, StoreLine, write_leader
from threefold.storage.quorum.object_keys import FORMAT, slot_key
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import Unknown

NAMES = ("S1", "S2", "S3")
KEYRING = Keyring(bytes(32))
WAITING = CommitReport(answered_s=0.5)


class SimulatedClock(SystemClock):
    def __init__(self) -> None:
        super().__init__()
        self._time, self._order, self._sleepers = 0.0, count(), []

    def monotonic(self) -> float:
        return self._time

    def now(self) -> datetime:
        return datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=self._time)

    async def sleep(self, seconds: float) -> None:
        woken = asyncio.Event()
        heapq.heappush(self._sleepers, (self._time + seconds, next(self._order), woken))
        await woken.wait()

    async def advance(self, seconds: float) -> None:
        end = self._time + seconds
        while True:
            while asyncio.get_running_loop()._ready:  # until all tasks wait
                await asyncio.sleep(0)
            if self._sleepers[0][0] > end:
                self._time = end
                return
            self._time = self._sleepers[0][0]
            while self._sleepers and self._sleepers[0][0] == self._time:
                heapq.heappop(self._sleepers)[2].set()


class Link:
    """One process's connection to a store."""

    def __init__(self, store: MemoryStore) -> None:
        self.name, self.cut, self.requests = store.name, False, 0
        self.read, self.write, self.list = map(self._through, (store.read, store.write, store.list))

    def _through(self, request):
        async def send(*arguments, **options):
            self.requests += 1
            return Unknown("cut") if self.cut else await request(*arguments, **options)

        return send


class Node:
    def __init__(self, world: World, *, leads: bool, max_scrub_age_s: float = 0) -> None:
        self.world, self.links = world, {name: Link(store) for name, store in world.stores.items()}
        self.monitor = SystemMonitor(
            Notifier("crm", "node", world.clock, discard_event), FEATURES, world.clock, discard_event
        )
        self.monitor.limits = MonitorLimits(30, 300, {"snapshot": 0, "scrub": max_scrub_age_s})
        self.accept = []
        self.run_checks(*JobChecks(self.monitor.facts.read_kept, self.monitor.limits.max_ages_s, world.clock).all())
        self.monitor.notifier.channels = {"webhook": None}
        self.task = asyncio.create_task(self._run(leads))
        world.tasks.append(self.task)

    def run_checks(self, *checks) -> None:
        """Replace the checks, before the node has started."""
        self.monitor.checks = CheckRunner(checks, lambda: self.accept, self.world.clock)

    def cut(self, *names: str) -> None:
        for name, link in self.links.items():
            link.cut = name in names

    def value(self, name: str):
        return next((each.value for each in self.monitor.samples() if each.metric.name == f"threefold_{name}"), None)

    def state(self) -> str:
        return next(each.labels["state"] for each in self.monitor.samples() if "state" in each.labels and each.value)

    async def _run(self, leads: bool) -> None:
        def no_primary(site):
            raise Unavailable("no primary")

        async with self.monitor.using(
            StoreAccess(self.links, KEYRING, HealthBook(NAMES), self.world.clock), no_primary
        ):
            await asyncio.gather(self.monitor.run(), self.monitor.notifier.run(), *([self._lead()] if leads else []))

    async def _lead(self) -> None:
        world = self.world
        while True:
            reached = {name: world.stores[name] for name, link in self.links.items() if not link.cut}
            lines = tuple(
                StoreLine(name, "voting" if name in reached else "silent", 0, 0, 0, 0, "") for name in world.members
            )
            status = LeaderStatus(
                1, "", "", "", 0, next(world.beats), "", "streaming", "", 1, 1, Lsn(0), Lsn(0), "sync", 0
            )
            status = replace(status, stores=lines, commits=world.commits, accepted_s=dict.fromkeys(reached, 2.0))
            status = replace(status, checks=self.monitor.feed.checks)
            self.monitor.feed.written(status, {}, world.clock.monotonic())
            await write_leader(reached, status, KEYRING, world.clock)
            await world.clock.sleep(4)


class World:
    def __init__(self) -> None:
        self.clock, self.stores = SimulatedClock(), {name: MemoryStore(name) for name in NAMES}
        for store in self.stores.values():
            store.objects |= {FORMAT: b"{}", slot_key(1, 0): b"the first entry"}
        self.commits, self.members, self.beats = WAITING, NAMES, count()
        self.tasks, self.messages, self.receiver_error = [], [], ""

    async def deliver(self, channel, message, now) -> str:
        await self.clock.sleep(3)
        if not self.receiver_error:
            self.messages.append(f"{message.facts['fault']} {message.event.removeprefix('fault_')}")
        return self.receiver_error

    async def after(self, seconds: float) -> list[str]:
        """The messages of the next seconds."""
        self.messages = []
        await self.clock.advance(seconds)
        return self.messages


@pytest.fixture
async def world(monkeypatch):
    made = World()
    monkeypatch.setattr("threefold.health.alerts.notifier.deliver", made.deliver)
    yield made
    for task in made.tasks:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task

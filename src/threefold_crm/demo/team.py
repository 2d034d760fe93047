"""Runs the writers' process, and reads its ledger twice a second for the picture."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

from threefold.host.up.supervised_child import Child, start
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.protect.components import Components
from threefold.protect.reports.leader_beacon import LeaderStatus, read_leader
from threefold_crm.demo.ledger import Ack, AckReader
from threefold_crm.demo.narrator import DemoPicture, Narrator, Throughput

CLIENTS = 8
_POLL_S = 0.5
_RECENT_S = 5.0


class Team:
    """The writers, which run in one process."""

    def __init__(self, ledger: Path, clock: Clock) -> None:
        ledger.touch()
        self.acks: list[Ack] = []
        self._ledger = ledger
        self._clock = clock
        self._reader = AckReader(ledger)
        self._child: Child | None = None

    async def start(self, dsn: str, password: str, seed: int) -> None:
        arguments = ["--dsn", dsn, "--ledger", str(self._ledger), "--clients", str(CLIENTS), "--seed", str(seed)]
        self._child = await start(
            "writers",
            ["threefold_crm.demo.writers", *arguments],
            lambda _, __: None,
            environment={"PGPASSWORD": password},
        )

    async def wait_until_disconnected(self) -> None:
        """Wait until all writers have lost their connection and the ledger is closed."""
        if self._child is None:
            return
        code = await self._child.ended()
        if code:
            raise Unavailable(f"the writers ended with code {code}: {self._child.last_line}")
        self.poll()

    async def stop(self) -> None:
        if self._child is not None:
            await self._child.stop()

    def poll(self) -> None:
        self.acks += self._reader.new()

    async def pace(self, seconds: float) -> Throughput:
        """Measure the writers for this many seconds."""
        self.poll()
        before, began = len(self.acks), self._clock.monotonic()
        await self._clock.sleep(seconds)
        self.poll()
        if self._child is not None and not self._child.running:
            raise Unavailable(f"the writers stopped: {self._child.last_line or 'they lost their connections'}")
        return Throughput.of(self.acks[before:], self._clock.monotonic() - began)

    def recent(self) -> list[Ack]:
        since = self._clock.now() - timedelta(seconds=_RECENT_S)
        found = []
        for ack in reversed(self.acks):
            if ack.at < since:
                break
            found.append(ack)
        return found


class PictureUpdater:
    """Updates the picture until it is cancelled, and keeps the last beacon of the DRaaS server."""

    def __init__(
        self, team: Team, parts: Components, narrator: Narrator, processes: Callable[[], dict[str, str]], clock: Clock
    ) -> None:
        self.leader: LeaderStatus | None = None
        self._team = team
        self._parts = parts
        self._narrator = narrator
        self._processes = processes
        self._clock = clock
        self._rates: deque[int] = deque(maxlen=40)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._draw())
            group.create_task(self._read_beacons())

    async def _draw(self) -> None:
        while True:
            before, began = len(self._team.acks), self._clock.monotonic()
            await self._clock.sleep(_POLL_S)
            self._team.poll()
            took = self._clock.monotonic() - began
            self._rates.append(round((len(self._team.acks) - before) / took))
            pace = Throughput.of(self._team.recent(), _RECENT_S)
            leader = self.leader
            self._narrator.picture(
                DemoPicture(
                    acked=len(self._team.acks),
                    per_second=tuple(self._rates),
                    p50_ms=pace.p50_ms,
                    p99_ms=pace.p99_ms,
                    processes=self._processes(),
                    missing={line.name: line.missing for line in leader.stores} if leader else {},
                )
            )

    async def _read_beacons(self) -> None:
        """Read the leader's beacon from the store that answers first, because one of them may be suspended."""
        while True:
            queries = [
                asyncio.create_task(read_leader({name: store}, self._parts.keyring))
                for name, store in self._parts.stores.items()
            ]
            done, _ = await asyncio.wait(queries, timeout=0.5)
            found = [answer for task in done if (answer := task.result()) is not None]
            for task in queries:
                task.cancel()
            newest = max(found, key=lambda status: (status.epoch, status.beat), default=None)
            self.leader = newest or self.leader
            await self._clock.sleep(_POLL_S)

"""The machines of one system, and what a person or an accident can do to them."""

from __future__ import annotations

import asyncio
import random
from asyncio import sleep as delay
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from tests.system.simulation.guard_run import SeededClock
from tests.system.simulation.production.checker import Checker
from tests.system.simulation.production.draas_server import CrashError, DraasServer
from tests.system.simulation.production.log import Log
from tests.system.simulation.production.machine import Disk, Machine
from tests.system.simulation.production.standbys import ask_files_agent, ask_guard
from tests.system.simulation.production.stores import KEYRING, Line, Stores
from threefold.kernel.errors import Unavailable
from threefold.protect.leader.production_choice import choose_as_production
from threefold.protect.production.origin import RecoveryOrigin
from threefold.protect.production.primary_judgement import judge_primary
from threefold.protect.reports.leader_beacon import read_leader, sequence
from threefold.recover.point.origin_reading import read_chain


class Sites:
    """``errors`` has the exceptions with which processes have ended."""

    def __init__(self, rng: random.Random, checker: Checker) -> None:
        self.checker = checker
        self.clock = SeededClock(rng)
        self.stores = Stores(rng, checker.on_record)
        self.log = Log()
        self.machines: dict[str, Machine] = {}
        self.errors: list[Exception] = []
        self.draas_servers = 0
        self._rng = rng

    @property
    def running(self) -> list[Machine]:
        return [each for each in self.machines.values() if each.started]

    def add(self, disk: Disk, what: str) -> Machine:
        """Create a machine that is switched off."""
        name = f"M{len(self.machines) + 1}"
        self.checker.note(f"* {name} is {what}, on timeline {disk.timeline}")
        self.machines[name] = Machine(name, disk, Line(self.stores))
        return self.machines[name]

    def boot(self, machine: Machine, draas_servers: int = 1) -> Machine:
        """Start or restart PostgreSQL, and start Threefold unless it is running."""
        self.checker.note(f"* {machine} boots")
        machine.stop_postgres()
        machine.start_postgres()
        if not machine.processes:
            self._spawn(machine, self._ask_standbys(machine))
            for _ in range(draas_servers):
                self._spawn(machine, self._supervise(machine))
        return machine

    def switch_off(self, *machines: Machine) -> None:
        self.checker.note(f"* off: {machines}")
        for each in machines:
            each.switch_off()

    def clone(self, machine: Machine) -> Machine:
        return self.add(machine.disk, f"a clone of {machine}")

    def roll_back(self, machine: Machine) -> Machine:
        """Return the machine as it was at its last image. The later disk can still be booted."""
        self.switch_off(machine)
        return self.add(machine.image, f"an image of {machine}")

    def promote(self, machine: Machine, lag: int = 0) -> Machine:
        """Switch a primary off, and return its promoted replica, which lacks the slots and ``lag`` records."""
        self.switch_off(machine)
        disk = machine.disk
        replica = replace(disk, wal=disk.wal[: len(disk.wal) - lag], slots=frozenset(), knows_it_is_a_copy=False)
        return self.add(replace(replica, timeline=disk.timeline + 1), f"a promoted replica of {machine}")

    async def recover(self, earlier: int = 0, without: str = "") -> Machine:
        """Recover all but the last ``earlier`` records, ``without`` one store. Raises Unavailable."""
        line = Line(self.stores)
        line.cut = {without}
        found = self.log.read(await line.quorum())
        server = f"recovery{len(self.machines) + 1}"
        self.checker.on_recovery(server, found)
        vault: Any = SimpleNamespace(stores=line.stores, keyring=KEYRING, clock=self.clock)
        chain = await read_chain(vault)
        leader = await read_leader(line.stores, KEYRING)
        successions = None if chain is None else len(chain)
        origin = RecoveryOrigin(
            server, successions, (found.part, len(found.whole)), sequence(leader) if leader else (0, 0)
        )
        timeline = max([self.log.highest_timeline, *(each.timeline for each in chain or ())]) + 1
        wal = found.whole[: len(found.whole) - earlier]
        return self.add(Disk(frozenset({server}), wal, timeline, origin), f"recovered with {origin}")

    async def has_missed_a_beacon(self, recovered: Machine) -> bool:
        """Decide whether the store that a recovery has lacked is the only one with the leader's last beacon."""
        leader = await read_leader(Line(self.stores).stores, KEYRING)
        return leader is not None and sequence(leader) > recovered.disk.origin.beacon and leader.host != recovered.name

    async def choose(self, machine: Machine) -> None:
        """Do what `up --take-over` does. Raises Unavailable."""
        judgement = await judge_primary(machine.address, machine.line.stores, KEYRING, self.clock)
        before = machine.disk.slots
        await choose_as_production(machine.address, judgement)
        self.checker.note(f"* {machine} is chosen")
        for mark in machine.disk.slots - before:
            self.checker.on_choice(machine, mark)

    def repair(self) -> None:
        """End the faults of the stores and the lines."""
        self.checker.note("* the stores and lines are repaired")
        self.stores.fill()
        for each in self.machines.values():
            each.line.cut.clear()
            each.line.slow.clear()

    def _spawn(self, machine: Machine, process: Coroutine[Any, Any, None]) -> None:
        def ended(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and isinstance(error := task.exception(), Exception):
                self.errors.append(error)

        machine.processes.append(asyncio.create_task(process))
        machine.processes[-1].add_done_callback(ended)

    async def _supervise(self, machine: Machine) -> None:
        """Run a DRaaS server, and restart it after each crash."""
        while True:
            self.draas_servers += 1
            with suppress(CrashError):
                await DraasServer(f"{machine}/{self.draas_servers}", machine, self.log, self.checker, self.clock).run()
            await delay(self._rng.choice([1.0, 15.0]))

    async def _ask_standbys(self, machine: Machine) -> None:
        while True:
            with suppress(Unavailable):
                await ask_guard(machine, self.log, self.checker, self.clock)
                await ask_files_agent(machine, self.checker)
            await delay(self._rng.uniform(2, 20))

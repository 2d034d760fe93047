"""One seeded life of a system: random events with faults, and then checks of liveness without faults.

- **resumes**: production leads again after a restart.
- **take-over**: the machine that a person chooses becomes production, whichever others run.
- **undisturbed**: a clone, a rehearsal or an old machine does not end the epoch of a living production, and does not
  take over when production is switched off afterwards.
- **disaster**: after the loss of production, a recovered server leads without a person.
"""

from __future__ import annotations

import asyncio
import random
from asyncio import sleep as delay
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from tests.support.virtual_time import use_virtual_time
from tests.system.simulation.checker import Violation
from tests.system.simulation.production.checker import FIRST_TITLE, Checker
from tests.system.simulation.production.machine import Disk, Machine, redirect_connections
from tests.system.simulation.production.sites import Sites
from tests.system.simulation.production.standbys import ask_files_agent, ask_guard
from tests.system.simulation.production.stores import LONGEST_DELAY_S, NAMES, skip_beacon_encryption
from threefold.kernel.errors import Unavailable

_EVENTS = 12
_MAX_RUNNING = 3
_MAX_WAIT_S = 200  # for a confirmed commit, without faults
_ELECTION_S = 15.0  # longer than an election without faults

Story = Callable[["ProductionRun", Machine], Awaitable[None]]


class ProductionRun:
    """The events have a random generator of their own, so that a change of the product's requests keeps them."""

    def __init__(self, seed: object, *, verbose: bool = False) -> None:
        self.checker = Checker(verbose=verbose)
        self.sites = Sites(random.Random(f"timing-{seed}"), self.checker)
        self._rng = random.Random(f"production-{seed}")

    @property
    def leader_count(self) -> int:
        return self.sites.draas_servers

    def execute(self, story: Story | None = None) -> ProductionRun:
        """Protect a first machine, and run the ``story`` or a random life. Raises Violation."""
        with pytest.MonkeyPatch.context() as patches:
            redirect_connections(patches, self.sites.machines)
            skip_beacon_encryption(patches)
            asyncio.run(self._run(patches, story or ProductionRun._random_life))
        return self

    async def advance(self, seconds: float = _ELECTION_S) -> None:
        """Let virtual time pass, and raise the first error or violation."""
        await delay(seconds)
        if self.sites.errors:
            raise self.sites.errors[0]
        if self.checker.violations:
            raise Violation(self.checker.violations[0])

    async def expect_production(self, machine: Machine, rule: str) -> None:
        """Require that a commit on this machine is confirmed, and that its guard and its files agent work."""
        sites = self.sites
        for _ in range(_MAX_WAIT_S // 2):
            machine.write()
            await self.advance(2.5)
            if machine.disk.wal[-1] in self.checker.confirmed and await ask_files_agent(machine, self.checker):
                await ask_guard(machine, sites.log, self.checker, sites.clock)
                return
        raise Violation(f"{rule}: {machine} does not become production")

    async def expect_undisturbed(self, production: Machine, *others: Machine) -> None:
        """Boot other machines beside a quiet production, and then restart that after a long pause."""
        epoch = self.sites.log.newest.epoch
        for each in others:
            self.sites.boot(each)
        await self.advance()
        self.sites.switch_off(production)
        await self.advance()
        self.checker.require(self.sites.log.is_open(epoch), f"undisturbed: the epoch of {production} was ended")
        await self.expect_production(self.sites.boot(production), "resumes")

    async def _run(self, patches: pytest.MonkeyPatch, story: Story) -> None:
        patches.setattr(asyncio.get_running_loop(), "time", lambda: 0.0)  # each run rounds its times alike
        use_virtual_time(patches)
        first = self.sites.boot(self.sites.add(Disk(frozenset({FIRST_TITLE})), "the first server"))
        await self.expect_production(first, "resumes")
        await story(self, first)
        await self.advance(0)

    async def _random_life(self, _first: Machine) -> None:
        sites, rng = self.sites, self._rng
        sites.stores.is_rough = True
        for _ in range(_EVENTS):
            with suppress(Unavailable):
                await rng.choice([self._new_machine, self._change_machine, self._change_machine, self._fault])()
            if len(sites.running) > _MAX_RUNNING:
                sites.switch_off(rng.choice(sites.running))
            for each in sites.running:
                if rng.random() < 0.5:
                    each.write()
            await self.advance(rng.choice([0.2, 3.0, 10.0, 20.0]) * rng.uniform(0.5, 1.5))
        sites.stores.is_rough = False
        sites.repair()
        await rng.choice([self._end_with_restart, self._end_with_take_over, self._end_with_disaster])()

    # --- the events ---

    def _some_machine(self) -> Machine:
        return self._rng.choice([self.checker.production, self._rng.choice([*self.sites.machines.values()])])

    async def _new_machine(self) -> None:
        sites, rng, machine = self.sites, self._rng, self._some_machine()
        kind = rng.choice(["disaster", "disaster", "rehearsal", "clone", "clone", "roll-back", "promotion"])
        if kind == "disaster":
            sites.switch_off(self.checker.production)
        if kind == "clone":
            new = sites.clone(machine)
        elif kind == "roll-back":
            new = sites.roll_back(machine)
        elif kind == "promotion":
            new = sites.promote(machine, lag=rng.choice([0, 0, 1]))
        else:
            new = await sites.recover(earlier=rng.choice([0, 0, 2]), without=rng.choice(["", *NAMES]))
        if rng.random() < 0.8:
            sites.boot(new, rng.choice([1, 1, 2]))

    async def _change_machine(self) -> None:
        sites, rng, machine = self.sites, self._rng, self._some_machine()
        kind = rng.choice(["boot", "boot", "boot", "off", "primary", "image", "choice", "choice"])
        if kind == "boot" or (kind == "choice" and not machine.started):
            sites.boot(machine, rng.choice([1, 1, 2]))
        if kind == "choice":
            await sites.choose(machine)
        elif kind == "off":
            sites.switch_off(machine)
        elif kind == "primary":
            self.checker.note(f"* PostgreSQL ends on {machine}")
            machine.stop_postgres()
        elif kind == "image":
            machine.image = machine.disk

    async def _fault(self) -> None:
        rng, machine = self._rng, self._some_machine()
        kind = rng.choice(["cut", "cut", "slow", "emptied", "repair"])
        names = rng.sample(NAMES, 1 if kind == "emptied" else rng.choice([1, 1, 2, 3]))
        self.checker.note(f"* {kind}: {names}, for {machine}")
        if kind == "cut":
            machine.line.cut = set(names)
        elif kind == "slow":
            machine.line.slow = set(names)
        elif kind == "emptied":
            self.sites.stores.empty(*names)
        else:
            self.sites.repair()

    # --- the endings ---

    async def _end_with_restart(self) -> None:
        self.sites.switch_off(*self.sites.machines.values())
        await self.advance(LONGEST_DELAY_S)
        await self.expect_production(self.sites.boot(self.checker.production), "resumes")

    async def _end_with_take_over(self) -> None:
        sites = self.sites
        chosen = sites.boot(self._some_machine())
        await self.advance(LONGEST_DELAY_S + _ELECTION_S)
        await sites.choose(chosen)
        await self.advance()
        await self.expect_production(chosen, "take-over")
        await self.expect_undisturbed(chosen, sites.clone(chosen), await sites.recover())

    async def _end_with_disaster(self) -> None:
        sites = self.sites
        lost = sites.running
        for each in lost:
            self._rng.choice([each.switch_off, each.stop_postgres])()
        await self.advance(LONGEST_DELAY_S + _ELECTION_S)
        recovered = await sites.recover(earlier=self._rng.choice([0, 2]), without=self._rng.choice(NAMES))
        try:
            await self.expect_production(sites.boot(recovered), "disaster")
        except Violation:
            # Such a beacon looks like life after the recovery, so a person decides.
            if self.checker.violations or not await sites.has_missed_a_beacon(recovered):
                raise
            await sites.choose(recovered)
            await self.expect_production(recovered, "take-over")
        await self.expect_undisturbed(recovered, *lost)

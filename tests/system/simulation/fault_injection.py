"""Injects faults into sites, leaders and network connections.

Outages, stalls, crashes, leaders that start without reading the log, lost and isolated sites, and switches.
disk_faults.py injects disk failures.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from tests.system.simulation.switching import AbandoningProcess, Agent
from tests.system.simulation.wal import Primary
from tests.system.simulation.world import SimStore

if TYPE_CHECKING:
    from tests.system.simulation.run import Run


class FaultInjector:
    """Injects faults into one run."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._world = run.world
        self._plan = run.plan

    def outage(self) -> None:
        rng = self._world.rng
        names = rng.sample(tuple(self._world.stores), 2 if rng.random() < 0.15 else 1)
        for name in names:
            store = self._world.stores[name]
            self._world.note(f"{name} is unreachable")
            store.up = False

            def recover(store: SimStore = store) -> None:
                store.up = True

            self._world.at(rng.expovariate(1 / 5), recover)

    def stall(self) -> None:
        rng, live_leaders = self._world.rng, self._run.live_leaders()
        if not live_leaders:
            return
        leader = rng.choice(live_leaders)
        leader.stall(rng.expovariate(1 / self._plan.stall_seconds))
        if rng.random() < self._plan.takeover_at_stall:  # another process takes the leader for dead
            skip_read = rng.random() < self._plan.skip_read
            if leader.primary.alive and rng.random() < 0.6:
                self._run.start_leader(leader.primary, reads_first=not skip_read)
            elif self._run.switches_sites:
                self.switch()
            else:
                self._run.recover(self._run.reachable_stores())

    def crash(self) -> None:
        live_leaders = self._run.live_leaders()
        if live_leaders:
            self._world.rng.choice(live_leaders).crash()

    def contend(self) -> None:
        rng = self._world.rng
        live_primaries = [primary for primary in self._run.primaries if primary.alive]
        if live_primaries and len(self._run.live_leaders()) < 5:
            self._run.start_leader(rng.choice(live_primaries), reads_first=rng.random() > self._plan.skip_read)

    def lose_site(self) -> None:
        rng = self._world.rng
        live_primaries = [primary for primary in self._run.primaries if primary.alive]
        if not live_primaries or len(live_primaries) > 3:
            return
        primary = rng.choice(live_primaries)
        if rng.random() > self._plan.partition:
            self._world.note(f"the site of {primary.timeline} is lost")
            primary.alive = False
            for leader in self._run.live_leaders():
                if leader.primary is primary and rng.random() < 0.5:
                    leader.crash("is lost with its site")
        for _ in range(2 if rng.random() < 0.3 else 1):  # two sites may recover at the same time
            self._run.recover(self._run.reachable_stores())

    def switch(self) -> None:
        """Makes another site active, even without need. Old sites may keep running and start further leaders."""
        rng = self._world.rng
        if not self._run.checker.acks:
            return
        if not any(agent.alive for agent in self._run.agents):
            for _ in range(2 if rng.random() < 0.25 else 1):
                agent = Agent(self._run, self._run.name("agent"))
                self._run.agents.append(agent)
                if rng.random() < 0.4:
                    self._world.at(rng.random(), partial(agent.stall, rng.expovariate(1 / 4)))
                elif rng.random() < 0.2:
                    self._world.at(rng.random(), agent.crash)
        if rng.random() < 0.5:
            self._world.at(rng.random() * 2, self._abandon_switch)
        for primary in [each for each in self._run.primaries if each.alive]:
            if rng.random() < 0.3:
                self._world.note(f"the site of {primary.timeline} is lost")
                primary.alive = False
            for _ in range(rng.choice((1, 2, 3))):
                self._world.at(rng.random() ** 2, partial(self._late_leader, primary))

    def _abandon_switch(self) -> None:
        AbandoningProcess(self._run, self._run.name("abandoner"))

    def _late_leader(self, primary: Primary) -> None:
        """Starts a leader for a site that is being replaced, and stalls it."""
        rng = self._world.rng
        if len(self._run.live_leaders()) < 8:
            leader = self._run.start_leader(primary, reads_first=rng.random() > self._plan.skip_read)
            if rng.random() < 0.8:
                self._world.at(rng.random() ** 2 / 2, partial(leader.stall, rng.expovariate(1 / 3)))

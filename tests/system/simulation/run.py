"""One simulated run: a system, its faults, and the checks at the end.

plan.py defines which faults occur and how often. fault_injection.py injects faults into sites, leaders and connections,
disk_faults.py into the disks of the stores, and final_checks.py ends and checks a run. This module contains what the
system does without faults.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.system.simulation.checker import Checker, Violation
from tests.system.simulation.disk_faults import DiskFaults
from tests.system.simulation.fault_injection import FaultInjector
from tests.system.simulation.final_checks import FinalChecks, FinalPrimary
from tests.system.simulation.leader import CachingCodec, Leader, NextMembership, Reader
from tests.system.simulation.plan import Plan, draw_plan
from tests.system.simulation.store_replacement import Operator
from tests.system.simulation.switching import Agent, promoted
from tests.system.simulation.wal import ORIGIN, Primary, Timeline
from tests.system.simulation.world import STORES, Faults, World
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused, Unavailable
from threefold.protect.sites.step_consensus import DecisionStores
from threefold.storage.quorum import walked_entries
from threefold.storage.quorum.line_budget import LineLimits
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, ConfiguredStores, Membership
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.third_copy import BatchLimits
from threefold.storage.quorum.writer_limits import AppenderLimits

DAMAGED_WITHIN_S = 8.0  # after this time a blocked leader must have begun the next epoch


class Run:
    """The simulated world of one seed, from the empty stores to the final checks."""

    def __init__(self, seed: object, plan: Callable[[World], Plan] = draw_plan, *, verbose: bool = False) -> None:
        self.world = World(seed, verbose=verbose)
        self.plan = plan(self.world)
        self.world.note(f"seed {seed}: {self.plan}")
        self.codec = CachingCodec()
        self.checker = Checker(self.world, self.codec)
        self.limits = AppenderLimits(
            entry_bytes=self.plan.entry_bytes,
            lag_bytes=4000,
            # Three or four entries, or no effective limit.
            flying_bytes=500 if self.plan.entry_bytes == 40 else 8000 if self.plan.wide else 4000,
            large_bytes=8,
            segments_waiting=3,
            backlog=2 if self.plan.batches else 1000,
            compress_bytes=20 if self.plan.batches else 0,
            batches=BatchLimits(entries=6, size=2000, hold_s=1.0, quick_s=1.0, streak=1, late_s=0.05, choice_s=5.0),
            segments_postponed=2,
            bundle_period_s=1.0,
            line=LineLimits(first_budget=400, min_budget=200, queue_s=0.01) if self.plan.narrow else LineLimits(),
        )
        self.leaders: list[Leader] = []
        self.primaries: list[Primary] = []
        self.agents: list[Agent] = []
        self.decision_stores = DecisionStores(STORES, Keyring(bytes(32)))
        self.fenced_timelines: dict[int, Timeline] = {}  # by epoch: the timelines that switches have fenced
        self.promoted: dict[int, Primary] = {}  # by the number of the switch
        self.configured = ConfiguredStores(STORES)  # the settings of processes that start now
        self.reachable: tuple[str, ...] | None = None  # the stores that processes can reach that start now
        self.disk_faults = DiskFaults(self)
        self._final_checks = FinalChecks(self)
        self.operator = Operator(self)
        self.leader_count = 0
        self._names = 0
        self._faults_stopped = False
        self.appended = False  # by the last primary's leader, after all faults stopped
        for store in self.world.stores.values():
            self.disk_faults.format(store)
            f = self.plan.fault
            store.faults = Faults(
                lost=f, refused=f, late=f / 2, reply_lost=f, stale_lists=3 * f, damaged_write=self.plan.write_damage
            )

    @property
    def loses_disks(self) -> bool:
        return self.plan.wipe_every > 0

    @property
    def switches_sites(self) -> bool:
        return self.plan.switch_every > 0

    @property
    def faults_stopped(self) -> bool:
        """Whether all faults have stopped."""
        return self._faults_stopped

    @property
    def replaces_stores(self) -> bool:
        return self.plan.replace_every > 0

    def scope(self, stores: tuple[str, ...], writer: str, membership: Membership = INITIAL_MEMBERSHIP) -> Scope:
        return Scope(
            stores,
            self.codec,
            writer,
            segment_bytes=self.plan.segment_bytes,
            bundle_slots=self.plan.bundle_slots,
            membership=membership,
        )

    # --- the run ---

    def execute(self) -> Run:
        """Runs, stops all faults and checks the result. Raises Violation."""
        stride, walked_entries._STRIDE = walked_entries._STRIDE, 6  # affects only the speed
        try:
            self._execute()
        finally:
            walked_entries._STRIDE = stride
        return self

    def _execute(self) -> None:
        plan, world, faults, end = self.plan, self.world, FaultInjector(self), self._final_checks
        first = Primary(Timeline(f"{world.seed}/1", 1), ORIGIN)
        self.primaries.append(first)
        self.start_leader(first, reads_first=True)
        self._repeat(plan.write_every, self._write)
        self._repeat(plan.outage_every, faults.outage)
        self._repeat(plan.stall_every, faults.stall)
        self._repeat(plan.crash_every, faults.crash)
        self._repeat(plan.contend_every, faults.contend)
        self._repeat(0 if self.switches_sites else plan.site_loss_every, faults.lose_site)
        self._repeat(plan.switch_every, faults.switch)
        self._repeat(plan.replace_every, self.operator.change_settings)
        self._repeat(plan.read_every, self._read)
        self._repeat(plan.wipe_every, self.disk_faults.wipe)
        self._repeat(plan.damage_every, self.disk_faults.damage)
        self._repeat(2.0, self._supervise)
        world.run(plan.seconds)
        self._faults_stopped = True
        end.stop_faults()
        end.check_liveness()
        end.check_recovery()

    def _repeat(self, mean: float, action: Any) -> None:
        if not mean:
            return

        def run_action() -> None:
            if not self._faults_stopped:
                action()
                self._repeat(mean, action)

        self.world.at(self.world.rng.expovariate(1 / mean), run_action)

    # --- what the system does without faults ---

    def name(self, kind: str) -> str:
        self._names += 1
        return f"{kind}{self._names}"

    def start_leader(self, primary: Primary, *, reads_first: bool, next_membership: NextMembership = None) -> Leader:
        with self.operator.process_settings():
            leader = Leader(
                self, self.name("leader"), primary, reads_first=reads_first, next_membership=next_membership
            )
        self.leaders.append(leader)
        return leader

    def restart_with_change(self, leader: Leader, next_membership: NextMembership) -> None:
        """Ends the epoch and begins the next one with this membership change. In production, one process does both."""
        leader.crash("restarts for a membership change")
        if not leader.primary.obsolete:
            again = Leader(self, self.name("leader"), leader.primary, reads_first=True, next_membership=next_membership)
            again.configured = leader.configured
            self.leaders.append(again)

    def restart_after_blocked(self, leader: Leader, reason: str) -> None:
        """Begins the next epoch, because an entry can never settle. The same process knows where this epoch ends."""
        leader.crash(f"begins the next epoch: {reason}")
        again = self.start_leader(leader.primary, reads_first=True)
        again.own_end = leader.appender.end

    def start_leader_with(
        self, primary: Primary, configured: ConfiguredStores, next_membership: NextMembership
    ) -> None:
        """Starts a leader with other settings, which requests another membership change."""
        leader = Leader(self, self.name("leader"), primary, reads_first=True, next_membership=next_membership)
        leader.configured = configured
        self.leaders.append(leader)

    def on_leading(self, leader: Leader) -> None:
        self.leader_count += 1
        if self.replaces_stores:
            self.operator.on_leading(leader)

    def on_acknowledged(self, primary: Primary) -> None:
        self.appended |= isinstance(primary, FinalPrimary) and primary.acked >= primary.target

    def on_leader_stopped(self, leader: Leader, error: Exception) -> None:
        """Called when a leader stops. The protocol must never report a contradiction."""
        if isinstance(error, Refused | ValueError) and not isinstance(error, Unavailable):
            raise Violation(f"{leader.name} met a contradiction: {error}")

    def check_window(self, leader: Leader) -> None:
        if leader.appender.unsettled > leader.declared_window:
            raise Violation(f"{leader.name} has more unsettled slots than its slot 0 declares")

    def live_leaders(self) -> list[Leader]:
        self.leaders = [leader for leader in self.leaders if leader.alive]
        return self.leaders

    def _write(self) -> None:
        for primary in self.primaries:
            if primary.alive and primary.flushed - primary.acked < 300:
                primary.write(self.world.rng)
                for leader in self.live_leaders():
                    if leader.primary is primary and leader.appender is not None:
                        leader.deliver(leader.offer)

    def _supervise(self) -> None:
        """Restarts the leader of each primary, and recovers a system without a primary."""
        for leader in list(self.live_leaders()):
            self._check_damage_wait(leader)
            if leader.stuck and not leader.stalled:
                leader.crash("is stuck and is restarted")
        self.primaries = [p for p in self.primaries if p.alive and not p.obsolete]
        for primary in self.primaries:
            if not any(leader.primary is primary for leader in self.live_leaders()):
                self.start_leader(primary, reads_first=True)
        if self.switches_sites:
            self._supervise_switches()
        elif not self.primaries:
            self.recover(None if self.replaces_stores else STORES)

    def _check_damage_wait(self, leader: Leader) -> None:
        if not leader.is_blocked_by_damage():
            leader.damaged_since = None
        elif leader.damaged_since is None:
            leader.damaged_since = self.world.now
        elif self.world.now - leader.damaged_since > DAMAGED_WITHIN_S:
            raise Violation(f"4 live: {leader.name} waits for an entry that is damaged on two stores")

    def _supervise_switches(self) -> None:
        """Starts an agent to continue an unfinished switch, or if no primary is left."""
        self.agents = [agent for agent in self.agents if agent.alive]
        lost = not any(primary.alive for primary in self.primaries)
        if not self.agents and self.checker.acks and (lost or self.world.rng.random() < 0.3):
            newest = max(self.promoted, default=0)
            if lost or newest not in self.promoted or not self.promoted[newest].alive:
                self.agents.append(Agent(self, self.name("agent")))

    def promote(self, agent: Agent, number: int, timeline: Timeline, end: int, *, last: bool) -> None:
        """Promotes the target of a switch once, even if several agents carry it out."""
        if number in self.promoted:
            return
        primary = self.promoted[number] = promoted(
            self.world.seed, number, timeline, end, FinalPrimary if last else Primary
        )
        self.world.note(f"{agent.name} promotes {primary.timeline} at {primary.flushed}")
        self.checker.on_promotion(number, primary.timeline, agent.name)
        if isinstance(primary, FinalPrimary):
            self._final_checks.start_final_primary(primary)
        else:
            self.primaries.append(primary)

    def recover(self, stores: tuple[str, ...] | None) -> None:
        def promote(reader: Reader, found: LogState, timeline: Timeline) -> None:
            fork = timeline.last_record_end(found.end)
            name = f"{self.world.seed}/{found.timeline + 1}-{reader.name}"
            primary = Primary(Timeline(name, found.timeline + 1, timeline, fork), fork)
            self.world.note(f"{reader.name} promotes {name} at {fork}")
            self.primaries.append(primary)
            self.start_leader(primary, reads_first=self.world.rng.random() > self.plan.skip_read)

        with self.operator.process_settings():
            Reader(self, self.name("recovery"), stores, promote)

    def _read(self) -> None:
        with self.operator.process_settings():
            Reader(self, self.name("reader"), self.reachable_stores())

    def reachable_stores(self) -> tuple[str, ...]:
        """Returns the configured stores, often without one that a process cannot reach."""
        rng, named = self.world.rng, self.configured.stores
        return named if rng.random() < 0.3 else tuple(sorted(rng.sample(named, len(named) - 1)))
